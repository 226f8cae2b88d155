//! Reconciliations that read from watches: their traffic, and their safety if a watch is stale.
//! Time is paused, so a sleep ends only when the watches have nothing left to do.

use curve_api::proto::FeatureStatus;
use futures::{FutureExt, StreamExt};

use super::world::World;
use super::*;
use crate::testing::fixtures::node;
use crate::testing::scenario::Traffic;

impl Harness {
    pub(super) async fn start_watches(&self) {
        let context = self.context.clone();
        tokio::spawn(async move { context.watches.follow().await });
        self.deliver_changes().await;
    }

    pub(super) async fn deliver_changes(&self) {
        self.server.hold_watches(false);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// A cluster whose MDS has the list of nodes.
    async fn watched() -> Self {
        let harness = Self::running().await;
        let features = Some(FeatureStatus { level: 3, supported: 3, ..Default::default() });
        harness.serve(ClusterStatus { features, ..engine() });
        harness.reconcile().await;
        harness.start_watches().await;
        harness
    }

    /// The list of images makes it as large as a real Node.
    fn add_node(&self, name: &str) {
        let mut node = json!(node(name, ""));
        node["metadata"]["uid"] = json!(name);
        node["status"]["images"] = json!([{"names": ["i".repeat(8000)]}]);
        self.server.put(&format!("/api/v1/nodes/{name}"), node);
    }

    /// The traffic of one round, and of the events before and after it.
    async fn measure_round(&self) -> Traffic {
        self.deliver_changes().await;
        self.reconcile().await;
        self.deliver_changes().await;
        self.server.take_traffic()
    }
}

#[tokio::test(start_paused = true)]
async fn a_round_costs_the_same_with_1000_nodes_as_with_3() {
    let harness = Harness::watched().await;
    harness.measure_round().await;
    let few = harness.measure_round().await;
    (4..=1000).for_each(|n| harness.add_node(&format!("node{n}")));
    let first = harness.measure_round().await;
    assert_eq!(harness.service.nodes.lock().nodes.len(), 1000);
    let many = harness.measure_round().await;
    harness.add_node("node1001");
    let join = harness.measure_round().await;
    harness.server.remove("/api/v1/nodes/node1001");
    let leave = harness.measure_round().await;
    println!("3 nodes: {few:?}\n997 join: {first:?}\n1,000 nodes: {many:?}");
    println!("one joins: {join:?}\none leaves: {leave:?}");
    assert_eq!(harness.server.paths("node1001"), [] as [&str; 0]);
    assert!(many.requests == few.requests && many.bytes <= few.bytes + 1000);
    for change in [join, leave] {
        // One Role names the accounts of all nodes.
        assert!(change.requests <= few.requests + 15 && change.bytes <= few.bytes + 150_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_of_a_node_triggers_nothing_and_a_relevant_change_does() {
    let harness = Harness::new(3);
    harness.start_watches().await;
    let mut changes = harness.context.watches.nodes.changes().boxed();
    let condition = |status, beat| json!([{"type": "Ready", "status": status, "message": beat}]);
    for (part, field, value, is_relevant) in [
        ("status", "conditions", condition("True", "beat"), false),
        ("status", "images", json!([{"names": ["new"]}]), false),
        ("metadata", "annotations", json!({"a": "b"}), false),
        ("metadata", "labels", json!({"a": "b"}), true),
        ("spec", "unschedulable", json!(true), true),
        ("spec", "taints", json!([{"key": "a", "effect": "NoSchedule"}]), true),
        ("status", "conditions", condition("Unknown", "beat"), true),
    ] {
        harness.edit("/api/v1/nodes/node1", |node| node[part][field] = value);
        harness.deliver_changes().await;
        assert_eq!(changes.next().now_or_never().is_some(), is_relevant, "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_watch_is_replaced_within_a_minute() {
    let harness = Harness::new(3);
    harness.start_watches().await;
    harness.server.hold_watches(true);
    harness.add_node("node4");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.context.watches.nodes.last_known().await.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_keeps_its_first_certificate_while_the_watches_lag() {
    let harness = Harness::watched().await;
    harness.server.hold_watches(true);
    harness.add_node("node4");
    harness.context.watches.nodes.read(Freshness::Current).await.expect("listed");
    let secret = || {
        let path = "/api/v1/namespaces/curve-system/secrets/curve-curve-demo-node-node4";
        harness.server.get(path).expect("there")["data"].clone()
    };
    harness.reconcile().await;
    let first = secret();
    harness.reconcile().await;
    assert_eq!(secret(), first);
    assert!(harness.service.nodes.lock().valid_from("node4") > Some(0));
}

#[tokio::test(start_paused = true)]
async fn no_server_starts_blank_while_a_stale_watch_hides_the_node_with_its_data() {
    let harness = Harness::new(3);
    harness.start_watches().await;
    harness.server.hold_watches(true);
    harness.add_node("node4");
    harness.disks.lock().insert("node4".into(), vec!["demo-mds-0".into()]);
    harness.reconcile().await;
    harness.reconcile().await;
    let volumes = harness.server.paths("/persistentvolumes/");
    assert_eq!(volumes, ["/api/v1/persistentvolumes/curve.curve.demo-mds-0"]);
    let volume = harness.server.get(&volumes[0]).expect("there");
    assert_eq!(volume["metadata"]["annotations"][names::ANNOTATION_NODE], "node4");
}

#[tokio::test(start_paused = true)]
async fn no_storage_is_discarded_while_a_stale_watch_hides_that_its_node_is_back() {
    let mut world = World::new(4, json!({}));
    world.settle().await;
    let path = format!("/api/v1/nodes/{}", world.node_of("demo-default-0").expect("a node"));
    let harness = &world.harness;
    let node = harness.server.get(&path).expect("there");
    harness.server.remove(&path);
    harness.start_watches().await;
    harness.server.hold_watches(true);
    harness.server.put(&path, node);
    world.engine(|status| {
        status.devices.iter_mut().for_each(|device| device.up = device.name != "demo-default-0");
    });
    harness.reconcile().await;
    for volume in harness.server.paths("/persistentvolumes/") {
        let volume = harness.server.get(&volume).expect("there");
        assert!(volume["metadata"]["annotations"][names::ANNOTATION_DISCARD].is_null(), "{volume}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_teardown_removes_the_objects_that_a_stale_watch_hides() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_watches().await;
    harness.server.hold_watches(true);
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    assert!(!harness.server.paths("/roles/").is_empty());
    let deleted = json!("2026-01-01T00:00:00Z");
    harness.edit(CLUSTER, |cluster| cluster["metadata"]["deletionTimestamp"] = deleted);
    harness.reconcile().await;
    assert_eq!(harness.server.paths("/curve-curve-demo-"), [] as [&str; 0]);
}

#[tokio::test]
async fn an_eviction_names_the_uid_of_its_pod() {
    let server = ApiServer::default();
    let pod = json!({"metadata": {"namespace": "curve", "name": "a", "uid": "first"}});
    let pod = serde_json::from_value(pod).expect("a Pod");
    assert!(apply::evict(&server.client(), &pod).await.expect("evicted"));
    let request = server.get("/api/v1/namespaces/curve/pods/a/eviction/request").expect("sent");
    assert_eq!(request["deleteOptions"]["preconditions"]["uid"], "first");
}
