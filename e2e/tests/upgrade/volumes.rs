//! A block volume and a file volume that stay attached, and the checks on them around each step.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{wait, workload};
use serde_json::Value;

/// Names of the claims, and of the pods that use them.
const PODS: [&str; 2] = ["block", "file"];
const STOPPED: Duration = Duration::from_secs(120);
const FIO: &str = "fio --name=verify --filename=/data/load --size=8M --rw=randwrite --bs=4k \
    --iodepth=4 --ioengine=libaio --direct=1 --rate_iops=40 --verify=crc32c --verify_backlog=64 \
    --verify_fatal=1 --time_based --runtime=3600 --output-format=json --output=/tmp/fio.json";
const SHARED_CLAIM: &str = "kind: PersistentVolumeClaim
apiVersion: v1
spec:
  accessModes: [ReadWriteMany]
  storageClassName: curve-file
  resources: {requests: {storage: 256Mi}}";

pub struct Volumes {
    namespace: Namespace,
    /// Pod, path and checksum of the files that were written before each step.
    written: Vec<(&'static str, String, String)>,
}

impl Volumes {
    pub fn start() -> Result<Self> {
        let namespace = Namespace::create("upgrade")?;
        let ns = &namespace.0;
        workload::claim(ns, "block", "Filesystem", "256Mi")?;
        kubectl::apply(&format!("{SHARED_CLAIM}\nmetadata: {{name: file, namespace: {ns}}}"))?;
        for pod in PODS {
            workload::pod(ns, pod, pod, "Filesystem", Some("node1"))?;
        }
        PODS.into_iter().try_for_each(|pod| workload::wait_running(ns, pod))?;
        Ok(Self { namespace, written: Vec::new() })
    }

    /// Runs `step` under fio, and returns the slowest IO of each volume.
    pub fn verify_during(&mut self, step: impl FnOnce() -> Result<()>) -> Result<[Duration; 2]> {
        let ns = &self.namespace.0;
        let path = format!("/data/before-{}", self.written.len());
        for pod in PODS {
            self.written.push((pod, path.clone(), workload::write_random(ns, pod, &path, 5)?));
            let job =
                format!("rm -f /tmp/fio.*; ({FIO}; touch /tmp/fio.ended) >/tmp/fio.log 2>&1 &");
            kubectl::exec(ns, pod, &job)?;
        }
        step()?;
        // This also waits until the volumes work again, so that fio sees the whole pause.
        for (pod, path, sum) in &self.written {
            ensure!(workload::sum_of(ns, pod, path, 5)? == *sum, "{path} of {pod} has changed");
        }
        self.verify_from_a_new_pod()?;
        let [block, file] = PODS.map(|pod| stop_fio(ns, pod));
        Ok([block?, file?])
    }

    /// Verifies the files from a new pod on another node, which has nothing cached.
    fn verify_from_a_new_pod(&self) -> Result<()> {
        let ns = &self.namespace.0;
        workload::pod(ns, "reader", "file", "Filesystem", Some("node2"))?;
        workload::wait_running(ns, "reader")?;
        for (_, path, sum) in self.written.iter().filter(|(pod, ..)| *pod == "file") {
            ensure!(workload::sum_of(ns, "reader", path, 5)? == *sum, "{path} differs on node2");
        }
        workload::delete_pod(ns, "reader")
    }
}

/// Fails unless fio was still running and saw no error or mismatch; returns its slowest IO.
fn stop_fio(ns: &str, pod: &str) -> Result<Duration> {
    let interrupt =
        "test ! -e /tmp/fio.ended && pkill -INT -o -x fio || { cat /tmp/fio.* >&2; false; }";
    kubectl::exec(ns, pod, interrupt).with_context(|| format!("fio in {pod} ended early"))?;
    let text = wait::until("fio to end", STOPPED, || {
        kubectl::exec(ns, pod, "cat /tmp/fio.ended /tmp/fio.json")
            .map_err(|error| error.to_string())
    })?;
    let report: Value = serde_json::from_str(&text[text.find('{').context("fio's report")?..])?;
    let job = &report["jobs"][0];
    let has_verified = job["read"]["total_ios"].as_u64() > Some(0);
    ensure!(job["error"] == 0 && has_verified, "fio in {pod}: {text}");
    let slowest = ["read", "write"].map(|kind| job[kind]["lat_ns"]["max"].as_u64());
    Ok(Duration::from_nanos(slowest.into_iter().max().flatten().context("fio's latencies")?))
}
