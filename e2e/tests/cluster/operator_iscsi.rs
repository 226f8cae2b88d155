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
    manual::run(&format!("PASSWORD={PASSWORD}\n{}", blocks[0]))?;
    let status = |path| kubectl::field(NAMESPACE, "curveiscsitarget/vms", path);
    let (portal, target) = (status("{.status.portal}")?, status("{.status.targets[0]}")?);
    // kube-proxy takes a moment to follow the pods.
    let io = |address: &str, command: &str| {
        let url = format!("iscsi://host%{PASSWORD}@{address}/{target}/0");
        wait::until("a login", || run("iscsi-inq", &[&url]).map_err(|e| e.to_string()))?;
        run("qemu-io", &["-f", "raw", "-c", command, &url])
    };
    let gateway = |index| {
        kubectl::field(NAMESPACE, &format!("service/vms-iscsi-{index}"), "{.spec.clusterIP}")
    };
    io(&gateway(1)?, "write -P 7 1M 3M")?;
    io(&gateway(0)?, "read -P 7 1M 3M")?;
    let found = run("iscsi-ls", &[&format!("iscsi://host%{PASSWORD}@{portal}")])?;
    ensure!(found.trim() == format!("Target:{target} Portal:{portal},1"), "{found}");

    let owner = format!("--advertise={}:3260", gateway(1)?);
    ensure!(engine::kill_processes(NAMESPACE, "curve", &["iscsi", &owner])? == 1);
    io(&gateway(0)?, "read -P 7 1M 3M")?;
    io(&portal, "read -P 7 1M 3M")?;

    drop(example);
    let own =
        ["-n", NAMESPACE, "get", "pods,services", "-l", "curve.io/iscsi-target", "-o", "name"];
    wait::until("the gateways to be gone", || match kubectl::run(&own) {
        Ok(names) if names.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    })
}
