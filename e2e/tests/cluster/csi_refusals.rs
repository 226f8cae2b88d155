//! Provisioning failures are explained in the claim's events.

use anyhow::Result;
use curve_e2e::{engine, kubectl, kubectl::Namespace, workload};

use crate::csi_volumes::StorageClass;

/// The claim's name, its class's parameters, its size, and words of the refusal.
const CASES: [(&str, &str, &str, &[&str]); 4] = [
    (
        "parameter",
        "cluster: curve/demo, replcas: '3'",
        "256Mi",
        &["unknown parameter replcas", "valid parameters: cluster", "pool"],
    ),
    (
        "cluster",
        "cluster: curve/dmeo",
        "256Mi",
        &["cluster curve/dmeo does not exist", "known clusters", "demo"],
    ),
    ("pool", "cluster: curve/demo, pool: fast", "256Mi", &["\"fast\"", "default"]),
    ("size", "cluster: curve/demo", "40Ti", &["default", "40 TiB"]),
];

#[test]
fn a_refused_claim_is_told_what_would_be_accepted() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("csi-refusals")?;
    let ns = &namespace.0;
    let mut classes = Vec::new();
    for (name, parameters, size, _) in CASES {
        let class = StorageClass::create(&format!("refused-{name}"), parameters)?;
        workload::claim_of(&class.0, ns, name, "Filesystem", size)?;
        classes.push(class);
    }
    CASES.iter().try_for_each(|(name, .., words)| kubectl::wait_event(ns, name, words))
}
