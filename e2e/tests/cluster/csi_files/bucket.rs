//! File systems that store their blocks in a bucket: refusals, new keys, a restore, a warm-up, and
//! destruction.

use std::path::Path;

use anyhow::{Result, ensure};
use curve_e2e::s3_proxy::with_wrong_clock;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{kubectl, wait, workload};

use super::{KEYS, by_hand, delete, keeps_its_promises, secret, wait_message};

const ADDRESS: &str = "10.77.0.254:19002";
const READ_ONLY_ADDRESS: &str = "10.77.0.254:19001";
const SECRET: &str = "archive-keys";
const NEW_KEYS: [&str; 2] = ["curve", "renewed"];
/// Additional pods that mount the S3-backed volume, and their nodes.
const READERS: [(&str, &str); 2] = [("historian", "node1"), ("librarian", "node2")];

/// Creates and uses the file system `archive`. Returns the server of its bucket, which is in `dir`.
pub fn fill(ns: &str, dir: &Path) -> Result<S3Server> {
    kubectl::apply(&secret(ns, SECRET, KEYS))?;
    let server = S3Server::start(dir, ADDRESS, KEYS)?;
    server.make_bucket("files")?;
    may_be_in_a_bucket(ns, &server.endpoint())?;
    ensure!(server.objects("files")?.len() == 1);
    drop(server);
    let server = S3Server::start(dir, ADDRESS, NEW_KEYS)?;
    kubectl::apply(&secret(ns, SECRET, NEW_KEYS))?;
    // Meanwhile the operator's next round reads the Secret.
    unusable_buckets_are_refused(ns, dir, &server.endpoint())?;
    takes_new_keys(ns)?;
    is_restored_from_its_bucket(ns, &server.endpoint())?;
    is_warmed_up(ns)?;
    // The status is current without a wait, because the warm-up has changed the spec.
    wait_message(ns, "archive", "MetadataCopied", "every 1h, keeping 99")?;
    Ok(server)
}

/// Checks consistency between pods of `archive` on two nodes.
pub fn is_consistent(ns: &str) -> Result<()> {
    for (pod, node) in READERS {
        workload::pod(ns, pod, "archive", "Filesystem", Some(node))?;
    }
    keeps_its_promises(ns, READERS.map(|(pod, _)| pod), 0)
}

pub fn destroy(ns: &str, server: &S3Server) -> Result<()> {
    is_destroyed_once_unused(ns)?;
    server.wait_empty("files")
}

/// Manifest of another file system, which stores its blocks in a bucket.
fn in_bucket(ns: &str, name: &str, endpoint: &str, bucket: &str, secret: &str) -> String {
    format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: {name}, namespace: {ns}}}
spec:
  cluster: files
  quota: 64Mi
  deletionPolicy: Destroy
  data: {{s3: {{bucket: {bucket}, endpoint: '{endpoint}', credentialsSecret: {secret}}}}}
"
    )
}

/// Manifests of a claim larger than its file system's quota, and of a StorageClass whose capacity
/// the scheduler checks.
fn archive(ns: &str) -> String {
    format!(
        "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}-archive}}
provisioner: file.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
parameters: {{cluster: {ns}/files, fileSystem: archive}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: archive, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}-archive
  resources: {{requests: {{storage: 1Gi}}}}
"
    )
}

fn unusable_buckets_are_refused(ns: &str, dir: &Path, endpoint: &str) -> Result<()> {
    let read_only = S3Server::start_read_only(&dir.join("read-only"), READ_ONLY_ADDRESS, NEW_KEYS)?;
    read_only.make_bucket("files")?;
    let (denying, late) = (&*read_only.endpoint(), &*with_wrong_clock(ADDRESS)?);
    kubectl::apply(&secret(ns, "wrong", ["curve", "guessed"]))?;
    let cases = [
        ("no-bucket", endpoint, "missing", SECRET, "(NoSuchBucket)"),
        ("wrong-keys", endpoint, "files", "wrong", "(SignatureDoesNotMatch)"),
        ("no-permission", denying, "files", SECRET, "(AccessDenied)"),
        ("wrong-clock", late, "files", SECRET, "(RequestTimeTooSkewed)"),
        ("no-secret", endpoint, "files", "missing", "Secret missing not found"),
    ];
    for (name, endpoint, bucket, secret, _) in cases {
        kubectl::apply(&in_bucket(ns, name, endpoint, bucket, secret))?;
    }
    for (name, .., reason) in cases {
        wait_message(ns, name, "Ready", reason)?;
    }
    delete(ns, "curvefilesystem", &cases.map(|(name, ..)| name))
}

