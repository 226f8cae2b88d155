//! Tests a cluster's lifecycle: creation, a rolling update under load during which the operator
//! dies, scale-out, deletion with retained data, re-creation, and destruction. Also the
//! deletion of a cluster's namespace, and a cluster on one node.

pub mod own_cluster;
mod rebuilt;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::{engine, wait, workload};
use serde_json::json;
use xtask::cluster::{Cluster, node};
use xtask::deploy::RELEASE_NAMESPACE;

use own_cluster::OwnCluster;

const OBJECT: &str = "curvecluster/small";
const HOST_PATH: &str = "/var/lib/curve-e2e-small";
const LOG_PATH: &str = "/var/lib/curve-e2e-small-log";
/// Another name for the operator's own image.
const OTHER_IMAGE: &str = "localhost/curve:e2e-other";
const CHUNKSERVERS: &str = "curve.io/node-set=disks";
/// A line for each pod: UID, readiness, image, CPU request, and the time of its deletion.
const ROLL_FIELDS: &str = "jsonpath={range .items[*]}{.metadata.uid},\
    {.status.conditions[?(@.type==\"Ready\")].status},{.spec.containers[0].image},\
    {.spec.containers[0].resources.requests.cpu},{.metadata.deletionTimestamp}{\"\\n\"}{end}";

/// What a rolling update changes.
struct Version {
    /// Fields of `spec.image`; if empty, the cluster runs the operator's image.
    image: &'static str,
    cpu: &'static str,
}

const FIRST: Version = Version { image: "", cpu: "20m" };
const SECOND: Version = Version { image: "tag: e2e-other", cpu: "25m" };

/// Deletes the objects that outlive a namespace on drop, even if a step failed.
struct Leftovers<'a>(&'a str);

impl Drop for Leftovers<'_> {
    fn drop(&mut self) {
        if std::env::var_os("CURVE_E2E_KEEP").is_some() {
            return;
        }
        let patch = r#"{"spec":{"deletionPolicy":"Destroy","destroyConfirmation":"small"}}"#;
        let _ = kubectl::run(&["-n", self.0, "patch", OBJECT, "--type=merge", "-p", patch]);
        let _ = kubectl::run(&["-n", self.0, "delete", OBJECT]);
        let _ = kubectl::run(&["delete", "storageclass", self.0]);
        let label = format!("curve.io/cluster-namespace={}", self.0);
        let _ = kubectl::run(&["delete", "pv", "-l", &label, "--wait=false"]);
    }
}

/// Removes the second name of the operator's image on drop.
struct OtherImage;

impl Drop for OtherImage {
    fn drop(&mut self) {
        let _ = on_every_node(&["images", "rm", OTHER_IMAGE]);
    }
}

/// Runs `ctr` with these arguments on every node.
fn on_every_node(args: &[&str]) -> Result<()> {
    let cluster = Cluster::open()?;
    for index in 1..=cluster.node_count()? {
        let output = node::ctr(&cluster, index)?.args(args).output().context("run ctr")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "ctr {args:?} on node {index}: {error}");
    }
    Ok(())
}

fn apply(ns: &str, count: u32, version: &Version) -> Result<()> {
    let Version { image, cpu } = version;
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {{name: small, namespace: {ns}}}
spec:
  image: {{{image}}}
  mds: {{storage: {{hostPath: {HOST_PATH}, size: 512Mi}}}}
  nodeSets:
  - name: disks
    count: {count}
    device: {{hostPath: {HOST_PATH}, size: 1Gi}}
    logDevice: {{hostPath: {LOG_PATH}, size: 512Mi}}
    resources: {{requests: {{cpu: {cpu}, memory: 64Mi}}}}
"
    ))?;
    Ok(())
}

/// Waits until the operator has reconciled the current spec.
fn wait_ready(ns: &str) -> Result<()> {
    let generation = kubectl::field(ns, OBJECT, "{.metadata.generation}")?;
    let fields = [
        ("{.status.observedGeneration}", generation.as_str()),
        ("{.status.phase}", "Ready"),
        ("{.status.health}", "OK"),
    ];
    for (path, wanted) in fields {
        kubectl::wait_field(ns, OBJECT, path, wanted).with_context(|| {
            kubectl::field(ns, OBJECT, "{.status.conditions[*].message}").unwrap_or_default()
        })?;
    }
    Ok(())
}

