//! Tests pods that share directories of a file system on the local cluster. Uses a dedicated
//! CurveCluster with metaservers, from its creation to its destruction.

mod bucket;
mod claims;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::Namespace;
use curve_e2e::length::is_long;
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{engine, kubectl, sharing, wait, workload};
use xtask::deploy::RELEASE_NAMESPACE;

/// This machine's address in the cluster's network, with the port of the S3 server for imports.
const S3_ADDRESS: &str = "10.77.0.254:19000";
const KEYS: [&str; 2] = ["curve", "secret"];

/// Pods with statically provisioned volumes. Each uses a claim with the same name as the pod.
const BY_HAND: [&str; 3] = ["whole", "part", "odd"];

/// Manifests of the smallest cluster with a file system, and of a StorageClass for it.
fn cluster(ns: &str) -> String {
    format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {{name: files, namespace: {ns}}}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: files
  mds: {{replicas: 1}}
  metaserver: {{storage: {{hostPath: /var/lib/curve, size: 2Gi}}}}
  nodeSets:
  - name: default
    count: 3
    device: {{hostPath: /var/lib/curve, size: 1Gi}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: shared, namespace: {ns}}}
spec: {{cluster: files, quota: 256Mi, cache: {{memory: 256Mi}}, mountOptions: [nodiratime]}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}}}
provisioner: file.csi.curve.io
allowVolumeExpansion: true
parameters: {{cluster: {ns}/files, fileSystem: shared}}
"
    )
}

fn shared_claim(ns: &str) -> String {
    format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: shared, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}
  resources: {{requests: {{storage: 32Mi}}}}
"
    )
}

/// Manifests of a static PersistentVolume for a directory of the file system, and of its claim.
fn by_hand(ns: &str, name: &str, directory: Option<&str>, mode: &str, option: &str) -> String {
    let directory = directory.map_or_else(String::new, |path| format!(", directory: {path}"));
    format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {ns}-{name}}}
spec:
  accessModes: [{mode}]
  capacity: {{storage: 1Gi}}
  claimRef: {{namespace: {ns}, name: {name}}}
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ''
  mountOptions: [{option}]
  csi:
    driver: file.csi.curve.io
    volumeHandle: {ns}-{name}
    volumeAttributes: {{cluster: {ns}/files, fileSystem: shared{directory}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, namespace: {ns}}}
spec:
  accessModes: [{mode}]
  storageClassName: ''
  volumeName: {ns}-{name}
  resources: {{requests: {{storage: 1Gi}}}}
"
    )
}

fn secret(ns: &str, name: &str, [access_key, secret_key]: [&str; 2]) -> String {
    format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: {name}, namespace: {ns}}}
stringData: {{AWS_ACCESS_KEY_ID: {access_key}, AWS_SECRET_ACCESS_KEY: {secret_key}}}
"
    )
}

/// Waits until the message of a file system's condition contains `words`.
fn wait_message(ns: &str, name: &str, condition: &str, words: &str) -> Result<()> {
    let path = format!(r#"jsonpath={{.status.conditions[?(@.type=="{condition}")].message}}"#);
    kubectl::wait_words(&["-n", ns, "get", "curvefilesystem", name, "-o", &path], &[words])
}

/// Deletes the objects and waits until they are gone.
fn delete(ns: &str, kind: &str, names: &[&str]) -> Result<()> {
    let args = ["-n", ns, "delete", "--ignore-not-found", kind];
    kubectl::run(&[&args[..], names].concat()).map(drop)
}

/// Deletes the static PersistentVolumes on drop. After a failure they would keep the cluster, whose
/// pods cannot be evicted from a terminating namespace, and so fail later tests.
struct StaticVolumes<'a>(&'a str);

impl Drop for StaticVolumes<'_> {
    fn drop(&mut self) {
        if std::env::var_os("CURVE_E2E_KEEP").is_some() {
            return;
        }
        for name in BY_HAND.iter().chain(&["restored"]) {
            let volume = format!("{}-{name}", self.0);
            let _ = kubectl::run(&["delete", "pv", &volume, "--ignore-not-found", "--wait=false"]);
        }
    }
}

