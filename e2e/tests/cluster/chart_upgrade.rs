//! `helm upgrade` and `helm rollback` of the installed release, on a real API server. Each test
//! ends with a rollback to the revision that it found.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{verifier, wait, workload};
use serde_json::Value;
use xtask::deploy::{RELEASE_NAMESPACE, check_rolled_out};
use xtask::paths::Paths;

const AGENTS: &str = "app.kubernetes.io/component=agent";
const CLASS: &str = "storageclass/curve-block";

pub fn helm(args: &[&str]) -> Result<String> {
    let mut helm = Command::new("helm");
    let output = helm.args(args).args(["-n", RELEASE_NAMESPACE]).output().context("run helm")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "helm {}: {errors}", args[0]);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn upgrade(values: &[&str]) -> Result<()> {
    let chart = Paths::from_env()?.repo.join("charts/curve");
    let chart = chart.to_str().context("the chart's path is not UTF-8")?;
    helm(&[&["upgrade", "curve", chart, "--reuse-values"], values].concat()).map(drop)
}

pub fn revision() -> Result<String> {
    let metadata: Value =
        serde_json::from_str(&helm(&["get", "metadata", "curve", "-o", "json"])?)?;
    Ok(metadata["revision"].as_u64().context("a release without a revision")?.to_string())
}

fn class_parameters() -> Result<String> {
    kubectl::field(RELEASE_NAMESPACE, CLASS, "{.parameters}")
}

#[test]
#[ignore = "long"]
fn a_changed_storage_class_stops_the_upgrade_until_it_is_deleted() -> Result<()> {
    let namespace = Namespace::create("chart-class")?;
    let ns = &namespace.0;
    workload::start(ns, "old", "Filesystem", "320Mi")?;
    let (first, parameters) = (revision()?, class_parameters()?);

    let xfs = ["--set", "storageClass.fsType=xfs"];
    let refused =
        upgrade(&xfs).err().context("the upgrade changed an immutable field")?.to_string();
    ensure!(refused.contains("kubectl delete storageclass curve-block"), "{refused}");
    ensure!(revision()? == first, "the refused upgrade left a revision");

    kubectl::run(&["delete", CLASS])?;
    let changed = upgrade(&xfs).and_then(|()| class_parameters());
    kubectl::run(&["delete", "--ignore-not-found", CLASS])?;
    helm(&["rollback", "curve", &first])?;
    let changed = changed?;
    ensure!(changed.contains("xfs"), "{changed}");
    ensure!(class_parameters()? == parameters, "the rollback did not restore the class");
    kubectl::exec(ns, "old", "echo written > /data/after && sync /data/after")?;
    workload::delete_pod(ns, "old")
}

#[test]
#[ignore = "long"]
fn a_created_cluster_takes_no_class_from_another_and_survives_a_rollback() -> Result<()> {
    // The chart creates it; this value deletes it.
    let namespace = Namespace(format!("chart-cluster-{}", std::process::id()));
    let ns = &namespace.0;
    let (first, parameters) = (revision()?, class_parameters()?);
    // No node matches, so the cluster takes no disk space.
    let placement = serde_json::json!({"nodeSelector": {"disk": "none-has-this"}});
    let device = serde_json::json!({"hostPath": "/var/lib/curve-e2e-chart", "size": "1Gi"});
    let cluster = serde_json::json!({"create": true, "name": "second", "namespace": ns, "spec": {
        "mds": {"placement": placement},
        "nodeSets": [{"name": "a", "count": 3, "device": device, "placement": placement}],
    }});
    let cluster = format!("cluster={cluster}");
    let values = ["--set-json", &cluster, "--set", "pools[0].name=fast"];

    let kept = upgrade(&values).and_then(|()| class_parameters());
    helm(&["rollback", "curve", &first])?;
    ensure!(kept? == parameters, "the class no longer refers to curve/demo");
    kubectl::wait_field(ns, "curvecluster/second", "{.status.phase}", "Pending")?;
    for object in [&format!("namespace/{ns}"), "curvecluster/second", "curvepool/fast"] {
        let deleted = kubectl::field(ns, object, "{.metadata.deletionTimestamp}")?;
        ensure!(deleted.is_empty(), "the rollback deleted {object}");
    }
    kubectl::run(&["-n", ns, "delete", "curveclusters,curvepools", "--all"])?;
    Ok(())
}

/// Runs kubectl in the release's namespace. No argument may contain a space.
fn system(args: &str) -> Result<String> {
    kubectl::run(&Vec::from_iter(["-n", RELEASE_NAMESPACE].into_iter().chain(args.split(' '))))
}

/// The names of the agents' pods, by node.
fn agents() -> Result<BTreeMap<String, String>> {
    let pods = kubectl::pods(RELEASE_NAMESPACE, &["-l", AGENTS])?;
    Ok(pods.into_iter().map(|pod| (pod.node, pod.name)).collect())
}

/// The nodes whose agent is still that of `before`.
fn kept_since(before: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let kept = agents()?.into_iter().filter(|(node, pod)| before.get(node) == Some(pod));
    Ok(kept.map(|(node, _)| node).collect())
}

fn wait_for_agents() -> Result<()> {
    wait::until("the agents to be updated", || {
        let set = system("get daemonset/curve-agent -o json").map_err(|error| error.to_string())?;
        check_rolled_out(&serde_json::from_str(&set).map_err(|error| error.to_string())?)
    })
}

