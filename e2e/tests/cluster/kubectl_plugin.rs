//! `kubectl curve` for users with different roles, and a claim's labels in Prometheus.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::{Directory, binary};
use curve_e2e::{engine, manual, wait, workload};

use crate::monitoring;

/// Returns the output and the exit status.
fn plugin(directory: &Directory, args: &str) -> Result<String> {
    directory.bash(&format!("PATH=$PWD:$PATH; set +e; kubectl curve {args} 2>&1; echo exit $?"))
}

fn says(directory: &Directory, args: &str, words: &[&str]) -> Result<()> {
    let said = plugin(directory, args)?;
    ensure!(words.iter().all(|word| said.contains(word)), "kubectl curve {args}: {said}");
    Ok(())
}

#[test]
fn a_claim_is_seen_through_the_plugin_and_in_prometheus() -> Result<()> {
    engine::wait_healthy()?;
    let (directory, namespace) = (&Directory::create("plugin")?, Namespace::create("plugin")?);
    let ns = namespace.0.as_str();
    std::os::unix::fs::symlink(binary()?, directory.path.join("kubectl-curve"))?;
    let prometheus = monitoring::from_example(&directory.path, engine::NAMESPACE, engine::CLUSTER)?;
    workload::claim(ns, "orders", "Filesystem", "64Mi")?;
    workload::pod(ns, "shop-0", "orders", "Filesystem", None)?;
    check_roles(directory, ns)?;
    workload::wait_running(ns, "shop-0")?;

    wait::until("the claim in top", || {
        says(
            directory,
            &format!("top --cluster demo -n {ns}"),
            &[&format!("{ns}/orders"), "shop-0"],
        )
        .map_err(|error| error.to_string())
    })?;
    let node = format!("attached to  {}", engine::node_of(ns, "shop-0")?);
    says(
        directory,
        &format!("-n curve volume locate {ns}/orders"),
        &[&node, "shop-0", "demo-default-2"],
    )?;
    // This one reaches the chunkservers.
    let snapshot = kubectl::field(ns, "pvc/orders", "{.spec.volumeName}@one")?;
    for verb in ["create", "changes", "delete"] {
        says(directory, &format!("-n curve volume snapshot {verb} {snapshot}"), &["exit 0"])?;
    }
    let delete = format!("-n curve volume delete {}", snapshot.trim_end_matches("@one"));
    says(directory, &delete, &[&format!("PersistentVolumeClaim {ns}/orders"), "exit 1"])?;
    says(directory, "-n curve volume attach x", &["local machine", "exit 2"])?;
    says(directory, &format!("-n {ns} status"), &["no CurveCluster in namespace", "exit 2"])?;
    says(directory, "-n curve must-gather", &["exit 0"])?;
    directory.bash("tar -xzf curve-must-gather-*.tar.gz; cd curve-must-gather-*/; cat errors.txt >&2
        grep -q demo kubernetes/curve/curveclusters.json
        grep -q orders kubernetes/persistentvolumes.json
        ls logs/curve/demo-mds-0/*.log logs/curve-system/curve-agent-*/agent.log metrics/demo-default-0.txt
        ! grep -r -e 'PRIVATE KEY' -e \"$(printf -- -----BEGI | base64)\" .")?;

    // Another test kills the agents, which resets their counters.
    let write = "dd if=/dev/zero of=/data/x bs=4k count=1 oflag=direct";
    kubectl::exec(ns, "shop-0", &format!("(while sleep 1; do {write}; done) >/dev/null 2>&1 &"))?;
    prometheus.wait_for("count(count by (curve_component) (up == 1)) == 5")?;
    prometheus.wait_for(
        "curve_operator_cluster_progressing and on (curve_cluster) curve_mds_leader == 1",
    )?;
    for metric in ["curve_volume_latency_seconds_count", "curve_mds_volume_size_bytes"] {
        prometheus.wait_for(&format!("{metric}{{namespace='{ns}', claim='orders'}} > 0"))?;
    }
    Ok(())
}

fn check_roles(directory: &Directory, user: &str) -> Result<()> {
    kubectl::apply(&manual::read("examples/monitoring/roles.yaml")?)?;
    let as_user =
        |args, words| says(directory, &format!("--cluster curve/demo --as {user} {args}"), words);
    let bind = |role: &str, secret: &str| -> Result<()> {
        manual::run(&format!(
            "kubectl -n curve create rolebinding {user}-{role} --role curve-demo-{role} --user {user}"
        ))?;
        // The API server authorizes from a cache.
        let secret = format!("secret/{secret}");
        kubectl::wait_words(
            &["-n", "curve", "--as", user, "auth", "can-i", "get", &secret],
            &["yes"],
        )
    };
    as_user("status", &["forbidden", "demo-viewer-tls", "exit 1"])?;
    bind("viewer", "demo-viewer-tls")?;
    for args in ["status", "top", "volume list"] {
        as_user(args, &["exit 0"])?;
    }
    as_user("volume delete none", &["role viewer may not", "exit 1"])?;
    bind("admin", "demo-admin")?;
    as_user("volume delete none", &["exit 0"])?;
    manual::run(&format!("kubectl -n curve delete rolebinding {user}-viewer {user}-admin"))
        .map(drop)
}
