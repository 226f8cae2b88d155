//! Provisioning failures are explained in the claim's events.

use anyhow::Result;
use curve_e2e::{engine, kubectl, kubectl::Namespace};

/// A claim with its own storage class. Both are deleted on drop.
struct Refused {
    namespace: Namespace,
    class: String,
}

impl Refused {
    fn create(prefix: &str, parameters: &str, size: &str) -> Result<Self> {
        let class = format!("{prefix}-{}", std::process::id());
        let namespace = Namespace::create(prefix)?;
        let ns = &namespace.0;
        kubectl::apply(&format!(
            "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {class}}}
provisioner: block.csi.curve.io
parameters: {{{parameters}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data, namespace: {ns}}}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: {class}
  resources: {{requests: {{storage: {size}}}}}
"
        ))?;
        Ok(Self { namespace, class })
    }

    /// Waits for an event of the claim that contains all of `words`.
    fn wait_event(&self, words: &[&str]) -> Result<()> {
        kubectl::wait_event(&self.namespace.0, "data", words)
    }
}

impl Drop for Refused {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "storageclass", &self.class, "--ignore-not-found"]);
    }
}

fn cluster() -> String {
    format!("{}/{}", engine::NAMESPACE, engine::CLUSTER)
}

#[test]
fn an_unknown_parameter_is_refused_with_the_list_of_known_ones() -> Result<()> {
    engine::wait_healthy()?;
    let parameters = format!("cluster: {}, replcas: \"3\"", cluster());
    let refused = Refused::create("csi-parameter", &parameters, "256Mi")?;
    refused.wait_event(&["unknown parameter replcas", "valid parameters: cluster", "pool"])
}

#[test]
fn a_wrong_cluster_is_refused_with_the_list_of_known_ones() -> Result<()> {
    engine::wait_healthy()?;
    let refused = Refused::create("csi-cluster", "cluster: curve/dmeo", "256Mi")?;
    refused.wait_event(&["cluster curve/dmeo does not exist", "known clusters", engine::CLUSTER])
}

#[test]
fn a_wrong_pool_is_refused_with_the_list_of_known_ones() -> Result<()> {
    engine::wait_healthy()?;
    let parameters = format!("cluster: {}, pool: fast", cluster());
    let refused = Refused::create("csi-pool", &parameters, "256Mi")?;
    refused.wait_event(&["\"fast\"", "default"])
}

#[test]
fn a_full_pool_is_refused_with_its_sizes() -> Result<()> {
    engine::wait_healthy()?;
    let parameters = format!("cluster: {}", cluster());
    let refused = Refused::create("csi-full", &parameters, "40Ti")?;
    refused.wait_event(&["default", "40 TiB"])
}