/// Waits until an agent's condition gives this reason for its waiting.
fn wait_for_reason(words: &str) -> Result<()> {
    let path = r#"jsonpath={..conditions[?(@.type=="curve.io/replaceable")].message}"#;
    kubectl::wait_words(&["-n", RELEASE_NAMESPACE, "get", "pods", "-o", path], &[words])
}

#[test]
#[ignore = "long"]
fn agents_replaced_by_a_rolling_update_wait_where_volumes_would_fail() -> Result<()> {
    let namespace = Namespace::create("chart-roll")?;
    let ns = &namespace.0;
    workload::claim(ns, "user", "Filesystem", "64Mi")?;
    workload::pod(ns, "user", "user", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "user")?;
    verifier::start(ns, "user")?;
    let place_holders = |selector: Value| {
        let pod = serde_json::json!({"spec": {"nodeSelector": {"nowhere": selector}}});
        let patch = serde_json::json!({"spec": {"template": pod}});
        system(&format!("patch daemonset/curve-holder -p {patch}"))
    };

    // The example's pod has a volume too.
    let (before, busy) = (agents()?, system("get volumeattachments -o jsonpath={..nodeName}")?);
    let busy = Vec::from_iter(before.keys().filter(|node| busy.contains(*node)).cloned());
    place_holders("true".into())?;
    let blocked = (|| {
        system("wait --for=delete pod -l app.kubernetes.io/component=holder")?;
        system("rollout restart daemonset/curve-agent")?;
        wait::until("the other agents to be replaced", || match kept_since(&before) {
            Ok(kept) if kept == busy => Ok(()),
            other => Err(format!("{other:?}")),
        })?;
        wait_for_reason("drain this node")?;
        kubectl::wait_event(RELEASE_NAMESPACE, &before["node2"], &["drain this node"])
    })();
    place_holders(Value::Null)?;
    blocked?;
    wait_for_agents()?;
    verifier::stop(ns, "user")?;
    workload::delete_pod(ns, "user")
}

#[test]
#[ignore = "long"]
fn agents_replaced_by_broken_ones_stop_at_one_node_which_a_rollback_repairs() -> Result<()> {
    let (first, before) = (revision()?, agents()?);
    // The agent panics at its start. The check does not get the agent's environment.
    let broken = r#"agent.env=[{"name": "TOKIO_WORKER_THREADS", "value": "0"}]"#;
    let kept = upgrade(&["--set-json", broken]).and_then(|()| {
        wait_for_reason("is not ready")?;
        // Long enough for another replacement.
        std::thread::sleep(Duration::from_secs(25));
        kept_since(&before)
    });
    helm(&["rollback", "curve", &first])?;
    let kept = kept?;
    ensure!(kept.len() == before.len() - 1, "of {before:?}, these are left: {kept:?}");
    wait_for_agents()?;
    ensure!(kept_since(&before)? == kept, "the rollback replaced a working agent");
    let conditions = "get pods -o jsonpath={..conditions[*].type}";
    ensure!(!system(conditions)?.contains("curve.io/replaceable"), "a condition is left");
    Ok(())
}

#[test]
#[ignore = "long"]
fn volumes_in_use_survive_an_uninstall_a_prune_and_a_narrower_node_selector() -> Result<()> {
    let namespace = Namespace::create("chart-in-use")?;
    let ns = &namespace.0;
    workload::claim(ns, "user", "Filesystem", "64Mi")?;
    workload::pod(ns, "user", "user", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "user")?;
    verifier::start(ns, "user")?;
    let mut attempts = Vec::from(
        ["daemonset/curve-agent", "daemonset/curve-holder", "namespace/curve-system"]
            .map(|object| system(&format!("delete --dry-run=server {object}"))),
    );
    if attempts.iter().all(Result::is_err) {
        attempts.push(helm(&["uninstall", "curve"]));
    }
    for attempt in attempts {
        let refusal = format!("{:#}", attempt.err().context("a deletion was allowed")?);
        ensure!(refusal.contains("Curve volumes are in use"), "{refusal}");
    }

    // This also shows that the release can still be upgraded.
    let (first, before) = (revision()?, agents()?);
    let narrowed = upgrade(&["--set", "csi.node.nodeSelector.disk=none-has-this"]).and_then(|()| {
        let busy = system("get nodes -l curve.io/in-use -o jsonpath={.items[*].metadata.name}")?;
        ensure!(busy.contains("node2"), "the nodes in use are {busy}");
        wait::until("the idle nodes to lose their agents", || match agents() {
            Ok(left) if left.len() < before.len() => Ok(()),
            other => Err(format!("{other:?}")),
        })?;
        for component in ["agent", "holder", "csi-node"] {
            let set = format!("daemonset/curve-{component}");
            let wanted =
                kubectl::field(RELEASE_NAMESPACE, &set, "{.status.desiredNumberScheduled}")?;
            ensure!(wanted != "0", "{set} has left the nodes in use");
        }
        Ok(())
    });
    helm(&["rollback", "curve", &first])?;
    narrowed?;
    wait_for_agents()?;
    verifier::stop(ns, "user")?;
    workload::delete_pod(ns, "user")
}
