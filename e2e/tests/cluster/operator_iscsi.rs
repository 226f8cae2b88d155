//! Follows docs/iscsi.md: the operator serves a claim to an initiator outside the cluster.

use anyhow::{Result, ensure};
use curve_e2e::engine::NAMESPACE;
use curve_e2e::iscsi::PASSWORD;
use curve_e2e::playground::run;
use curve_e2e::{engine, kubectl, manual, wait};

struct Example;

impl Drop for Example {
    fn drop(&mut self) {
        let _ = manual::run(
            "kubectl delete -f examples/iscsi.yaml; kubectl -n curve delete secret vms-chap",
        );
    }
}

#[test]
fn a_claim_is_served_by_two_gateways_and_survives_the_loss_of_one() -> Result<()> {
    engine::wait_healthy()?;
    let example = Example;
    let blocks = manual::sh_blocks(include_str!("../../../docs/iscsi.md"));
    let timeout = format!("--timeout={}s", wait::deadline().as_secs());
    let commands = blocks[0].replace("--timeout=3m", &timeout);
    manual::run(&format!("PASSWORD={PASSWORD}\n{commands}"))?;
    let status = |path| kubectl::field(NAMESPACE, "curveiscsitarget/vms", path);
    let (portal, target) = (status("{.status.portal}")?, status("{.status.targets[0]}")?);
    // kube-proxy takes a moment to follow the pods, so any login may be sent to a dead gateway.
    let io = |address: &str, command: &str| -> Result<String> {
        let url = format!("iscsi://host%{PASSWORD}@{address}/{target}/0");
        wait::until("a login", || match run("qemu-io", &["-f", "raw", "-c", command, &url]) {
            Err(error) if error.to_string().contains("can't open") => Err(error.to_string()),
            result => Ok(result),
        })?
    };
    let gateway = |index| {
        kubectl::field(NAMESPACE, &format!("service/vms-iscsi-{index}"), "{.spec.clusterIP}")
    };
    io(&gateway(1)?, "write -P 7 1M 3M")?;
    io(&gateway(0)?, "read -P 7 1M 3M")?;
    let url = format!("iscsi://host%{PASSWORD}@{portal}");
    let found =
        wait::until("a discovery", || run("iscsi-ls", &[&url]).map_err(|error| error.to_string()))?;
    ensure!(found.trim() == format!("Target:{target} Portal:{portal},1"), "{found}");

    let owner = format!("--advertise={}:3260", gateway(1)?);
    ensure!(engine::kill_processes(NAMESPACE, "curve", &["iscsi", &owner])? == 1);
    io(&gateway(0)?, "read -P 7 1M 3M")?;
    io(&portal, "read -P 7 1M 3M")?;

    drop(example);
    let own =
        ["-n", NAMESPACE, "get", "pods,services", "-l", "curve.io/iscsi-target", "-o", "name"];
    kubectl::wait_empty(&own)
}
