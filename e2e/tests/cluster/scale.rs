//! 100 and then 1,000 claims, a fifth of them attached on one node. Every process starts with the
//! local cluster's soft limit of 1,024 descriptors. Also 1,000 Nodes without machines.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl, wait};
use serde_json::{Value, json};
use xtask::deploy::RELEASE_NAMESPACE;

use crate::operator_lifecycle::own_cluster::OwnCluster;

const VOLUMES_PER_POD: usize = 20;
/// Ten times the count may take this many times as long: the sidecars' rate limits allow a burst.
const TIME_FACTOR_MAX: u32 = 15;

/// Applies the objects, and returns the time until `total` of `kind` are in `phase`.
fn create(ns: &str, items: Vec<Value>, kind: &str, phase: &str, total: usize) -> Result<Duration> {
    let began = Instant::now();
    kubectl::apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    wait::until(&format!("{total} {kind} to be {phase}"), || {
        std::thread::sleep(began.elapsed() / 50);
        match kubectl::run(&["-n", ns, "get", kind, "-l", "scale"])
            .map(|table| table.matches(phase).count())
        {
            Ok(count) if count == total => Ok(began.elapsed()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Returns the time to provision the claims, and the time to attach a fifth as many.
fn grow(ns: &str, claims: Range<usize>) -> Result<[Duration; 2]> {
    let metadata =
        |n: usize| json!({"name": format!("n{n}"), "namespace": ns, "labels": {"scale": ""}});
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "storageClassName": ns,
        "resources": {"requests": {"storage": "1Mi"}},
    });
    let claim = |n| {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": metadata(n),
            "spec": spec,
        })
    };
    let provisioned = create(ns, claims.clone().map(claim).collect(), "pvc", "Bound", claims.end)?;
    let pod = |first: usize| {
        let names = (first..first + VOLUMES_PER_POD).map(|n| format!("n{n}"));
        let devices = names
            .clone()
            .map(|name| json!({"name": name, "devicePath": format!("/dev/volume-{name}")}));
        let volumes =
            names.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata(first), "spec": {
            "nodeSelector": {"kubernetes.io/hostname": "node1"},
            "terminationGracePeriodSeconds": 1,
            "volumes": Vec::from_iter(volumes),
            "containers": [{
                "name": "work", "image": "localhost/curve-test:dev", "command": ["sleep", "infinity"],
                "volumeDevices": Vec::from_iter(devices),
            }],
        }})
    };
    let firsts = (claims.start / 5..claims.end / 5).step_by(VOLUMES_PER_POD);
    let attached = create(
        ns,
        firsts.clone().map(pod).collect(),
        "pods",
        "Running",
        claims.end / 5 / VOLUMES_PER_POD,
    )?;
    let verify = "set -e; for v in /dev/volume-*; do head -c 1M /dev/urandom >/tmp/x; \
        dd if=/tmp/x of=$v bs=1M oflag=direct; dd if=$v bs=1M count=1 iflag=direct | cmp - /tmp/x; done";
    for first in firsts {
        kubectl::exec(ns, &format!("n{first}"), verify)?;
    }
    Ok([provisioned, attached])
}

/// Anonymous memory in MiB, and descriptors, of the largest process of each kind.
fn usage(ns: &str) -> Result<BTreeMap<&'static str, [usize; 2]>> {
    let kinds = [
        ("agent", RELEASE_NAMESPACE, "curve", "--node"),
        ("holder", RELEASE_NAMESPACE, "curve", "holder"),
        ("CSI controller", RELEASE_NAMESPACE, "curve-csi", "controller"),
        ("CSI node plugin", RELEASE_NAMESPACE, "curve-csi", "node"),
        ("operator", RELEASE_NAMESPACE, "curve-operator", "--namespace"),
        ("MDS", ns, "curve", "--peer"),
        ("chunkserver", ns, "curve", "--device"),
    ];
    let mut all = BTreeMap::<_, [usize; 2]>::new();
    for (kind, namespace, program, word) in kinds {
        for pid in engine::find_processes(namespace, program, &[word])? {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
            let [memory, descriptors] = all.entry(kind).or_default();
            *memory = kib.context("RssAnon")?.parse::<usize>()?.div_ceil(1024).max(*memory);
            *descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count().max(*descriptors);
        }
    }
    ensure!(all.len() == kinds.len(), "{all:?}");
    Ok(all)
}