fn may_be_in_a_bucket(ns: &str, endpoint: &str) -> Result<()> {
    kubectl::apply(&in_bucket(ns, "archive", endpoint, "files", SECRET))?;
    kubectl::wait_field(ns, "curvefilesystem/archive", "{.status.phase}", "Ready")?;
    kubectl::apply(&archive(ns))?;
    let path = format!(r#"jsonpath={{.items[?(@.storageClassName=="{ns}-archive")].capacity}}"#);
    kubectl::wait_words(&["get", "csistoragecapacities", "-A", "-o", &path], &["64Mi"])?;
    workload::pod(ns, "archivist", "archive", "Filesystem", None)?;
    workload::wait_running(ns, "archivist")?;
    // Too large to be inline.
    kubectl::exec(ns, "archivist", "yes kept | head -n 9999 >/data/file && sync /data/file")
        .map(drop)
}

/// A mounted file system picks up new S3 keys from the Secret.
fn takes_new_keys(ns: &str) -> Result<()> {
    wait::until("a write with the new keys", || {
        let write = "dd if=/dev/zero of=/data/more bs=64k count=1 conv=fsync";
        kubectl::exec(ns, "archivist", write).map(drop).map_err(|error| error.to_string())
    })
}

/// A second file system shows the last metadata copy of `archive`, and deletes none of its objects.
fn is_restored_from_its_bucket(ns: &str, endpoint: &str) -> Result<()> {
    let patch = r#"{"spec":{"metadataCopies":{"every":"1 hour","keep":99}}}"#;
    kubectl::run(&["-n", ns, "patch", "curvefilesystem/archive", "--type=merge", "-p", patch])?;
    kubectl::exec(ns, "files-mds-0", "curve fs metadata-copies archive --now")?;
    let restore = "  restore: {from: archive}\n";
    kubectl::apply(&(in_bucket(ns, "restored", endpoint, "files", SECRET) + restore))?;
    wait_message(ns, "restored", "Writable", "restored from copy 1 of archive")?;
    let volume = by_hand(ns, "restored", None, "ReadOnlyMany", "noatime");
    kubectl::apply(&volume.replace("fileSystem: shared", "fileSystem: restored"))?;
    workload::pod(ns, "restored", "restored", "Filesystem", None)?;
    workload::wait_running(ns, "restored")?;
    ensure!(kubectl::exec(ns, "restored", "cat /data/volumes/*/file")? == "kept\n".repeat(9999));
    delete(ns, "pod", &["restored"])?;
    delete(ns, "pvc", &["restored"])?;
    kubectl::run(&["delete", "pv", &format!("{ns}-restored")])?;
    delete(ns, "curvefilesystem", &["restored"])
}

/// A warm-up waits for the file system to get a cache, and then loads the claim's two files.
fn is_warmed_up(ns: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveWarmup
metadata: {{name: all, namespace: {ns}}}
spec: {{fileSystem: archive, paths: [/volumes], pin: true}}
"
    ))?;
    let status = ["-n", ns, "get", "curvewarmup/all", "-o", "jsonpath={.status}"];
    kubectl::wait_words(&status, &["archive has no cache.pool"])?;
    let patch = r#"{"spec":{"cache":{"pool":{"name":"default","size":"32Mi"}}}}"#;
    kubectl::run(&["-n", ns, "patch", "curvefilesystem/archive", "--type=merge", "-p", patch])?;
    kubectl::wait_words(&status, &["Loaded", "2 of 2 files"])?;
    delete(ns, "curvewarmup", &["all"])
}

fn is_destroyed_once_unused(ns: &str) -> Result<()> {
    kubectl::run(&["-n", ns, "delete", "curvefilesystem", "archive", "--wait=false"])?;
    let volume = kubectl::field(ns, "pvc/archive", "{.spec.volumeName}")?;
    wait_message(ns, "archive", "Ready", &format!("still use this file system ({volume})"))?;
    ensure!(kubectl::exec(ns, "archivist", "cat /data/file")? == "kept\n".repeat(9999));
    delete(ns, "pod", &["archivist", READERS[0].0, READERS[1].0])?;
    delete(ns, "pvc", &["archive"])?;
    kubectl::run(&["delete", "storageclass", &format!("{ns}-archive")])?;
    delete(ns, "curvefilesystem", &["archive"])
}

/// A deleted file system's files are retained, so its name cannot be reused with another `data`.
pub fn keeps_its_name(ns: &str, endpoint: &str) -> Result<()> {
    delete(ns, "curvefilesystem", &["shared"])?;
    kubectl::apply(&in_bucket(ns, "shared", endpoint, "files", SECRET))?;
    wait_message(ns, "shared", "Ready", "but file system shared is stored in pool default")?;
    delete(ns, "curvefilesystem", &["shared"])
}
