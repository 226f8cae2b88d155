//! The list of nodes and the default of encryption, both of feature level 3.

use curve_api::proto::{EncryptionMode, EncryptionStatus, FeatureStatus};

use super::*;

fn at_level(level: u32, mode: EncryptionMode) -> ClusterStatus {
    let features = Some(FeatureStatus { level, supported: 3, ..Default::default() });
    let encryption = Some(EncryptionStatus { mode: mode.into(), ..Default::default() });
    ClusterStatus { features, encryption, ..engine() }
}

#[tokio::test]
async fn the_mds_learns_of_deleted_and_replaced_nodes_even_if_the_spec_is_invalid() {
    let harness = Harness::running().await;
    harness.serve(at_level(3, EncryptionMode::Required));
    harness.reconcile().await;
    let secret = harness.server.paths("/secrets/curve-curve-demo-node-node2").remove(0);
    let certificate = || harness.server.get(&secret).expect("there")["data"]["tls.crt"].clone();
    let valid_from = |node| harness.service.nodes.lock().valid_from(node);
    harness.edit("/api/v1/nodes/node2", |node| node["metadata"]["uid"] = json!("first"));
    // As version 0.3.0 wrote it.
    harness.edit(&secret, |secret| {
        let data = secret["data"].as_object_mut().expect("data");
        data.retain(|key, _| key != "node-uid" && key != "valid-from");
    });
    harness.reconcile().await;
    let first = certificate();
    assert_eq!(valid_from("node2"), Some(0));

    harness.edit(CLUSTER, |cluster| cluster["spec"]["mds"] = json!({"replicas": 2}));
    harness.edit("/api/v1/nodes/node2", |node| node["metadata"]["uid"] = json!("another"));
    harness.server.remove("/api/v1/nodes/node3");
    harness.reconcile().await;
    let second = certificate();
    assert_ne!(second, first);
    assert!(valid_from("node2") > Some(0) && valid_from("node1").is_some());
    assert_eq!(valid_from("node3"), None);
    harness.reconcile().await;
    assert_eq!(certificate(), second);
}

#[tokio::test]
async fn only_a_spec_that_says_disabled_declines_the_default_of_encryption() {
    let harness = Harness::running().await;
    harness.serve(at_level(2, EncryptionMode::Disabled));
    for (security, is_declined) in
        [(json!({}), false), (json!({"dataEncryption": "Disabled"}), true)]
    {
        harness.edit(CLUSTER, |cluster| cluster["spec"]["security"] = security.clone());
        harness.reconcile().await;
        assert_eq!(*harness.service.is_declined.lock(), is_declined);
    }
    harness.edit(CLUSTER, |cluster| cluster["spec"]["security"] = json!({}));
    harness.serve(at_level(3, EncryptionMode::Enabling));
    harness.reconcile().await;
    harness.reconcile().await;
    assert_eq!(harness.condition("Progressing").0, "EncryptionPending");
}
