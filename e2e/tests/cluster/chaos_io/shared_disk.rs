//! A ReadWriteMany raw block claim is one disk for pods on several nodes.

use anyhow::{Context, Result, ensure};
use curve_e2e::length::short_or_long;
use curve_e2e::{engine, kubectl};
use xtask::deploy::EXAMPLE_IMAGE;

pub const PODS: [&str; 2] = ["shared-disk-0", "shared-disk-1"];

/// The pods use neighbouring sectors of one block.
fn write(sector: usize, text: &str) -> String {
    format!("echo {text} | dd of=/dev/vdb seek={sector} conv=sync oflag=direct status=none")
}

fn read(ns: &str, pod: &str) -> Result<String> {
    kubectl::exec(ns, pod, r"dd if=/dev/vdb bs=4k count=1 iflag=direct status=none | tr -d '\0'")
}

/// Creates the example's claim and pods.
pub fn create(ns: &str) -> Result<()> {
    let example = include_str!("../../../../examples/shared-disk.yaml")
        .replace("{name: shared-disk}", &format!("{{name: shared-disk, namespace: {ns}}}"));
    kubectl::apply(&example.replace("20Gi", "64Mi").replace("debian:12", EXAMPLE_IMAGE)).map(drop)
}

/// The pods read each other's writes at once: before, during and after `fault`.
pub fn is_coherent(ns: &str, name: &str, fault: impl Fn() -> Result<()>) -> Result<()> {
    for round in 0..short_or_long(3, 10) {
        let text = format!("{name}-{round}");
        std::thread::scope(|scope| {
            let other = scope.spawn(|| kubectl::exec(ns, PODS[1], &write(1, &text)));
            if round == 1 {
                fault()?;
            }
            kubectl::exec(ns, PODS[0], &write(0, &text)).and(other.join().expect("no panic"))
        })?;
        for pod in PODS {
            let found = read(ns, pod)?;
            ensure!(found == format!("{text}\n{text}\n"), "{pod} read {found:?} in {text}");
        }
    }
    Ok(())
}

/// Kubernetes deletes the attachment of a node that is out of service, while its pod may run on.
pub fn a_removed_node_is_fenced_alone(ns: &str) -> Result<()> {
    let volume = kubectl::field(ns, "pvc/shared-disk", "{.spec.volumeName}")?;
    let node = engine::node_of(ns, PODS[1])?;
    let all = kubectl::run(&["get", "volumeattachments"])?;
    let line = all.lines().find(|line| line.contains(&volume) && line.contains(&node));
    let attachment = line.and_then(|line| line.split(' ').next()).context("no attachment")?;
    kubectl::run(&["delete", "volumeattachment", attachment])?;
    let refusal = kubectl::exec(ns, PODS[1], &write(1, "fenced")).err().context("not fenced")?;
    ensure!(refusal.to_string().contains("Input/output error"), "{refusal}");
    kubectl::exec(ns, PODS[0], &write(0, "alone"))?;
    let found = read(ns, PODS[0])?;
    ensure!(found.starts_with("alone") && !found.contains("fenced"), "{found}");
    Ok(())
}
