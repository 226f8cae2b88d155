//! Data that outlives its Kubernetes objects, and mistakes that must cost none.

use super::*;
use crate::cluster::directories::discovery;
use crate::kubernetes::secret::text;

const NAMESPACE: &str = "/api/v1/namespaces/curve";

impl Harness {
    fn leave_data(&self, node: &str, pods: &[&str]) {
        self.disks
            .lock()
            .entry(node.into())
            .or_default()
            .extend(pods.iter().map(|pod| format!("demo-{pod}")));
    }

    /// The nodes of a set's three servers, with `-` for one that is not placed.
    fn places(&self, set: &str) -> String {
        let node = |ordinal| {
            let volume = self
                .server
                .get(&format!("/api/v1/persistentvolumes/curve.curve.demo-{set}-{ordinal}"));
            let node =
                &volume.unwrap_or_default()["metadata"]["annotations"][names::ANNOTATION_NODE];
            node.as_str().unwrap_or("-").to_owned()
        };
        [0, 1, 2].map(node).join(" ")
    }

    fn expire_scans(&self) {
        self.server.paths("/curve-survey-").iter().for_each(|path| self.server.remove(path));
    }

    fn has_condition(&self, kind: &str) -> bool {
        self.status()["conditions"]
            .as_array()
            .is_some_and(|all| all.iter().any(|it| it["type"] == kind))
    }
}

#[tokio::test]
async fn servers_are_placed_where_their_data_is_even_on_a_cordoned_node() {
    let harness = Harness::new(4);
    harness.leave_data("node1", &["mds-2", "default-1"]);
    harness.leave_data("node3", &["mds-0", "default-2"]);
    harness.leave_data("node4", &["mds-1", "default-0"]);
    harness.edit("/api/v1/nodes/node4", |node| node["spec"] = json!({"unschedulable": true}));
    harness.reconcile().await;
    assert_eq!(harness.places("mds"), "node3 node4 node1");
    assert_eq!(harness.places("default"), "node4 node1 node3");
    harness.reconcile().await;
    assert!(!harness.has_condition(discovery::CONDITION));
}

#[tokio::test]
async fn no_server_starts_blank_beside_earlier_data_until_it_is_named() {
    let harness = Harness::new(3);
    harness.leave_data("node2", &["mds-0", "default-0", "default-1"]);
    harness.leave_data("node3", &["mds-1", "default-1"]);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    harness.expire_scans();
    harness.reconcile().await;
    assert_eq!([harness.places("mds"), harness.places("default")], ["node2 node3 -", "node2 - -"]);
    let (reason, message) = harness.condition("Ready");
    assert_eq!(reason, "DataMissing");
    assert!(message.contains("none of demo-mds-2, demo-default-2"), "{message}");
    assert!(message.contains("demo-default-1 exists on node2 (written 1970"), "{message}");

    harness.disks.lock().get_mut("node2").expect("a node").pop();
    harness.leave_data("node1", &["mds-2"]);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["replaceDisks"] = json!(["demo-default-2"]));
    harness.expire_scans();
    harness.reconcile().await;
    assert_eq!([harness.places("mds"), harness.places("default")], ["node2 node3 node1"; 2]);
    assert_eq!(harness.status()["replacedClaims"], json!({"demo-default-2": ""}));
}

#[tokio::test]
async fn a_node_that_cannot_be_searched_blocks_a_new_cluster_until_it_is_cordoned() {
    let harness = Harness::new(4);
    harness.reconcile_once().await.expect("reconciles");
    assert_eq!(harness.condition("Ready").0, "SearchingForData");
    for path in harness.server.paths("/jobs/curve-survey-") {
        harness.edit(&path, |job| {
            if job["spec"]["template"]["spec"]["nodeName"] == "node1" {
                job["status"] = json!({"conditions": [{"type": "Failed", "status": "True"}]});
            }
        });
    }
    harness.run_scans();
    harness.reconcile().await;
    assert_eq!(
        (harness.condition("Ready").0, &*harness.places("mds")),
        (json!("SearchFailed"), "- - -")
    );
    harness.edit("/api/v1/nodes/node1", |node| node["spec"] = json!({"unschedulable": true}));
    harness.reconcile().await;
    assert_eq!(harness.places("mds"), "node2 node3 node4");
}

#[tokio::test]
async fn nodes_that_are_still_starting_are_not_taken_for_empty() {
    let harness = Harness::new(4);
    harness.leave_data("node4", &["mds-0", "default-0"]);
    let set_ready = |status: &str| {
        harness.edit("/api/v1/nodes/node4", |node| {
            let taint = json!({"key": "node.cilium.io/agent-not-ready", "effect": "NoSchedule"});
            node["spec"] = json!({"taints": [taint]});
            node["status"]["conditions"][0]["status"] = json!(status);
        });
    };
    set_ready("False");
    harness.reconcile().await;
    assert!(harness.condition("Ready").1.contains("cannot search node4"));
    assert_eq!(harness.places("mds"), "- - -");
    set_ready("True");
    harness.edit(CLUSTER, |it| it["spec"]["nodeSets"][0]["device"]["size"] = json!("8Ti"));
    harness.reconcile().await;
    assert!(harness.condition("Ready").1.contains("has the size 10Gi: set that instead of 8Ti"));
    assert_eq!([harness.places("mds"), harness.places("default")], ["node4 - -", "- - -"]);

    // A CurveCluster that is deleted and applied again does not forget the finding.
    harness.server.put(CLUSTER, short_form());
    harness.disks.lock().clear();
    harness.expire_scans();
    harness.reconcile().await;
    assert_eq!(
        (harness.condition("Ready").0, &*harness.places("mds")),
        (json!("DataMissing"), "node4 - -")
    );
}

