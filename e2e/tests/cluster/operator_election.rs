//! A leading operator that is cut off from the API server stops, and does not disturb its successor
//! when it returns.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl, wait};
use xtask::cluster::Cluster;
use xtask::deploy::RELEASE_NAMESPACE;

use crate::chaos_move::Isolated;
use crate::operator_lifecycle::leading_operator;

/// Longer than the Lease, and than the retransmission of a request that the outage has delayed.
const OBSERVED: Duration = Duration::from_secs(60);

fn field(pod: &str, path: &str) -> Result<String> {
    kubectl::field(RELEASE_NAMESPACE, &format!("pod/{pod}"), path)
}

fn restarts(pod: &str) -> Result<u32> {
    Ok(field(pod, "{.status.containerStatuses[0].restartCount}")?.parse()?)
}

#[test]
#[ignore = "long: it waits for nothing to happen"]
fn an_isolated_leader_stops_and_returns_as_a_follower() -> Result<()> {
    engine::wait_healthy()?;
    let old = leading_operator()?;
    let old_restarts = restarts(&old)?;
    let old_process = engine::find_in_pod(RELEASE_NAMESPACE, "curve-operator", &old)?;
    ensure!(old_process.len() == 1, "{old} has the processes {old_process:?}");
    let node = field(&old, "{.spec.nodeName}")?;
    let index = node.strip_prefix("node").context("an unknown node")?.parse()?;

    // The replicas only prefer separate nodes.
    let operators = ["-l", "app.kubernetes.io/component=operator"];
    for pod in kubectl::pods(RELEASE_NAMESPACE, &operators)? {
        if pod.node == node && pod.name != old {
            kubectl::run(&["cordon", &node])?;
            let deleted = kubectl::run(&["-n", RELEASE_NAMESPACE, "delete", "pod", &pod.name]);
            let moved = kubectl::wait_ready(RELEASE_NAMESPACE, "curve-operator");
            kubectl::run(&["uncordon", &node]).and(deleted).and(moved)?;
        }
    }

    let cluster = Cluster::open()?;
    let isolated = Isolated::new(&cluster, index)?;
    let new = wait::until("another operator to lead", || match leading_operator() {
        Ok(new) if new != old && !new.is_empty() => Ok(new),
        other => Err(format!("{other:?}")),
    })?;
    let running = engine::find_in_pod(RELEASE_NAMESPACE, "curve-operator", &old)?;
    ensure!(running != old_process, "{old} still runs its controllers beside {new}");
    let new_restarts = restarts(&new)?;

    drop(isolated);
    std::thread::sleep(OBSERVED);
    ensure!(leading_operator()? == new && restarts(&new)? == new_restarts, "{new} was disturbed");
    kubectl::wait_ready(RELEASE_NAMESPACE, "curve-operator")?;
    // It waits for the API server at its start, so that kubelet's back-off does not grow.
    let restarted = restarts(&old)? - old_restarts;
    ensure!(restarted == 1, "{old} has restarted {restarted} times");
    engine::wait_healthy().map(drop)
}
