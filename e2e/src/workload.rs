//! PersistentVolumeClaims and workload pods for tests.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::length::short_or_long;
use crate::{engine, kubectl, wait};

/// Image with fio and file-system tools, loaded into every node by `cargo xtask`.
const IMAGE: &str = "localhost/curve-test:dev";

/// A claim of the example's storage class.
pub fn claim(namespace: &str, name: &str, mode: &str, size: &str) -> Result<()> {
    claim_of("curve-block", namespace, name, mode, size)
}

/// A claim of the storage class `class`.
pub fn claim_of(class: &str, namespace: &str, name: &str, mode: &str, size: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: {mode}
  storageClassName: {class}
  resources: {{requests: {{storage: {size}}}}}
"
    ))?;
    Ok(())
}

/// A pod that sleeps with the claim at /data (Filesystem) or /dev/data (Block), on `node` if given.
pub fn pod(namespace: &str, name: &str, claim: &str, mode: &str, node: Option<&str>) -> Result<()> {
    let place = node.map_or_else(String::new, |node| {
        format!("  nodeSelector: {{kubernetes.io/hostname: {node}}}\n")
    });
    pod_with(namespace, name, claim, mode, &place)
}

/// Creates a pod that mounts the claim at /data and runs as `user` with `group` as `fsGroup`.
pub fn pod_of_user(namespace: &str, name: &str, claim: &str, user: u32, group: u32) -> Result<()> {
    let context = format!("  securityContext: {{runAsUser: {user}, fsGroup: {group}}}\n");
    pod_with(namespace, name, claim, "Filesystem", &context)
}

/// Like `pod`. `more` is extra YAML for the pod's spec.
pub fn pod_with(namespace: &str, name: &str, claim: &str, mode: &str, more: &str) -> Result<()> {
    let volume = if mode == "Block" {
        "volumeDevices: [{name: data, devicePath: /dev/data}]"
    } else {
        "volumeMounts: [{name: data, mountPath: /data}]"
    };
    kubectl::apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  terminationGracePeriodSeconds: 1
  restartPolicy: Never
{more}  containers:
  - name: work
    image: {IMAGE}
    imagePullPolicy: Never
    command: [sleep, infinity]
    {volume}
  volumes:
  - {{name: data, persistentVolumeClaim: {{claimName: {claim}}}}}
"
    ))?;
    Ok(())
}

/// Waits until a pod runs; the error carries its last events.
pub fn wait_running(namespace: &str, name: &str) -> Result<()> {
    let object = format!("pod/{name}");
    kubectl::wait_field(namespace, &object, "{.status.phase}", "Running").with_context(|| {
        let field = format!("involvedObject.name={name}");
        let events = ["-n", namespace, "get", "events", "--field-selector", &field];
        format!(
            "events of the pod:
{}",
            kubectl::run(&events).unwrap_or_default()
        )
    })
}

/// Creates a claim and a pod, and waits until the pod runs.
pub fn start(namespace: &str, name: &str, mode: &str, size: &str) -> Result<()> {
    claim(namespace, name, mode, size)?;
    pod(namespace, name, name, mode, None)?;
    wait_running(namespace, name)
}

/// Deletes a pod and waits until it is gone.
pub fn delete_pod(namespace: &str, name: &str) -> Result<()> {
    kubectl::run(&["-n", namespace, "delete", "pod", name])?;
    Ok(())
}

/// Capacity, used and available bytes of a pod's volume, as the driver last reported them to
/// kubelet.
pub fn volume_stats(namespace: &str, pod: &str) -> Result<[u64; 3]> {
    let path = format!("/api/v1/nodes/{}/proxy/stats/summary", engine::node_of(namespace, pod)?);
    let summary: Value = serde_json::from_str(&kubectl::run(&["get", "--raw", &path])?)?;
    let pods = summary["pods"].as_array().into_iter().flatten();
    let stats = pods
        .filter(|found| found["podRef"]["namespace"] == namespace && found["podRef"]["name"] == pod)
        .filter_map(|found| found["volume"].as_array())
        .flatten()
        .find(|volume| volume["name"] == "data")
        .context("kubelet has not measured the volume")?;
    let bytes = |key: &str| stats[key].as_u64().with_context(|| format!("no {key} in {stats}"));
    Ok([bytes("capacityBytes")?, bytes("usedBytes")?, bytes("availableBytes")?])
}

/// MD5 of the first `mib` MiB of a file or device in the pod. Bypasses the node's page cache.
pub fn sum_of(namespace: &str, pod: &str, path: &str, mib: u32) -> Result<String> {
    let read = format!("dd if={path} bs=1M count={mib} iflag=direct 2>/dev/null | md5sum");
    kubectl::exec(namespace, pod, &read)
}

/// Writes and syncs `mib` MiB of random data to a file in the pod, and returns its [`sum_of`].
pub fn write_random(namespace: &str, pod: &str, path: &str, mib: u32) -> Result<String> {
    let write = format!("dd if=/dev/urandom of={path} bs=1M count={mib} conv=fsync 2>/dev/null");
    kubectl::exec(namespace, pod, &write)?;
    sum_of(namespace, pod, path, mib)
}

/// Starts fio with verification in the background of the pod. [`finish_fio`] collects the result.
pub fn start_fio(namespace: &str, pod: &str, target: &str, seconds: u32) -> Result<()> {
    // At full speed it takes both processors from the tests that run beside it.
    let rate = short_or_long("--rate_iops=300", "");
    let job = format!(
        "nohup fio --name=verify {target} {rate} --size=128M --rw=randwrite --bs=4k --iodepth=16 \
         --ioengine=libaio --direct=1 --verify=crc32c --verify_backlog=512 --verify_fatal=1 \
         --time_based --runtime={seconds} --output-format=normal >/tmp/fio.log 2>&1; \
         echo $? >/tmp/fio.status"
    );
    kubectl::exec(namespace, pod, &format!("rm -f /tmp/fio.status; ({job}) >/dev/null 2>&1 &"))?;
    Ok(())
}

/// Whether fio is still running.
pub fn fio_runs(namespace: &str, pod: &str) -> Result<bool> {
    let look = "test -e /tmp/fio.status && echo ended || echo runs";
    Ok(kubectl::exec(namespace, pod, look)?.trim() == "runs")
}

/// Waits for fio to exit, and fails if it reported an error.
pub fn finish_fio(namespace: &str, pod: &str) -> Result<()> {
    let status = wait::until(&format!("fio in {pod}"), || {
        kubectl::exec(namespace, pod, "cat /tmp/fio.status 2>/dev/null || tail -c 300 /tmp/fio.log")
            .map_err(|error| error.to_string())
            .and_then(|text| text.trim().parse::<i32>().map_err(|_| text))
    })?;
    if status != 0 {
        let log = kubectl::exec(namespace, pod, "tail -n 40 /tmp/fio.log")?;
        let health = engine::status().map(|status| status.to_string());
        anyhow::bail!("fio in {pod} ended with {status}:\n{log}\ncluster: {health:?}");
    }
    Ok(())
}
