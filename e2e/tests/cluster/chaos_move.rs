//! The pods of a lost node move without a taint and keep their data, and the old attachment is
//! fenced. A node whose IO is healthy keeps its pods.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use curve_e2e::length::is_long;
use curve_e2e::playground::Frozen;
use curve_e2e::{engine, kubectl, kubectl::Namespace, verifier, workload};
use nix::unistd::Pid;
use xtask::cluster::{Cluster, process};

/// Reconnects the node on drop, so that later tests find a healthy cluster even after a failure.
pub struct Isolated<'a>(&'a Cluster, u8);

impl<'a> Isolated<'a> {
    /// Disconnects a node, and waits until it is NotReady.
    pub fn new(cluster: &'a Cluster, index: u8) -> Result<Self> {
        cluster.connect_node(index, false)?;
        let isolated = Self(cluster, index);
        let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
        kubectl::wait_field("default", &format!("node/node{index}"), ready, "Unknown")?;
        Ok(isolated)
    }
}

impl Drop for Isolated<'_> {
    fn drop(&mut self) {
        let _ = self.0.connect_node(self.1, true);
    }
}

/// Stops a process of the local cluster until the result is dropped.
fn freeze(cluster: &Cluster, name: &str) -> Result<Frozen> {
    let process = process::recorded(&cluster.paths, name).context("no such process")?;
    Frozen::new(Pid::from_raw(process.pid))
}

/// The loop devices of a claim's volume on all nodes, which share one kernel.
fn loop_devices(namespace: &str, claim: &str) -> Result<Vec<String>> {
    let volume = kubectl::field(namespace, &format!("pvc/{claim}"), "{.spec.volumeName}")?;
    let handle = kubectl::run(&["get", "pv", &volume, "-o", "jsonpath={.spec.csi.volumeHandle}"])?;
    // The agent's file is named by the volume's id, the last part of the handle.
    let id = handle.rsplit('/').next().context("a volume handle")?;
    let mut devices = xtask::scratch::loop_devices()?;
    devices.retain(|(_, file)| file.to_string_lossy().ends_with(id));
    Ok(devices.iter().map(|(device, _)| device.display().to_string()).collect())
}

/// Starts a Job on node3 that tolerates no failure, except for disruptions. Returns its pod.
fn start_job(ns: &str) -> Result<String> {
    workload::claim(ns, "job", "Filesystem", "32Mi")?;
    kubectl::apply(&format!(
        "apiVersion: batch/v1
kind: Job
metadata: {{name: job, namespace: {ns}}}
spec:
  backoffLimit: 0
  podFailurePolicy: {{rules: [{{action: Ignore, onPodConditions: [{{type: DisruptionTarget}}]}}]}}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference: {{matchFields: [{{key: metadata.name, operator: In, values: [node3]}}]}}
      containers:
      - name: work
        image: localhost/curve-test:dev
        command: [sleep, infinity]
        volumeMounts: [{{name: data, mountPath: /data}}]
      volumes: [{{name: data, persistentVolumeClaim: {{claimName: job}}}}]
"
    ))?;
    let pods = ["-n", ns, "get", "pods", "-l", "job-name=job", "-o", "wide"];
    kubectl::wait_words(&pods, &["Running", "node3"])?;
    Ok(kubectl::pods(ns, &["-l", "job-name=job"])?.pop().context("the Job's pod")?.name)
}

