//! A ReadWriteMany raw block claim is one disk for pods on several nodes.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use curve_e2e::length::short_or_long;
use curve_e2e::{engine, kubectl, kubectl::Namespace, workload};
use xtask::deploy::EXAMPLE_IMAGE;

const PODS: [&str; 2] = ["shared-disk-0", "shared-disk-1"];

/// The pods use neighbouring sectors of one block.
fn write(sector: usize, text: &str) -> String {
    format!("echo {text} | dd of=/dev/vdb seek={sector} conv=sync oflag=direct status=none")
}

fn read(ns: &str, pod: &str) -> Result<String> {
    kubectl::exec(ns, pod, r"dd if=/dev/vdb bs=4k count=1 iflag=direct status=none | tr -d '\0'")
}

#[test]
fn pods_read_each_others_writes_at_once_and_a_removed_node_is_fenced_alone() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("shared-disk")?;
    let ns = &namespace.0;
    let example = include_str!("../../../examples/shared-disk.yaml")
        .replace("{name: shared-disk}", &format!("{{name: shared-disk, namespace: {ns}}}"));
    kubectl::apply(&example.replace("20Gi", "64Mi").replace("debian:12", EXAMPLE_IMAGE))?;
    PODS.iter().try_for_each(|pod| workload::wait_running(ns, pod))?;

    for kill in 0..short_or_long(1, 3) {
        let (victim, killed) = (format!("demo-default-{kill}"), Instant::now());
        for round in 0..short_or_long(3, 10) {
            let text = format!("{kill}-{round}");
            std::thread::scope(|scope| {
                let other = scope.spawn(|| kubectl::exec(ns, PODS[1], &write(1, &text)));
                if round == 1 {
                    engine::kill_chunkserver(&victim)?;
                }
                kubectl::exec(ns, PODS[0], &write(0, &text)).and(other.join().expect("no panic"))
            })?;
            for pod in PODS {
                let found = read(ns, pod)?;
                ensure!(found == format!("{text}\n{text}\n"), "{pod} read {found:?} in {text}");
            }
        }
        engine::wait_heard_since(&victim, killed)?;
        engine::wait_healthy()?;
    }

    // Kubernetes deletes the attachment of a node that is out of service, while its pod may run on.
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