#[test]
fn a_cluster_lives_grows_changes_and_ends_as_its_spec_says() -> Result<()> {
    let namespace = Namespace::create("operator-life")?;
    let ns = namespace.0.as_str();
    let _image = OtherImage;
    let _leftovers = Leftovers(ns);

    apply(ns, 3, &FIRST)?;
    wait_ready(ns)?;
    kubectl::wait_words(&["-n", ns, "get", "curveclusters"], &["3/3"])?;
    let id = kubectl::field(ns, OBJECT, "{.status.clusterId}")?;
    let sum = std::thread::scope(|scope| {
        let stored = scope.spawn(|| store_something(ns));
        roll(ns).and(stored.join().expect("it does not panic"))
    })?;

    let directory = Directory::create("scale-out")?;
    let prometheus = crate::monitoring::from_example(&directory.path, ns, "small")?;
    let scraped = |count: u32| {
        prometheus.wait_for(&format!("sum(up{{curve_cluster='{ns}/small'}}) == {count}"))
    };
    scrub_in_windows(ns)?;
    scraped(6)?;
    apply(ns, 4, &SECOND)?;
    kubectl::wait_field(ns, OBJECT, "{.status.disks}", "4/4")?;
    wait_ready(ns)?;
    scraped(7)?;
    drop(prometheus);

    keep_and_return(ns, &id)?;
    find_it_again(ns, &sum)?;
    destroy(ns)
}

/// Writes a file to a volume of this cluster, deletes the pod, and returns the file's checksum.
fn store_something(ns: &str) -> Result<String> {
    kubectl::apply(&format!(
        "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}}}
provisioner: block.csi.curve.io
parameters: {{cluster: {ns}/small}}
"
    ))?;
    workload::claim_of(ns, ns, "kept", "Filesystem", "64Mi")?;
    workload::pod(ns, "writer", "kept", "Filesystem", None)?;
    workload::wait_running(ns, "writer")?;
    let sum = workload::write_random(ns, "writer", "/data/x", 16)?;
    workload::delete_pod(ns, "writer")?;
    Ok(sum)
}

fn find_it_again(ns: &str, sum: &str) -> Result<()> {
    workload::pod(ns, "reader", "kept", "Filesystem", None)?;
    workload::wait_running(ns, "reader")?;
    ensure!(workload::sum_of(ns, "reader", "/data/x", 16)? == sum, "the volume's data changed");
    workload::delete_pod(ns, "reader")?;
    let volume = kubectl::field(ns, "pvc/kept", "{.spec.volumeName}")?;
    kubectl::run(&["-n", ns, "delete", "pvc", "kept"])?;
    kubectl::run(&["wait", "--for=delete", &format!("pv/{volume}")])?;
    Ok(())
}

/// A new image and new resources roll out to every pod, with at most one pod down at a time, even
/// though the operator that started the rollout dies.
fn roll(ns: &str) -> Result<()> {
    let deployment = "deployment/curve-operator";
    let own = "{.spec.template.spec.containers[0].image}";
    let own = kubectl::field(RELEASE_NAMESPACE, deployment, own)?;
    on_every_node(&["images", "tag", "--force", &own, OTHER_IMAGE])?;
    apply(ns, 3, &SECOND)?;
    std::thread::scope(|scope| {
        // The operator's Lease expires while the first pod restarts.
        let killed = scope.spawn(|| {
            let events = ["-n", ns, "get", "events", "-o", "jsonpath={.items[*].reason}"];
            kubectl::wait_words(&events, &["Ready", "RollingUpdate"])?;
            kill_leading_operator()
        });
        let mut updated = BTreeSet::new();
        let rolled = (1..=3).try_for_each(|count| wait_rolled(ns, &mut updated, count));
        rolled.and(killed.join().expect("it does not panic"))
    })?;
    wait_ready(ns)?;
    let label = "app.kubernetes.io/component=mds";
    let image = "jsonpath={.items[*].spec.containers[0].image}";
    let images = kubectl::run(&["-n", ns, "get", "pods", "-l", label, "-o", image])?;
    ensure!(images == [OTHER_IMAGE; 3].join(" "), "the MDS run {images}");
    Ok(())
}

/// Waits until `count` chunkservers have been ready with the second version, and adds their UIDs to
/// `updated`. Fails if two are being replaced together. A probe that times out is no replacement.
fn wait_rolled(ns: &str, updated: &mut BTreeSet<String>, count: usize) -> Result<()> {
    let get = ["-n", ns, "get", "pods", "-l", CHUNKSERVERS, "-o", ROLL_FIELDS];
    wait::until(&format!("{count} updated chunkservers"), || {
        let seen = kubectl::run(&get).map_err(|error| error.to_string())?;
        let mut present = 0;
        for line in seen.lines() {
            let [uid, ready, image, cpu, ""] = Vec::from_iter(line.split(','))[..] else {
                continue;
            };
            if (ready, image, cpu) == ("True", OTHER_IMAGE, SECOND.cpu) {
                updated.insert(uid.to_owned());
            }
            present += usize::from(image != OTHER_IMAGE || updated.contains(uid));
        }
        match present {
            0..2 => Ok(Err(anyhow!("several chunkservers are replaced together: {seen}"))),
            _ if updated.len() >= count => Ok(Ok(())),
            _ => Err(seen),
        }
    })?
}

