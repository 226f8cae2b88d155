//! Servers and agents on the host network. The nodes get further addresses for the storage network.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::playground::{Directory, run};
use curve_e2e::s3_server::{self, KEYS, S3Server};
use curve_e2e::{kubectl, manual, wait, workload};
use serde_json::{Value, json};
use xtask::cluster::network::{HOST_IP, node_netns};
use xtask::deploy::RELEASE_NAMESPACE;

use crate::operator_changes::start_file_user;
use crate::operator_lifecycle::own_cluster::OwnCluster;

const NODES: [u8; 3] = [1, 2, 3];

/// An address on every node, with the node's number in place of `N`. Removed on drop.
struct Addresses(&'static str);

impl Addresses {
    fn add(pattern: &'static str) -> Result<Self> {
        let addresses = Self(pattern);
        addresses.change("replace")?;
        Ok(addresses)
    }

    fn change(&self, verb: &str) -> Result<()> {
        for node in NODES {
            let address = self.0.replace('N', &node.to_string());
            run("ip", &["-n", &node_netns(node), "address", verb, &address, "dev", "eth0"])?;
        }
        Ok(())
    }
}

impl Drop for Addresses {
    fn drop(&mut self) {
        let _ = self.change("delete");
    }
}

fn network(ranges: &[&str]) -> Value {
    json!({"provider": "host", "addressRanges": {"public": ranges}})
}

/// One node has two of the four chunkservers.
fn small() -> Value {
    let set = json!({"name": "a", "count": 4, "device": OwnCluster::directory()});
    json!({"mds": {"replicas": 1, "storage": OwnCluster::directory()}, "nodeSets": [set]})
}

/// The connections that the servers on the nodes' networks have accepted, as server and client.
fn data_connections() -> Result<Vec<[String; 2]>> {
    let mut all = Vec::new();
    for node in NODES {
        let filter = "sport >= :7700 and sport <= :7899";
        let listed = run("ss", &["-N", &node_netns(node), "-Htn", "state", "established", filter])?;
        for line in listed.lines() {
            let ends = line.split_whitespace().skip(2).map(str::parse::<SocketAddr>);
            let ends = ends.collect::<Result<Vec<_>, _>>().context(line.to_owned())?;
            if ends[0].port().is_multiple_of(2) {
                all.push([ends[0], ends[1]].map(|end| end.ip().to_canonical().to_string()));
            }
        }
    }
    ensure!(!all.is_empty(), "no server has a connection");
    Ok(all)
}

/// Applies a wrong range, and checks that the update stops at one server and says why.
fn mistype(cluster: &OwnCluster, spec: &Value, range: &str, words: &[&str]) -> Result<()> {
    let mut spec = spec.clone();
    spec["network"] = network(&[range]);
    cluster.apply(&spec)?;
    let (ns, path) = (cluster.ns.as_str(), format!("jsonpath={}", OwnCluster::PROGRESSING));
    kubectl::wait_words(&["-n", ns, "get", OwnCluster::OBJECT, "-o", &path], words)?;
    // This is longer than a rolling update waits between two servers.
    std::thread::sleep(Duration::from_secs(20));
    let moved = kubectl::field(ns, "pods", "{.items[*].spec.hostNetwork}")?;
    ensure!(moved == "true", "not exactly one server is on the host network: {moved:?}");
    Ok(())
}

#[test]
#[ignore = "long"]
fn a_running_cluster_moves_to_a_storage_network_despite_two_wrong_ranges() -> Result<()> {
    // No node has a route to another node's address of the second kind.
    let _addresses = [Addresses::add("10.78.0.N/24")?, Addresses::add("10.79.0.N/32")?];
    let cluster = OwnCluster::prepare("operator-network")?;
    let (ns, mut spec) = (cluster.ns.as_str(), small());
    spec["metaserver"] = json!({"storage": {"hostPath": "/var/lib/curve-e2e-own", "size": "2Gi"}});
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(ns, None)?;

    let mut right = spec.clone();
    right["network"] = network(&["fd77::/64", "10.78.0.0/24"]);
    cluster.change("to the storage network", &spec, || {
        mistype(&cluster, &spec, "10.87.0.0/24", &["has no address in 10.87.0.0/24", "10.78.0."])?;
        mistype(&cluster, &spec, "10.79.0.0/24", &["cannot connect", "at 10.79.0."])?;
        cluster.apply(&right)
    })?;
    OwnCluster::verify(ns, &sum)?;

    // The operator, the CSI controller and the agents are all on the pod network.
    let _class = start_file_user(ns, None)?;
    workload::write_random(ns, "files", "/data/x", 4)?;
    let connections = data_connections()?;
    let is_storage = |ip: &String| ip.starts_with("10.78.0.");
    ensure!(connections.iter().all(|[server, _]| is_storage(server)), "{connections:?}");
    let is_replication = |[from, to]: &[String; 2]| is_storage(to) && from != to;
    ensure!(connections.iter().any(is_replication), "{connections:?}");
    check_annotations(ns)?;
    serve_over_iscsi(ns)?;
    back_up(ns)?;

    workload::delete_pod(ns, "files")?;
    kubectl::run(&["-n", ns, "delete", "pvc", "files"])?;
    let destroy = r#"{"spec":{"deletionPolicy":"Destroy"}}"#;
    kubectl::run(&["-n", ns, "patch", "curvefilesystem/files", "--type=merge", "-p", destroy])?;
    kubectl::run(&["-n", ns, "delete", "curvefilesystem/files"])?;
    cluster.destroy(ns)
}

/// Every server has an address of its own, and passes the health check at its metrics address.
fn check_annotations(ns: &str) -> Result<()> {
    let path = r"{.items[*].metadata.annotations.curve\.io/metrics-address}";
    let addresses = kubectl::field(ns, "pods", path)?;
    let distinct = std::collections::BTreeSet::from_iter(addresses.split_whitespace());
    ensure!(distinct.len() == 7, "{addresses}");
    for address in distinct {
        let health =
            format!("curve health chunkserver --tls-dir /etc/curve/tls --address {address}");
        kubectl::exec(ns, "small-mds-0", &health)?;
    }
    kubectl::exec(ns, "small-a-0", "getent hosts small-mds-0.small-mds").map(drop)
}

fn serve_over_iscsi(ns: &str) -> Result<()> {
    kubectl::exec(ns, "small-mds-0", "curve volume create lun --size 16Mi")?;
    let target = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurveIscsiTarget",
        "metadata": {"name": "vms", "namespace": ns},
        "spec": {"cluster": "small", "volumes": [{"volume": "lun"}], "noAuth": true},
    });
    kubectl::apply(&target.to_string())?;
    let object = "curveiscsitarget/vms";
    kubectl::wait_field(ns, object, "{.status.phase}", "Ready")?;
    let url = kubectl::field(ns, object, "iscsi://{.status.portal}/{.status.targets[0]}/0")?;
    wait::until("a login", || run("iscsi-inq", &[&url]).map_err(|e| e.to_string()))?;
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 1M 3M", "-c", "read -P 7 1M 3M", &url])?;
    kubectl::run(&["-n", ns, "delete", object, "--cascade=foreground"]).map(drop)
}