#[tokio::test]
async fn a_size_that_no_node_can_hold_changes_nothing() {
    let mut world = world::World::start(3, json!({}), 1).await;
    let set = "/apis/apps/v1/namespaces/curve/statefulsets/demo-default";
    let before = world.harness.server.get(set);
    world.edit(|spec| spec["nodeSets"][0]["device"]["size"] = json!("8Ti"));
    world.stays_at("size 8Ti needs 8Ti more in /var/lib/curve on node1, which has 1Ti free").await;
    assert_eq!((world.harness.server.get(set), &world.erased), (before, &Vec::new()));
    world.edit(|spec| spec["nodeSets"][0]["device"]["size"] = json!("10Gi"));
    world.settle().await;
    assert!(world.erased.is_empty() && !world.was_degraded);
}

#[tokio::test]
async fn a_size_can_be_lowered_until_a_server_has_run_with_it() {
    let harness = Harness::new(3);
    for size in ["8Ti", "8Gi"] {
        harness.edit(CLUSTER, |it| it["spec"]["nodeSets"][0]["device"]["size"] = json!(size));
        harness.reconcile().await;
    }
    let set = harness.server.get("/apis/apps/v1/namespaces/curve/statefulsets/demo-default");
    assert!(set.expect("there").to_string().contains(&format!("\"{}\"", 8_u64 << 30)));
    assert_eq!(harness.status()["operations"], Value::Null);
}

#[tokio::test]
async fn an_invalid_spec_stalls_the_cluster_but_not_its_certificates() {
    let harness = Harness::running().await;
    assert_eq!(harness.condition("Ready").0, "Ready");
    harness.edit(CLUSTER, |cluster| cluster["spec"]["nodeSets"][0]["count"] = json!(0));
    let secrets = [
        format!("{NAMESPACE}/secrets/demo-mds-tls"),
        "/api/v1/namespaces/curve-system/secrets/curve-curve-demo-node-node2".into(),
    ];
    // Like one that is due, a certificate that cannot be read is issued again.
    secrets.iter().for_each(|path| harness.edit(path, |it| it["data"]["tls.crt"] = json!("YQ==")));
    harness.reconcile().await;
    for (path, other) in secrets.iter().zip(["cluster.key", "client.toml"]) {
        let data = &harness.server.get(path).expect("there")["data"];
        assert!(data["tls.crt"] != "YQ==" && data[other].is_string(), "{path}");
    }
    assert_eq!([harness.condition("Ready").0, harness.condition("Stalled").0], ["InvalidSpec"; 2]);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["nodeSets"][0]["count"] = json!(3));
    harness.reconcile().await;
    assert!(!harness.has_condition("Stalled"));
}

#[tokio::test]
async fn a_node_that_joins_while_the_spec_is_invalid_can_connect() {
    let harness = Harness::running().await;
    harness.edit(CLUSTER, |cluster| cluster["spec"]["nodeSets"][0]["count"] = json!(0));
    harness.server.put("/api/v1/nodes/late", json!(crate::testing::fixtures::node("late", "")));
    harness.reconcile().await;
    let data = |node: &str| {
        let path = format!("/api/v1/namespaces/curve-system/secrets/curve-curve-demo-node-{node}");
        harness.server.get(&path).expect(node)["data"].clone()
    };
    let (mut late, early) = (data("late"), data("node1"));
    for key in ["tls.crt", "tls.key"] {
        assert_ne!(std::mem::replace(&mut late[key], early[key].clone()), early[key]);
    }
    // The two may have been issued in different seconds.
    late["valid-from"] = early["valid-from"].clone();
    assert_eq!(late, early);
    let role = harness.server.paths("/roles/curve-curve-demo-node").remove(0);
    let names = &harness.server.get(&role).expect("there")["rules"][0]["resourceNames"];
    let nodes = ["late", "node1", "node2", "node3"];
    assert_eq!(*names, json!(nodes.map(|node| format!("curve.curve.demo.node.{node}"))));
    assert_eq!(
        harness.server.paths("/curve.curve.demo.node.late").len(),
        3,
        "account, Role and binding"
    );
    harness.server.take_writes();
    harness.reconcile().await;
    assert_eq!(harness.server.take_writes(), [] as [&str; 0]);
}

#[tokio::test]
async fn the_address_services_need_no_dns_and_keep_the_servers_from_the_garbage_collector() {
    let harness = Harness::running().await;
    let service = format!("{NAMESPACE}/services/demo-mds-0-ip");
    harness.edit(&service, |service| {
        assert_eq!(service["metadata"]["ownerReferences"], Value::Null);
        service["metadata"]["uid"] = json!("anchor");
        service["spec"]["clusterIP"] = json!("fd00::7");
    });
    harness.reconcile().await;
    let set = harness.server.get("/apis/apps/v1/namespaces/curve/statefulsets/demo-default");
    let set = set.expect("there");
    assert_eq!(set["metadata"]["ownerReferences"][1]["uid"], "anchor");
    assert!(set.to_string().contains("[fd00::7]:7100,demo-mds-0."));
    let secret = harness.server.get("/api/v1/namespaces/curve-system/secrets/curve-curve-demo-csi");
    let secret = serde_json::from_value(secret.expect("there")).expect("a Secret");
    assert!(text(&secret, "client.toml").expect("text").contains("[fd00::7]:7100"));
    harness.edit(CLUSTER, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    harness.reconcile().await;
    assert_eq!(harness.server.get(&service), None);
}