/// The name of the pod that holds the operator's Lease.
pub fn leading_operator() -> Result<String> {
    kubectl::field(RELEASE_NAMESPACE, "lease/curve-operator", "{.spec.holderIdentity}")
}

/// Kills the leading operator before it can release its Lease, deletes its pod, and waits for the
/// other replica to take over.
pub fn kill_leading_operator() -> Result<()> {
    // A leader that has missed a renewal exits, and its name may stay in the Lease.
    let leader = wait::until("a running leader of the operator", || {
        let leader = leading_operator().map_err(|error| error.to_string())?;
        match engine::kill_in_pod("curve-operator", &leader) {
            Ok(1..) => Ok(leader),
            other => Err(format!("{leader}: {other:?}")),
        }
    })?;
    let now = ["--grace-period=0", "--force", "--wait=false"];
    let delete = ["-n", RELEASE_NAMESPACE, "delete", "pod", &leader];
    kubectl::run(&[&delete[..], &now].concat())?;
    wait::until("another operator to lead", || match leading_operator() {
        Ok(now) if now != leader && !now.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    })
}

/// The spec sets the scrub schedule. An invalid schedule is rejected with the reason.
fn scrub_in_windows(ns: &str) -> Result<()> {
    let set = |schedule: &str| {
        let scrub = json!({"schedule": schedule});
        let patch = json!({"spec": {"scrub": scrub}}).to_string();
        kubectl::run(&["-n", ns, "patch", OBJECT, "--type=merge", "-p", &patch])
    };
    set("0 1 * * *")?;
    let status = ["-n", ns, "exec", "small-mds-0", "--", "curve", "scrub", "status"];
    wait::until("the windows of scrubs", || match kubectl::run(&status) {
        Ok(said) if said.contains("\"0 1 * * *\" (UTC), 5.0 h each") => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    let refused = set("tonight").err().context("a schedule without fields was taken")?;
    ensure!(format!("{refused:#}").contains("spec.scrub.schedule"), "{refused:#}");
    set("0 25 * * *")?;
    let progressing = "{.status.conditions[?(@.type==\"Progressing\")].reason}";
    kubectl::wait_field(ns, OBJECT, progressing, "ScrubRefused")?;
    set("0 2 * * *")?;
    wait_ready(ns)
}

/// Without a `deletionPolicy`, deletion retains the data, and a re-created cluster reuses it.
fn keep_and_return(ns: &str, id: &str) -> Result<()> {
    kubectl::run(&["-n", ns, "delete", OBJECT])?;
    kubectl::wait_empty(&["-n", ns, "get", "pods", "-l", CHUNKSERVERS, "-o", "name"])?;
    apply(ns, 3, &SECOND)?;
    kubectl::wait_field(ns, OBJECT, "{.status.phase}", "Failed")?;
    let message =
        kubectl::field(ns, OBJECT, "{.status.conditions[?(@.type==\"Progressing\")].message}")?;
    ensure!(message.contains("restore the original count"), "{message}");
    apply(ns, 4, &SECOND)?;
    wait_ready(ns)?;
    let again = kubectl::field(ns, OBJECT, "{.status.clusterId}")?;
    ensure!(again == id, "the cluster was {id} and is {again}");
    Ok(())
}

/// With `deletionPolicy: Destroy`, deletion leaves neither PersistentVolumes nor host directories.
fn destroy(ns: &str) -> Result<()> {
    ensure!(!host_directories(ns)?.is_empty(), "the nodes have no directory of the cluster");
    let patch = r#"{"spec":{"deletionPolicy":"Destroy","destroyConfirmation":"small"}}"#;
    kubectl::run(&["-n", ns, "patch", OBJECT, "--type=merge", "-p", patch])?;
    kubectl::run(&["-n", ns, "delete", OBJECT])?;
    let label = format!("curve.io/cluster-namespace={ns}");
    kubectl::wait_empty(&["get", "pv", "-l", &label, "-o", "name"])?;
    let left = host_directories(ns)?;
    ensure!(left.is_empty(), "left on the nodes: {left:?}");
    kubectl::wait_empty(&["-n", RELEASE_NAMESPACE, "get", "secrets", "-l", &label, "-o", "name"])?;
    wait::until("the Secrets to be deleted", || {
        match kubectl::run(&["-n", ns, "get", "secrets", "-o", "name"]) {
            Ok(names) if !names.contains("small-") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// The cluster's directories for data and logs that exist on any node.
fn host_directories(ns: &str) -> Result<Vec<PathBuf>> {
    let cluster = Cluster::open()?;
    let mut paths = Vec::new();
    for index in 1..=cluster.node_count()? {
        for base in [HOST_PATH, LOG_PATH] {
            paths.push(cluster.node_path(&node::name(index), format!("{base}/{ns}-small"))?);
        }
    }
    paths.retain(|path| path.exists());
    Ok(paths)
}

#[test]
#[ignore = "long"]
fn a_cluster_outlives_its_users_and_its_keys_outlive_its_namespace() -> Result<()> {
    let cluster = OwnCluster::prepare("operator-namespace")?;
    let users = Namespace::create("operator-users")?;
    let (ns, users) = (cluster.ns.as_str(), users.0.as_str());
    let spec = json!({
        "mds": {"replicas": 1, "storage": OwnCluster::directory()},
        "nodeSets": [{"name": "disks", "count": 3, "device": OwnCluster::directory()}],
    });
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    let identity = || -> Result<[String; 3]> {
        Ok([
            kubectl::field(ns, OBJECT, "{.status.clusterId}")?,
            kubectl::field(ns, "secret/small-ca", r"{.data.tls\.crt}")?,
            kubectl::field(ns, "secret/small-mds-tls", r"{.data.cluster\.key}")?,
        ])
    };
    let before = identity()?;
    cluster.start_user(users, None)?;
    kubectl::wait_field(ns, OBJECT, "{.status.inUse}", "true")?;

    kubectl::run(&["delete", "namespace", ns, "--wait=false"])?;
    let namespace = format!("namespace/{ns}");
    let conditions = ["get", &namespace, "-o", "jsonpath={.status.conditions[*].message}"];
    kubectl::wait_words(&conditions, &["are in use"])?;
    let progressing = format!("jsonpath={}", OwnCluster::PROGRESSING);
    let progressing = ["-n", ns, "get", OBJECT, "-o", &progressing];
    kubectl::wait_words(&progressing, &[&format!("pod {users}/user")])?;
    let sum = workload::write_random(users, "user", "/data/x", 8)?;

    let volume = kubectl::field(users, "pvc/data", "{.spec.volumeName}")?;
    workload::delete_pod(users, "user")?;
    kubectl::run(&["wait", "--for=delete", &namespace])?;
    let attachments = kubectl::run(&["get", "volumeattachments"])?;
    ensure!(!attachments.contains(&volume), "{attachments}");

    kubectl::run(&["create", "namespace", ns])?;
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    ensure!(identity()? == before, "the cluster has another ID or other keys");
    workload::pod(users, "user", "data", "Filesystem", None)?;
    workload::wait_running(users, "user")?;
    OwnCluster::verify(users, &sum)?;
    cluster.destroy(users)
}

#[test]
#[ignore = "long"]
fn a_cluster_on_one_node_serves_both_kinds_of_volume_and_says_what_it_risks() -> Result<()> {
    let cluster = OwnCluster::prepare("operator-one-node")?;
    let ns = cluster.ns.as_str();
    let (directory, mut records) = (OwnCluster::directory(), OwnCluster::directory());
    records["size"] = json!("2Gi");
    let placement = json!({"nodeSelector": {"kubernetes.io/hostname": "node2"}});
    cluster.apply(&json!({
        "failureDomain": "disk",
        "mds": {"replicas": 1, "storage": directory, "placement": placement},
        "metaserver": {"storage": records, "placement": placement},
        "nodeSets": [{"name": "disks", "count": 3, "device": directory, "placement": placement}],
    }))?;
    cluster.wait_ready()?;
    let survives = "{.status.conditions[?(@.type==\"SurvivesNodeLoss\")].status}";
    ensure!(kubectl::field(ns, OBJECT, survives)? == "False");
    let status = kubectl::run(&["-n", ns, "exec", "small-mds-0", "--", "curve", "status"])?;
    ensure!(status.contains("does not survive"), "{status}");
    let sum = cluster.start_user(ns, None)?;
    OwnCluster::verify(ns, &sum)?;

    let class = format!("{ns}-files");
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: shared, namespace: {ns}}}
spec: {{cluster: small, quota: 0.25Gi, cache: {{memory: 268435456}}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {class}}}
provisioner: file.csi.curve.io
parameters: {{cluster: {ns}/small, fileSystem: shared}}
"
    ))?;
    kubectl::wait_field(ns, "curvefilesystem/shared", "{.status.phase}", "Ready")?;
    workload::claim_of(&class, ns, "files", "Filesystem", "32Mi")?;
    workload::pod(ns, "files", "files", "Filesystem", None)?;
    workload::wait_running(ns, "files")?;
    let read = kubectl::exec(ns, "files", "echo stored >/data/x && sync /data/x && cat /data/x")?;
    ensure!(read.trim() == "stored", "{read}");
    workload::delete_pod(ns, "files")?;
    kubectl::run(&["-n", ns, "delete", "pvc", "files"])?;
    kubectl::run(&["delete", "storageclass", &class])?;
    cluster.destroy(ns)
}