#[test]
#[ignore = "long"]
fn time_memory_and_descriptors_grow_no_faster_than_the_claims() -> Result<()> {
    let cluster = OwnCluster::prepare("scale")?;
    let ns = cluster.ns.as_str();
    let device = json!({"hostPath": "/var/lib/curve-e2e-own", "size": "2Gi"});
    cluster.apply(&json!({"nodeSets": [{"name": "disks", "count": 3, "device": device}]}))?;
    // Even a small volume then has a connection to every chunkserver.
    let mut class: Value = serde_json::from_str(&kubectl::run(&["get", "sc", ns, "-o", "json"])?)?;
    (class["metadata"], class["parameters"]["stripeUnit"]) = (json!({"name": ns}), json!("64Ki"));
    kubectl::run(&["delete", "sc", ns])?;
    kubectl::apply(&class.to_string())?;
    cluster.wait_ready()?;
    let (first, few) = (grow(ns, 0..100)?, usage(ns)?);
    println!("100 claims, 20 attached: {first:.0?}; MiB and descriptors: {few:?}");
    ensure!(kubectl::exec(ns, "n0", "ulimit -Sn")? == "1024\n", "containers have another limit");
    let (rest, many) = (grow(ns, 100..1000)?, usage(ns)?);
    let total = [0, 1].map(|n| first[n] + rest[n]);
    println!("1,000 claims, 200 attached: {total:.0?}; MiB and descriptors: {many:?}");
    // One request for all claims would time out.
    for first in (0..1000).step_by(50) {
        let names = Vec::from_iter((first..first + 50).map(|n| format!("pvc/n{n}")));
        let mut args = vec!["-n", ns, "delete", "--wait=false"];
        args.extend(names.iter().map(String::as_str));
        kubectl::run(&args)?;
    }
    kubectl::run(&["-n", ns, "delete", "--wait=false", "pods", "-l", "scale"])?;
    for n in 0..2 {
        ensure!(total[n] <= first[n] * TIME_FACTOR_MAX);
        ensure!(many.iter().all(|(kind, usage)| usage[n] <= few[kind][n] * 10));
    }
    wait::until("all volumes to be deleted", || {
        std::thread::sleep(Duration::from_secs(10));
        match cluster.status() {
            Ok(status) if status["pools"][0]["provisioned"] == 0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Nodes that no kubelet serves, so the DaemonSets' pods for them stay pending. Deleted on drop.
struct FakeNodes;

impl FakeNodes {
    const LABEL: &str = "example.com/fake";

    fn create(count: usize) -> Result<Self> {
        let node = |n| {
            let name = format!("fake-{n}");
            let labels = json!({Self::LABEL: "", "kubernetes.io/hostname": name});
            json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
                "spec": {"taints": [{"key": Self::LABEL, "effect": "NoSchedule"}]},
            })
        };
        let (nodes, items) = (Self, Vec::from_iter((0..count).map(node)));
        kubectl::apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
        Ok(nodes)
    }
}

impl Drop for FakeNodes {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "nodes", "-l", Self::LABEL, "--wait=false"]);
    }
}

/// Waits until this many objects of `kind` in the operator's namespace are named after fake Nodes.
fn wait_for_objects(kind: &str, count: usize) -> Result<()> {
    wait::until(&format!("{count} {kind} of fake Nodes"), || {
        std::thread::sleep(Duration::from_secs(5));
        let table = kubectl::run(&["-n", RELEASE_NAMESPACE, "get", kind]);
        match table.map(|table| table.matches("fake-").count()) {
            Ok(found) if found == count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// The bytes of the API server's lists of the kinds that grow with the nodes, since its start.
fn listed_bytes() -> Result<f64> {
    let kinds = ["nodes", "pods", "secrets", "serviceaccounts", "roles", "rolebindings"];
    let metrics = kubectl::run(&["get", "--raw", "/metrics"])?;
    let sizes = metrics.lines().filter(|line| {
        line.starts_with("apiserver_response_sizes_sum{")
            && line.contains(r#"verb="LIST""#)
            && kinds.iter().any(|kind| line.contains(&format!(r#",resource="{kind}""#)))
    });
    let bytes: f64 = sizes.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum();
    ensure!(bytes > 0.0, "the API server reports no sizes of lists");
    Ok(bytes)
}

#[test]
#[ignore = "long"]
fn the_operator_lists_no_more_with_1000_nodes_than_with_3() -> Result<()> {
    engine::wait_settled()?;
    let measure = |what: &str| -> Result<f64> {
        let before = listed_bytes()?;
        for round in 0..12 {
            let label = format!("example.com/round={round}");
            kubectl::run(&["label", "--overwrite", "node/node1", &label])?;
            std::thread::sleep(Duration::from_secs(5));
        }
        kubectl::run(&["label", "node/node1", "example.com/round-"])?;
        let bytes = listed_bytes()? - before;
        let memory = usage(engine::NAMESPACE)?["operator"][0];
        println!("{what}: {bytes:.0} bytes listed in a minute; the operator has {memory} MiB");
        Ok(bytes)
    };
    let few = measure("3 nodes")?;
    let (nodes, began) = (FakeNodes::create(1000)?, Instant::now());
    wait_for_objects("serviceaccounts", 1000)?;
    println!("1,000 more nodes have their credentials after {:.0?}", began.elapsed());
    let many = measure("1,003 nodes")?;
    drop(nodes);
    wait_for_objects("secrets", 0)?;
    wait::until("the pods of fake Nodes to be deleted", || {
        std::thread::sleep(Duration::from_secs(5));
        let pending = ["get", "pods", "-o", "name", "--field-selector=spec.nodeName="];
        match kubectl::run(&[&["-n", RELEASE_NAMESPACE][..], &pending].concat()) {
            Ok(pods) if pods.is_empty() => Ok(()),
            other => Err(format!("{:?}", other.map(|pods| pods.lines().count()))),
        }
    })?;
    // Kubernetes taints the new Nodes meanwhile, which triggers more rounds.
    ensure!(many <= few * 10.0, "{many} bytes instead of {few}");
    engine::wait_settled().map(drop)
}