fn back_up(ns: &str) -> Result<()> {
    let directory = Directory::create("network-backup")?;
    let server = S3Server::start(&directory.path, &format!("{HOST_IP}:19410"), KEYS)?;
    server.make_bucket("backups")?;
    let [id, key] =
        s3_server::env(KEYS).map(|(name, value)| format!("--from-literal={name}={value}"));
    kubectl::run(&["-n", ns, "create", "secret", "generic", "keys", &id, &key])?;
    let s3 =
        json!({"bucket": "backups", "endpoint": server.endpoint(), "credentialsSecret": "keys"});
    let schedule = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurveBackupSchedule",
        "metadata": {"name": "all", "namespace": ns},
        "spec": {"cluster": "small", "selector": {}, "schedule": "* * * * *", "s3": s3},
    });
    kubectl::apply(&schedule.to_string())?;
    let (object, messages) =
        ("curvebackupschedule/all", "jsonpath={.status.conditions[*].message}");
    kubectl::wait_words(&["-n", ns, "get", object, "-o", messages], &["succeeded"])?;
    kubectl::run(&["-n", ns, "delete", object]).map(drop)
}

/// The agents are on the host network until this is dropped.
struct HostAgents;

impl HostAgents {
    fn start() -> Result<Self> {
        let agents = Self;
        Self::set(true)?;
        Ok(agents)
    }

    fn set(host_network: bool) -> Result<()> {
        manual::run(&format!(
            "helm upgrade curve charts/curve -n {RELEASE_NAMESPACE} --reuse-values \
             --set agent.hostNetwork={host_network}"
        ))?;
        let (ns, agents) = (RELEASE_NAMESPACE, "app.kubernetes.io/component=agent");
        kubectl::run(&["-n", ns, "delete", "pods", "-l", agents])?;
        kubectl::wait_field(ns, "daemonset/curve-agent", "{.status.updatedNumberScheduled}", "3")?;
        kubectl::wait_ready(ns, "curve-agent")
    }
}

impl Drop for HostAgents {
    fn drop(&mut self) {
        let _ = Self::set(false);
    }
}

#[test]
#[ignore = "long"]
fn agents_on_the_host_network_use_servers_that_leave_an_unreachable_ipv6_range() -> Result<()> {
    let _addresses = [Addresses::add("fd78::N/64")?, Addresses::add("10.78.0.N/24")?];
    let _agents = HostAgents::start()?;
    let cluster = OwnCluster::prepare("operator-ipv6")?;
    let (ns, mut spec) = (cluster.ns.as_str(), small());
    spec["network"] = network(&["fd78::/64"]);
    cluster.apply(&spec)?;
    // The servers reach each other, but the pod network has no IPv6.
    let messages = "jsonpath={.status.conditions[*].message}";
    let status = ["-n", ns, "get", OwnCluster::OBJECT, "-o", messages];
    kubectl::wait_words(&status, &["4 servers are unreachable", "at [fd78::"])?;

    spec["network"] = network(&["10.78.0.0/24"]);
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(ns, None)?;
    kubectl::run(&["-n", ns, "delete", "pods", "-l", "curve.io/node-set"])?;
    OwnCluster::verify(ns, &sum)?;
    let connections = data_connections()?;
    ensure!(connections.iter().flatten().all(|ip| ip.starts_with("10.78.0.")), "{connections:?}");
    cluster.destroy(ns)
}
