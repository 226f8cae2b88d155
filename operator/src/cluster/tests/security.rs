//! Who may read which credential, and what becomes of the cluster's keys.

use curve_api::proto::KeyStatus;
use k8s_openapi::ByteString;

use super::*;
use crate::kubernetes::secret::{bytes, text};

const KEPT: &str = "/api/v1/namespaces/curve-system/secrets/curve.curve.demo.keys";
const OF_MDS: &str = "/api/v1/namespaces/curve/secrets/demo-mds-tls";

fn key_in(harness: &Harness, secret: &str, name: &str) -> Value {
    harness.server.get(secret).expect(secret)["data"][name].clone()
}

#[tokio::test]
async fn each_account_may_read_its_own_connections_and_no_other_secret() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    assert_eq!(harness.server.paths("/roles/"), [] as [&str; 0], "nothing to read yet");
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/curve-system";
    let accounts = ["node1", "node2", "node3"].map(|node| format!("curve.curve.demo.node.{node}"));
    let rule = |verb: &str, resource: &str, names: &[&str]| json!({"apiGroups": [""], "resources": [resource], "resourceNames": names, "verbs": [verb]});
    let read = |secret: &str| rule("get", "secrets", &[secret]);
    let tokens = |count| {
        rule("create", "serviceaccounts/token", &accounts.each_ref().map(String::as_str)[..count])
    };
    let rules = |name: &str| {
        harness.server.get(&format!("{rbac}/roles/{name}")).expect(name)["rules"].clone()
    };
    for (name, account, rule) in [
        ("curve-curve-demo-csi", "curve-csi-controller", read("curve-curve-demo-csi")),
        ("curve-curve-demo-node", "curve-agent", tokens(3)),
        (&accounts[1], &accounts[1], read("curve-curve-demo-node-node2")),
    ] {
        assert_eq!(rules(name), json!([rule]));
        let binding = harness.server.get(&format!("{rbac}/rolebindings/{name}")).expect(name);
        assert_eq!(binding["roleRef"]["name"], *name);
        assert_eq!(binding["subjects"].as_array().map(Vec::len), Some(1));
        assert_eq!(binding["subjects"][0]["name"], *account);
    }
    assert_eq!(harness.server.paths("/roles/").len(), 5);

    harness.server.remove("/api/v1/nodes/node3");
    harness.reconcile().await;
    assert_eq!(rules("curve-curve-demo-node"), json!([tokens(2)]));
    assert_eq!(harness.server.paths(&accounts[2]), [] as [&str; 0]);
    assert_eq!(harness.server.paths("/secrets/curve-curve-demo-node-").len(), 2);
}

#[tokio::test]
async fn a_rotation_of_the_cluster_key_is_pending_until_the_mds_has_switched() {
    let harness = Harness::running().await;
    let first = key_in(&harness, OF_MDS, "cluster.key");
    harness.edit(CLUSTER, |it| it["spec"]["security"] = json!({"clusterKeyGeneration": 2}));
    for (cluster_key_count, waits, expected) in
        [(1, "", "KeyRotationPending"), (2, "a client", "KeyRotationPending"), (2, "", "UpToDate")]
    {
        let rotation_waiting_for = waits.to_owned();
        let keys = KeyStatus { cluster_key_count, rotation_waiting_for, ..KeyStatus::default() };
        harness.serve(ClusterStatus { keys: Some(keys), ..engine() });
        harness.reconcile().await;
        assert_eq!(harness.condition("Progressing").0, expected);
    }
    let both = key_in(&harness, OF_MDS, "cluster.key");
    assert_ne!(both, first);

    // As after a restore of the namespace from before the rotation.
    harness.edit(OF_MDS, |it| it["data"]["cluster.key"] = first.clone());
    harness.reconcile().await;
    assert_eq!(key_in(&harness, OF_MDS, "cluster.key"), both);
    assert_eq!(key_in(&harness, KEPT, "cluster.key"), both);
}

#[tokio::test]
async fn the_copy_keeps_every_master_key_and_a_returning_cluster_gets_them_back() {
    let harness = Harness::running().await;
    let secret = "/api/v1/namespaces/curve/secrets/mine";
    let security = json!({"masterKey": {"secretName": "mine"}});
    harness.edit(CLUSTER, |it| it["spec"]["security"] = security.clone());
    let (first, second) = ("ab".repeat(32), format!("{}=", "A".repeat(43)));
    let utf16 = format!("\u{feff}{first} # of May\r\n");
    let utf16 = ByteString(utf16.encode_utf16().flat_map(u16::to_le_bytes).collect());
    for file in [utf16, bytes("hunter2"), bytes(""), bytes(&second)] {
        harness.server.put(secret, json!({"data": {"master.key": file}}));
        harness.reconcile().await;
    }
    harness.server.remove(secret);
    harness.reconcile().await;
    let both = json!(bytes(&format!("{second}\n{first}\n")));
    assert_eq!(key_in(&harness, KEPT, "master.key"), both);
    assert_eq!(harness.server.get(secret), None);

    harness.edit(CLUSTER, |it| it["metadata"]["uid"] = json!("another"));
    harness.reconcile().await;
    assert_eq!(key_in(&harness, secret, "master.key"), both);
}

#[tokio::test]
async fn the_copy_keeps_a_ca_and_a_cluster_key_that_were_overwritten() {
    const CA: &str = "/api/v1/namespaces/curve/secrets/demo-ca";
    let (harness, other) = (Harness::running().await, Harness::running().await);
    let kept = |name: &str| {
        let secret = serde_json::from_value(harness.server.get(KEPT).expect("the copy"));
        text(&secret.expect("a Secret"), name).map(|text| text.trim().to_owned())
    };
    let names = ["tls.crt", "tls.key", "cluster.key"];
    let before = names.map(kept);
    for path in [CA, OF_MDS] {
        harness.server.put(path, other.server.get(path).expect("there"));
    }
    // An invalid spec takes another path to the copy.
    for count in [0, 3, 3] {
        harness.edit(CLUSTER, |it| it["spec"]["nodeSets"][0]["count"] = json!(count));
        harness.reconcile().await;
    }
    assert_eq!(names.map(|name| kept(&format!("replaced.{name}"))), before);
    assert_eq!(key_in(&harness, KEPT, "tls.key"), key_in(&other, CA, "tls.key"));
}