#[test]
fn a_moved_pod_finds_its_data_and_the_old_attachment_is_refused() -> Result<()> {
    engine::wait_settled()?;
    let namespace = Namespace::create("chaos-move")?;
    let ns = &namespace.0;
    workload::claim(ns, "data", "Block", "32Mi")?;
    workload::pod(ns, "old", "data", "Block", Some("node3"))?;
    let job = start_job(ns)?;
    workload::wait_running(ns, "old")?;
    let devices = loop_devices(ns, "data")?;
    let [device] = devices.as_slice() else { bail!("loop devices of the claim: {devices:?}") };
    let write = |pod: &str, fill: &str| {
        let script = format!(
            "head -c 4194304 /dev/zero | tr '\\0' {fill} | dd of=/dev/data oflag=direct bs=1M \
             conv=fsync 2>&1 && dd if=/dev/data bs=1M count=4 iflag=direct 2>/dev/null | md5sum"
        );
        kubectl::exec(ns, pod, &script)
    };
    let old_sum = write("old", "a")?;

    // Blocks during the partition, and would go through when it ends.
    kubectl::exec(
        ns,
        "old",
        "(while dd if=/dev/urandom of=/dev/data bs=4k seek=1024 count=1 oflag=direct; do sleep 0.2; done) >/dev/null 2>&1 &",
    )?;
    let cluster = Cluster::open()?;
    let _isolated = Isolated::new(&cluster, 3)?;
    let unready = Instant::now();
    let moved =
        ["-n", ns, "get", "pods", "-l", "job-name=job", "--field-selector=spec.nodeName!=node3"];
    kubectl::wait_words(&moved, &["job-"])?;
    // Nothing would recreate this pod, so it stays until it is deleted.
    ensure!(kubectl::field(ns, "pod/old", "{.metadata.deletionTimestamp}")?.is_empty());
    kubectl::run(&["-n", ns, "delete", "pod", "old", "--wait=false"])?;
    workload::pod(ns, "new", "data", "Block", Some("node2"))?;
    workload::wait_running(ns, "new")?;
    let took = unready.elapsed();
    println!("the pod ran {took:.0?} after NotReady");
    ensure!(!is_long() || took < Duration::from_secs(45), "the move took {took:?}");
    kubectl::wait_words(&moved, &["Running"])?;
    // Kubernetes alone would take five minutes to evict a pod, and six more to detach its volume.
    for pod in ["old", &job] {
        kubectl::wait_event(ns, pod, &["node node3 is lost"])?;
    }
    let others = kubectl::pods(engine::NAMESPACE, &["--field-selector", "spec.nodeName=node3"])?;
    ensure!(!others.is_empty() && others.iter().all(|pod| !pod.ending), "{others:?}");
    let read = "dd if=/dev/data bs=1M count=4 iflag=direct 2>/dev/null | md5sum";
    let moved = kubectl::exec(ns, "new", read)?;
    ensure!(
        old_sum.lines().last() == moved.lines().last(),
        "data changed while moving: {old_sum} became {moved}"
    );
    write("new", "b")?;
    let new_sum = workload::sum_of(ns, "new", "/dev/data", 5)?;

    // After the node rejoins, a write to its stale device must fail and change nothing. Its
    // kubelet would remove the device.
    let _kubelet = freeze(&cluster, "node3-kubelet")?;
    cluster.connect_node(3, true)?;
    let devices = loop_devices(ns, "data")?;
    ensure!(devices.len() == 2 && devices.contains(device), "{device} is not in {devices:?}");
    let revived = Command::new("dd")
        .args(["if=/dev/zero", &format!("of={device}"), "bs=4096", "count=1", "oflag=direct"])
        .output()
        .context("dd")?;
    let said = String::from_utf8_lossy(&revived.stderr);
    ensure!(!revived.status.success(), "a fenced attachment accepted a write");
    ensure!(said.contains("Input/output error"), "a fenced write ended with {said}");
    let kept = workload::sum_of(ns, "new", "/dev/data", 5)?;
    ensure!(new_sum == kept, "a fenced write changed the volume");
    Ok(())
}

#[test]
#[ignore = "long: it waits for nothing to happen"]
fn neither_a_dead_kubelet_nor_a_control_plane_outage_evicts_a_pod() -> Result<()> {
    engine::wait_settled()?;
    let (cluster, namespace) = (Cluster::open()?, Namespace::create("chaos-stay")?);
    let ns = &namespace.0;
    workload::start(ns, "user", "Filesystem", "64Mi")?;
    let node = engine::node_of(ns, "user")?;
    let wait_ready = |wanted| {
        let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
        kubectl::wait_field(ns, &format!("node/{node}"), ready, wanted)
    };
    verifier::start(ns, "user")?;
    let kubelet = freeze(&cluster, &format!("{node}-kubelet"))?;
    wait_ready("Unknown")?;
    std::thread::sleep(Duration::from_secs(45));
    let api_server = freeze(&cluster, "kube-apiserver")?;
    std::thread::sleep(Duration::from_secs(45));
    drop(api_server);
    // Long enough for an operator to lead again, while the node is still unready.
    std::thread::sleep(Duration::from_secs(30));
    drop(kubelet);
    wait_ready("True")?;
    engine::wait_settled()?;
    ensure!(kubectl::field(ns, "pod/user", "{.metadata.deletionTimestamp}")?.is_empty());
    verifier::stop(ns, "user").map(drop)
}