#[test]
fn pods_on_two_nodes_share_a_directory() -> Result<()> {
    let namespace = Namespace::create("csi-files")?;
    let ns = &namespace.0;
    let _volumes = StaticVolumes(ns);
    kubectl::apply(&cluster(ns))?;
    let directory = Directory::create("archive")?;
    kubectl::wait_field(ns, "curvefilesystem/shared", "{.status.phase}", "Ready")?;
    let archive = directory.path.join("archive");
    let server = std::thread::scope(|scope| {
        let in_bucket = scope.spawn(|| bucket::fill(ns, &archive));
        use_in_pool(ns, &directory).and(in_bucket.join().expect("it does not panic"))
    })?;
    keeps_a_lock(ns, || {
        outlives_its_metaservers(ns)?;
        outlives_its_agents(ns)
    })?;
    is_measured(ns)?;
    if is_long() {
        bucket::is_consistent(ns)?;
        kubectl::exec(ns, "one", "rm /data/large")?;
        keeps_its_promises(ns, ["one", "two"], 1)?;
    }

    std::thread::scope(|scope| {
        let in_pool = scope.spawn(|| delete_users(ns));
        bucket::destroy(ns, &server).and(in_pool.join().expect("it does not panic"))
    })?;
    bucket::keeps_its_name(ns, &server.endpoint())?;
    delete(ns, "curvecluster", &["files"])
}

/// Deletes the pods, claims and static volumes of the file system `shared`, and its StorageClass.
fn delete_users(ns: &str) -> Result<()> {
    delete(ns, "pod", &[&BY_HAND[..], &["one", "two"]].concat())?;
    delete(ns, "pvc", &[&BY_HAND[..], &["shared"]].concat())?;
    for name in BY_HAND {
        kubectl::run(&["delete", "pv", &format!("{ns}-{name}")])?;
    }
    kubectl::run(&["delete", "storageclass", ns]).map(drop)
}

/// Uses the file system `shared`, which stores its blocks in a pool.
fn use_in_pool(ns: &str, directory: &Directory) -> Result<()> {
    // A claim from before the file system would wait out the provisioner's back-off.
    kubectl::apply(&shared_claim(ns))?;
    kubectl::apply(&by_hand(ns, "whole", None, "ReadOnlyMany", "noatime"))?;
    kubectl::apply(&by_hand(ns, "odd", None, "ReadWriteMany", "nolock"))?;
    for (pod, claim, node) in [
        ("one", "shared", "node1"),
        ("two", "shared", "node2"),
        ("whole", "whole", "node2"),
        ("odd", "odd", "node1"),
    ] {
        workload::pod(ns, pod, claim, "Filesystem", Some(node))?;
    }
    for pod in ["one", "two", "whole"] {
        workload::wait_running(ns, pod)?;
    }
    let known = ["nolock", "is not a supported mount option", "expected rw, ro, nosuid"];
    kubectl::wait_event(ns, "odd", &known)?;
    shares(ns)?;
    claims::have_snapshots_limits_and_readers(ns)?;
    is_limited(ns)?;
    kubectl::apply(&secret(ns, "keys", KEYS))?;
    let server = S3Server::start(&directory.path, S3_ADDRESS, KEYS)?;
    std::thread::scope(|scope| {
        let others = scope.spawn(|| {
            gives_a_part_to_a_group(ns)?;
            has_a_tenant_until_it_is_deleted(ns)
        });
        let exported = crate::training::imports_and_exports(ns, directory, &server.endpoint());
        exported.and(others.join().expect("it does not panic"))
    })
}

