//! A CurveCluster that one test has to itself.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{verifier, workload};
use serde_json::{Value, json};

use super::{Leftovers, OBJECT, wait_ready};

/// The cluster `small` in a new namespace, with a block StorageClass of the namespace's name.
/// Destroyed on drop.
pub struct OwnCluster {
    pub ns: String,
    // The fields are dropped in order, after `drop` has deleted the cluster.
    _namespace: Namespace,
}

impl OwnCluster {
    pub const OBJECT: &str = OBJECT;
    pub const PROGRESSING: &str = "{.status.conditions[?(@.type==\"Progressing\")].message}";

    pub fn prepare(prefix: &str) -> Result<Self> {
        let namespace = Namespace::create(prefix)?;
        let ns = namespace.0.clone();
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": ns},
            "provisioner": "block.csi.curve.io", "parameters": {"cluster": format!("{ns}/small")},
        });
        kubectl::apply(&class.to_string())?;
        Ok(Self { ns, _namespace: namespace })
    }

    /// The smallest storage that a server can have.
    pub fn directory() -> Value {
        json!({"hostPath": "/var/lib/curve-e2e-own", "size": "512Mi"})
    }

    pub fn apply(&self, spec: &Value) -> Result<()> {
        let cluster = json!({
            "apiVersion": "curve.io/v1alpha1", "kind": "CurveCluster",
            "metadata": {"name": "small", "namespace": self.ns}, "spec": spec,
        });
        kubectl::apply(&cluster.to_string()).map(drop)
    }

    /// Allows for a rolling update.
    pub fn wait_ready(&self) -> Result<()> {
        wait_ready(&self.ns)
    }

    /// Applies `spec` while the pod `user` verifies its IO, runs `meanwhile`, and waits for the end.
    /// Returns the slowest IO.
    pub fn change(
        &self,
        what: &str,
        spec: &Value,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<Duration> {
        let began = Instant::now();
        verifier::start(&self.ns, "user")?;
        self.apply(spec)?;
        meanwhile()?;
        wait_ready(&self.ns)?;
        let pause = verifier::stop(&self.ns, "user")?;
        println!("{what}: {:.0?}, slowest IO {pause:.1?}", began.elapsed());
        Ok(pause)
    }

    pub fn wait_operation(&self, words: &[&str]) -> Result<()> {
        let operations = ["-n", &self.ns, "get", OBJECT, "-o", "jsonpath={.status.operations}"];
        kubectl::wait_words(&operations, words)
    }

    /// `curve status -o json`.
    pub fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&kubectl::exec(&self.ns, "small-mds-0", "curve status -o json")?)?)
    }

    /// Starts the pod `user` on a new claim in `ns`, writes a file, and returns its checksum.
    pub fn start_user(&self, ns: &str, node: Option<&str>) -> Result<String> {
        workload::claim_of(&self.ns, ns, "data", "Filesystem", "64Mi")?;
        workload::pod(ns, "user", "data", "Filesystem", node)?;
        workload::wait_running(ns, "user")?;
        workload::write_random(ns, "user", "/data/x", 8)
    }

    pub fn verify(ns: &str, sum: &str) -> Result<()> {
        ensure!(workload::sum_of(ns, "user", "/data/x", 8)? == sum, "the volume's data changed");
        Ok(())
    }

    /// Deletes the user in `ns` with its volume, then the cluster with its data.
    pub fn destroy(&self, ns: &str) -> Result<()> {
        workload::delete_pod(ns, "user")?;
        kubectl::run(&["-n", ns, "delete", "pvc", "data"])?;
        let patch = r#"{"spec":{"deletionPolicy":"Destroy","destroyConfirmation":"small"}}"#;
        kubectl::run(&["-n", &self.ns, "patch", OBJECT, "--type=merge", "-p", patch])?;
        kubectl::run(&["-n", &self.ns, "delete", OBJECT]).map(drop)
    }
}

impl Drop for OwnCluster {
    fn drop(&mut self) {
        drop(Leftovers(&self.ns));
    }
}
