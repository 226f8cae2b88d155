//! A block volume and a file volume that stay attached, and the checks on them around each step.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{verifier, workload};

/// Names of the claims, and of the pods that use them.
const PODS: [&str; 2] = ["block", "file"];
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
            verifier::start(ns, pod)?;
        }
        step()?;
        // This also waits until the volumes work again, so that fio sees the whole pause.
        for (pod, path, sum) in &self.written {
            ensure!(workload::sum_of(ns, pod, path, 5)? == *sum, "{path} of {pod} has changed");
        }
        self.verify_from_a_new_pod()?;
        let [block, file] = PODS.map(|pod| verifier::stop(ns, pod));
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