fn shares(ns: &str) -> Result<()> {
    kubectl::exec(ns, "one", "mkdir /data/a && echo here >/data/a/file")?;
    ensure!(kubectl::exec(ns, "two", "cat /data/a/file")? == "here\n");
    let volumes = kubectl::exec(ns, "whole", "cat /data/volumes/*/a/file")?;
    ensure!(volumes == "here\n", "all of it has {volumes:?}");
    ensure!(kubectl::exec(ns, "whole", "touch /data/new").is_err(), "it is read-only");
    kubectl::exec(ns, "one", "grep ' /data .*nodiratime' /proc/mounts")?;
    Ok(())
}

/// A claim is limited to its requested size and can be expanded; so can the file system's quota.
fn is_limited(ns: &str) -> Result<()> {
    let size = "df --block-size=1M --output=size /data | tail -n1";
    ensure!(kubectl::exec(ns, "whole", size)?.trim() == "256");
    ensure!(kubectl::exec(ns, "one", size)?.trim() == "32");
    let files = "df --output=itotal /data | tail -n1";
    ensure!(kubectl::exec(ns, "one", files)?.trim() == "8192");
    let fill = "dd if=/dev/zero of=/data/large bs=1M count=48 conv=fsync";
    let error = kubectl::exec(ns, "one", fill).expect_err("there is no room").to_string();
    ensure!(error.contains("Disk quota exceeded"), "{error}");
    let patch = r#"{"spec":{"resources":{"requests":{"storage":"64Mi"}}}}"#;
    kubectl::run(&["-n", ns, "patch", "pvc", "shared", "--type=merge", "-p", patch])?;
    wait::until("the directory to take more", || {
        match kubectl::exec(ns, "two", size).map_err(|error| error.to_string())?.trim() {
            "64" => Ok(()),
            found => Err(found.to_owned()),
        }
    })?;
    ensure!(kubectl::exec(ns, "two", files)?.trim() == "16384");
    kubectl::exec(ns, "two", fill)?;
    for (quota, told) in [("8Mi", "quota 8 MiB is below current usage"), ("512Mi", "512Mi")] {
        let patch = format!(r#"{{"spec":{{"quota":"{quota}"}}}}"#);
        kubectl::run(&["-n", ns, "patch", "curvefilesystem/shared", "--type=merge", "-p", &patch])?;
        wait_message(ns, "shared", "QuotaSet", told)?;
    }
    ensure!(kubectl::exec(ns, "whole", size)?.trim() == "512");
    Ok(())
}

/// A pod that mounts a root-only subdirectory sees nothing else, and can write to it through its
/// `fsGroup`.
fn gives_a_part_to_a_group(ns: &str) -> Result<()> {
    kubectl::exec(ns, "one", "mkdir -m 700 /data/part && touch /data/part/old")?;
    let path = kubectl::exec(ns, "whole", "ls -d /data/volumes/*/part")?;
    let path = path.trim().trim_start_matches("/data");
    kubectl::apply(&by_hand(ns, "part", Some(path), "ReadWriteMany", "noatime"))?;
    workload::pod_of_user(ns, "part", "part", 1000, 2000)?;
    workload::wait_running(ns, "part")?;
    let seen = kubectl::exec(ns, "part", "echo more >>/data/old && touch /data/new && ls /data")?;
    ensure!(seen == "new\nold\n", "the part has {seen:?}");
    let owners = kubectl::exec(ns, "two", "stat -c %u:%g /data/part/old /data/part/new")?;
    ensure!(owners == "0:2000\n1000:2000\n", "{owners}");
    Ok(())
}

/// One pod's lock survives `meanwhile`, and the other pod gets it only after it is released.
fn keeps_a_lock(ns: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    let succeeds = |pod: &str, script: &str| {
        let run = || kubectl::exec(ns, pod, script).map_err(|error| error.to_string());
        wait::until(script, run)
    };
    let hold = "touch /tmp/held; while test -e /tmp/held; do sleep 1; done";
    kubectl::exec(ns, "one", &format!("flock /data/a/lock -c '{hold}' >/dev/null 2>&1 &"))?;
    succeeds("one", "test -e /tmp/held")?;
    // Exit code 42 distinguishes a lock conflict from other failures.
    let take = "flock --nonblock --conflict-exit-code 42 /data/a/lock true";
    let is_taken = || kubectl::exec(ns, "two", &format!("{take}; test $? = 42"));
    is_taken().context("the lock is taken")?;
    meanwhile()?;
    is_taken().context("the lock is still taken")?;
    kubectl::exec(ns, "one", "rm /tmp/held")?;
    succeeds("two", take).map(drop)
}

fn outlives_its_metaservers(ns: &str) -> Result<()> {
    let killed = engine::kill_processes(ns, "curve", &["metaserver", "--records"])?;
    ensure!(killed == 3, "{killed} metaservers were running");
    kubectl::exec(ns, "one", "echo still here >/data/a/file")?;
    ensure!(kubectl::exec(ns, "two", "cat /data/a/file")? == "still here\n");
    Ok(())
}

/// A file that is open in a pod stays writable while the agents are killed and restarted.
fn outlives_its_agents(ns: &str) -> Result<()> {
    let write = "mkfifo /tmp/open /tmp/killed
        (echo before; : 3>/tmp/open; : </tmp/killed; echo after) >/data/a/log 2>&1 &
        : </tmp/open";
    kubectl::exec(ns, "one", write)?;
    let killed = engine::kill_processes(RELEASE_NAMESPACE, "curve", &["agent"])?;
    ensure!(killed >= 2, "{killed} agents were running");
    kubectl::exec(ns, "one", ": >/tmp/killed")?;
    wait::until("both lines", || {
        match kubectl::exec(ns, "two", "cat /data/a/log").map_err(|error| error.to_string())? {
            found if found == "before\nafter\n" => Ok(()),
            found => Err(found),
        }
    })
}

/// Checks consistency between pods on two nodes. Only one metaserver is killed, because Kubernetes
/// is slow to restart another one after it.
fn keeps_its_promises(ns: &str, pods: [&str; 2], victim: u32) -> Result<()> {
    kubectl::wait_ready(ns, "files-metaserver")?;
    let [here, there] = pods.map(|pod| {
        workload::wait_running(ns, pod)?;
        engine::volume_of(ns, pod)
    });
    sharing::check(&here?, &there?, |number| {
        if number == victim {
            let killed = engine::kill_in_pod("curve", &format!("files-metaserver-{number}"))?;
            ensure!(killed > 0, "metaserver {number} was not running");
        }
        Ok(())
    })
}

fn has_a_tenant_until_it_is_deleted(ns: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveTenant
metadata: {{name: team, namespace: {ns}}}
spec: {{cluster: files, namespaces: [{ns}-team], quota: {{bytes: 100Mi}}}}
"
    ))?;
    kubectl::wait_field(ns, "curvetenant/team", "{.status.phase}", "Ready")?;
    ensure!(!kubectl::field(ns, "secret/curve-tenant-team", r"{.data.tls\.crt}")?.is_empty());
    let list = || kubectl::exec(ns, "files-mds-0", "curve tenant list");
    let tenants = list()?;
    ensure!(tenants.contains("team") && tenants.contains("100 MiB"), "{tenants}");
    delete(ns, "curvetenant", &["team"])?;
    let tenants = list()?;
    ensure!(!tenants.contains("team"), "{tenants}");
    Ok(())
}

/// Kubelet polls volume stats rarely, so this runs long after `is_limited` has filled the volume.
fn is_measured(ns: &str) -> Result<()> {
    wait::until("kubelet to know the volume's use", || {
        let bytes = workload::volume_stats(ns, "one").map_err(|error| error.to_string())?;
        let nearest_mib = bytes.map(|bytes| (bytes + (1 << 19)) >> 20);
        if nearest_mib == [64, 48, 16] { Ok(()) } else { Err(format!("{bytes:?}")) }
    })
}
