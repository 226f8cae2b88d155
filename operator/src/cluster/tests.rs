//! Full reconciliations against an in-memory API server and a mock MDS.

mod agents;
mod backup;
mod claims;
mod deletion;
mod host_network;
mod installation;
mod iscsi;
mod local_capacity;
mod mds;
mod node_access;
mod node_loss;
mod offline_upgrade;
mod operations;
mod outages;
mod recovery;
mod retention;
mod security;
mod snapshots;
mod standby;
mod watches;
mod world;

use std::collections::BTreeMap;

use curve_api::proto::ClusterStatus;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::mds::Service;
use super::validate::VolumeKind;
use super::*;
use crate::kubernetes::labels::{LABEL_COMPONENT, LABEL_HOSTNAME};
use crate::metrics::Metrics;
use crate::testing::fixtures::{OWN_IMAGE, engine, nodes, settings, short_form};
use crate::testing::scenario::ApiServer;

const CLUSTER: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curveclusters/demo";

struct Harness {
    server: ApiServer,
    service: Arc<Service>,
    context: Arc<Context>,
    /// The pods whose data a scan finds, by node.
    disks: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Harness {
    fn new(node_count: usize) -> Self {
        let server = ApiServer::default();
        server.put(CLUSTER, short_form());
        for node in nodes(node_count) {
            let value = serde_json::to_value(&node).expect("JSON");
            server.put(&format!("/api/v1/nodes/{}", node.name_any()), value);
        }
        let service = Arc::new(Service::default());
        let (metrics, _) = Metrics::register();
        let context = Context::new(server.client(), settings(), service.clone(), metrics);
        Self { server, service, context: Arc::new(context), disks: Mutex::default() }
    }

    async fn reconcile_once(&self) -> Result<Action, ReconcileError> {
        let cluster = self.server.get(CLUSTER).expect("the cluster");
        let cluster = serde_json::from_value(cluster).expect("a CurveCluster");
        reconcile(Arc::new(cluster), self.context.clone()).await
    }

    /// Reconciles twice more if that has started scans: a finding takes one round to be recorded.
    async fn reconcile(&self) {
        self.reconcile_once().await.expect("reconciles");
        for _ in 0..if self.run_scans() { 2 } else { 0 } {
            self.reconcile_once().await.expect("reconciles");
        }
    }

    async fn fail_to_reconcile(&self) -> String {
        let mut result = self.reconcile_once().await;
        if result.is_ok() && self.run_scans() {
            self.server.take_writes();
            result = self.reconcile_once().await;
        }
        curve_wire::with_causes(&result.expect_err("it fails"))
    }

    /// Finishes the scans that run, with 1 TiB free. Returns whether there were any.
    fn run_scans(&self) -> bool {
        let mut has_run = false;
        for path in self.server.paths("/jobs/curve-survey-") {
            let job = self.server.get(&path).expect("there");
            if !job["status"].is_null() {
                continue;
            }
            let mut pod = job["spec"]["template"].clone();
            let node = pod["spec"]["nodeName"].as_str().expect("a node");
            let pods = self.disks.lock().get(node).cloned().unwrap_or_default();
            let servers = Value::from_iter(
                pods.into_iter().map(|pod| (pod, json!({"b": 1, "l": 10_u64 << 30, "m": 1}))),
            );
            let paths = pod["spec"]["volumes"].as_array().expect("volumes").len();
            let report = json!(vec![json!({"free": 1_u64 << 40, "servers": servers}); paths]);
            pod["metadata"]["labels"]["batch.kubernetes.io/job-name"] =
                job["metadata"]["name"].clone();
            let state = json!({"terminated": {"exitCode": 0, "message": report.to_string()}});
            pod["status"] = json!({"containerStatuses": [{"state": state}]});
            self.server.put(&path.replace("/apis/batch", "/api").replace("/jobs/", "/pods/"), pod);
            self.edit(&path, |job| job["status"] = json!({"succeeded": 1}));
            has_run = true;
        }
        has_run
    }

    /// Changes what is stored at `path`.
    fn edit(&self, path: &str, edit: impl FnOnce(&mut Value)) {
        let mut object = self.server.get(path).expect("there");
        edit(&mut object);
        self.server.put(path, object);
    }

    fn condition(&self, kind: &str) -> (Value, String) {
        let conditions = self.status()["conditions"].clone();
        let mut conditions = conditions.as_array().expect("conditions").iter();
        let condition = conditions.find(|c| c["type"] == kind).expect("the condition");
        (condition["reason"].clone(), condition["message"].to_string())
    }

    fn status(&self) -> Value {
        self.server.get(CLUSTER).expect("the cluster")["status"].clone()
    }

    /// What the StatefulSet controller and the kubelets would do.
    fn start_pods(&self) {
        for ordinal in 0..3 {
            let key = ClusterKey { namespace: "curve".into(), name: "demo".into() };
            let mut labels = key.labels();
            labels.insert(LABEL_COMPONENT.into(), "mds".into());
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {
                    "name": format!("demo-mds-{ordinal}"), "namespace": "curve", "labels": labels,
                },
                "status": {"podIP": format!("10.0.0.{ordinal}")},
            });
            self.server.put(&format!("/api/v1/namespaces/curve/pods/demo-mds-{ordinal}"), pod);
        }
        for path in self.server.paths("/statefulsets/") {
            let mut set = self.server.get(&path).expect("a set");
            set["metadata"]["generation"] = json!(1);
            set["status"] = json!({"observedGeneration": 1, "replicas": 3});
            self.server.put(&path, set);
        }
    }

    /// A cluster on three nodes whose MDS answers.
    async fn running() -> Self {
        let harness = Self::new(3);
        harness.reconcile().await;
        harness.start_pods();
        harness.serve(engine());
        harness.reconcile().await;
        harness
    }

    fn serve(&self, status: ClusterStatus) {
        *self.service.status.lock() = Some(status);
    }
}

#[tokio::test]
async fn everything_that_is_wanted_is_applied() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    let cluster: CurveCluster = serde_json::from_value(harness.server.get(CLUSTER).expect("there"))
        .expect("a CurveCluster");
    let validated = validate::validate(&cluster, OWN_IMAGE).expect("valid");
    let mut wanted = vec![
        "/secrets/demo-ca".to_owned(),
        "/secrets/demo-mds-tls".into(),
        "/secrets/demo-chunkserver-tls".into(),
        "/secrets/demo-admin".into(),
        "/secrets/demo-viewer-tls".into(),
        "/secrets/demo-scraper-tls".into(),
        "/serviceaccounts/demo-mds".into(),
        "/serviceaccounts/demo-chunkserver".into(),
        "/poddisruptionbudgets/demo-mds".into(),
        "/poddisruptionbudgets/demo-chunkserver".into(),
    ];
    for set in validated.sets() {
        let name = validated.set_name(set);
        wanted.extend([format!("/services/{name}"), format!("/statefulsets/{name}")]);
        wanted.extend((0..set.count).map(|ordinal| {
            format!("/persistentvolumes/{}", validated.volume_name(set, VolumeKind::Data, ordinal))
        }));
    }
    for path in wanted {
        assert!(harness.server.paths(&path).iter().any(|found| found.ends_with(&path)), "{path}");
    }
    let finalizers = &harness.server.get(CLUSTER).expect("there")["metadata"]["finalizers"];
    assert_eq!(*finalizers, json!([FINALIZER]));
    assert_eq!(harness.status()["phase"], "Progressing");
}

#[tokio::test]
async fn a_cluster_is_not_ready_under_the_operator_of_an_earlier_release() {
    let harness = Harness::running().await;
    harness.start_pods();
    for (image, reason) in [("curve:next", "OperatorUpdating"), (OWN_IMAGE, "Ready")] {
        harness.edit(CLUSTER, |cluster| {
            cluster["metadata"]["annotations"] = json!({names::ANNOTATION_OPERATOR_IMAGE: image});
        });
        harness.reconcile().await;
        assert_eq!(harness.condition("Ready").0, reason);
    }
}

#[tokio::test]
async fn a_cluster_whose_service_answers_gets_a_pool_connections_and_becomes_ready() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    let mut without_pool = engine();
    without_pool.pools.clear();
    harness.serve(without_pool);
    harness.reconcile().await;
    let created = harness.service.created.lock().clone();
    assert_eq!(created.len(), 1);
    assert_eq!((created[0].name.as_str(), created[0].replicas), ("default", 3));

    harness.serve(engine());
    harness.start_pods();
    harness.reconcile().await;
    assert_eq!(harness.status()["phase"], "Ready");
    for name in ["csi", "node-node1", "node-node2", "node-node3"] {
        let path = format!("/api/v1/namespaces/curve-system/secrets/curve-curve-demo-{name}");
        let secret = harness.server.get(&path).expect(name);
        for key in ["ca.crt", "tls.crt", "tls.key", "client.toml", "cluster-uuid"] {
            assert!(secret["data"][key].is_string(), "{name} {key}");
        }
    }
    let created = harness.service.created.lock().len();
    assert_eq!(created, 1);
}

#[tokio::test]
async fn keys_and_certificates_are_stable_across_reconciliations() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    let secrets = |harness: &Harness| -> Vec<Value> {
        let paths = harness.server.paths("/secrets/");
        paths.iter().map(|path| harness.server.get(path).expect("there")["data"].clone()).collect()
    };
    let before = secrets(&harness);
    harness.server.take_writes();
    harness.start_pods();
    harness.reconcile().await;
    assert_eq!(secrets(&harness), before);
    let writes = harness.server.take_writes();
    assert!(writes.iter().all(|write| !write.contains("/curve-system/secrets/")), "{writes:?}");
    assert!(writes.iter().all(|write| !write.ends_with("/status")), "{writes:?}");
}

#[tokio::test]
async fn scrubs_run_when_the_spec_says_and_a_refusal_is_shown() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    let set = || harness.service.scrubs.lock().clone();
    assert!(set().is_empty(), "what the command said stays");
    harness.edit(CLUSTER, |cluster| cluster["spec"]["scrub"] = json!({"schedule": "0 1 * * *"}));
    harness.reconcile().await;
    harness.reconcile().await;
    assert_eq!(set(), [("0 1 * * *".to_owned(), 5 * 3600)]);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["scrub"]["window"] = json!("30m"));
    harness.reconcile().await;
    assert_eq!(set()[1..], [("0 1 * * *".to_owned(), 1800)]);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["scrub"]["schedule"] = json!("99 1 * * *"));
    harness.reconcile().await;
    let (reason, message) = harness.condition("Progressing");
    assert_eq!(reason, "ScrubRefused");
    assert!(message.contains("spec.scrub: schedule is"), "{message}");
    assert_eq!(set().len(), 2);
}

#[tokio::test]
async fn a_cluster_is_progressing_until_the_encryption_of_its_spec_is_in_effect() {
    use curve_api::proto::{EncryptionMode, EncryptionStatus};
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    let serve = |mode: EncryptionMode| {
        let encryption = Some(EncryptionStatus { mode: mode.into(), ..Default::default() });
        harness.serve(ClusterStatus { encryption, ..engine() });
    };
    let settle = async |wanted: serde_json::Value| {
        harness.edit(CLUSTER, |cluster| cluster["spec"]["security"] = wanted.clone());
        harness.reconcile().await;
        harness.reconcile().await;
        let shown = harness.status()["dataEncryption"].clone();
        let (reason, message) = harness.condition("Progressing");
        format!("{shown} {reason}: {message}").replace('"', "")
    };
    let required = json!({"dataEncryption": "Required"});
    harness.serve(engine());
    assert!(settle(required.clone()).await.contains("EncryptionPending: the MDS refuses"));
    serve(EncryptionMode::Disabled);
    let pending = "Enabling EncryptionPending: client node1 has plain connections";
    assert_eq!(settle(required.clone()).await, pending);
    serve(EncryptionMode::Required);
    assert!(settle(required).await.starts_with("Required UpToDate"));
    assert!(settle(json!(null)).await.starts_with("Required UpToDate"));
    let disabled = settle(json!({"dataEncryption": "Disabled"})).await;
    assert!(disabled.starts_with("Disabled UpToDate"), "{disabled}");
}

#[tokio::test]
async fn a_user_defined_pool_suppresses_the_default_pool() {
    let harness = Harness::new(3);
    let pool = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurvePool",
        "metadata": {"name": "fast", "namespace": "curve"}, "spec": {"cluster": "demo"},
    });
    harness.server.put("/apis/curve.io/v1alpha1/namespaces/curve/curvepools/fast", pool);
    harness.reconcile().await;
    harness.start_pods();
    let mut without_pool = engine();
    without_pool.pools.clear();
    harness.serve(without_pool);
    harness.reconcile().await;
    assert!(harness.service.created.lock().is_empty());
}

#[tokio::test]
async fn a_node_shortage_is_reported_and_the_rest_is_still_created() {
    let harness = Harness::new(2);
    harness.reconcile().await;
    let status = harness.status();
    assert_eq!(status["phase"], "Pending");
    let conditions = status["conditions"].as_array().expect("conditions");
    let progressing = conditions.iter().find(|c| c["type"] == "Progressing").expect("there");
    assert_eq!(progressing["reason"], "NotEnoughNodes");
    let set = harness.server.paths("/statefulsets/demo-mds");
    assert_eq!(harness.server.get(&set[0]).expect("there")["spec"]["replicas"], 2);
    assert_eq!(harness.server.paths("/events").len(), 1);
}

#[tokio::test]
async fn a_chunkserver_whose_data_is_gone_stays_where_its_log_is() {
    let harness = Harness::new(3);
    harness.edit(CLUSTER, |cluster| {
        let log = json!({"hostPath": "/log", "size": "1Gi"});
        cluster["spec"]["nodeSets"][0]["logDevice"] = log;
    });
    harness.reconcile().await;
    let data = "/api/v1/persistentvolumes/curve.curve.demo-default-2";
    let node = |harness: &Harness, path: &str| {
        let volume = harness.server.get(path).expect("a volume");
        volume["metadata"]["annotations"][names::ANNOTATION_NODE].clone()
    };
    let before = node(&harness, data);
    harness.server.remove(data);
    // Add a node that placement would otherwise prefer.
    let mut free = harness.server.get("/api/v1/nodes/node1").expect("a node");
    free["metadata"]["name"] = json!("node0");
    free["metadata"]["labels"][LABEL_HOSTNAME] = json!("node0");
    harness.server.put("/api/v1/nodes/node0", free);
    harness.reconcile().await;
    assert_eq!(node(&harness, data), before);
    assert_eq!(node(&harness, &format!("{data}.log")), before);
}

#[tokio::test]
async fn the_name_of_another_clusters_connection_is_not_taken_over() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    let foreign = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "curve-curve-demo-csi", "namespace": "curve-system", "labels": {
            "curve.io/cluster": "mo", "curve.io/cluster-namespace": "curve-de",
        }},
    });
    let path = "/api/v1/namespaces/curve-system/secrets/curve-curve-demo-csi";
    harness.server.put(path, foreign.clone());
    let cluster = serde_json::from_value(harness.server.get(CLUSTER).expect("there")).expect("one");
    let error = reconcile(Arc::new(cluster), harness.context.clone()).await.expect_err("foreign");
    assert!(error.to_string().contains("belongs to another cluster (curve-de/mo)"), "{error}");
    assert_eq!(harness.server.get(path), Some(foreign));
    let conditions = harness.status()["conditions"].clone();
    assert!(conditions.to_string().contains("ReconcileError"), "{conditions}");
}

#[tokio::test]
async fn deletion_with_retain_stops_processes_and_keeps_data_and_keys() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    let mut cluster = harness.server.get(CLUSTER).expect("there");
    cluster["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    harness.server.put(CLUSTER, cluster);
    harness.reconcile().await;
    assert_eq!(harness.server.paths("/statefulsets/"), [] as [&str; 0]);
    for kind in ["secrets", "roles", "rolebindings"] {
        let left = harness.server.paths(&format!("/curve-system/{kind}/curve-"));
        assert_eq!(left, [] as [&str; 0]);
    }
    assert_eq!(harness.server.paths("/persistentvolumes/").len(), 6);
    assert_eq!(harness.server.paths("/secrets/demo-ca").len(), 1);
    assert_eq!(harness.server.paths("/secrets/demo-mds-tls").len(), 1);
    assert_eq!(harness.server.get(CLUSTER).expect("there")["metadata"]["finalizers"], json!([]));
}

#[tokio::test]
async fn a_released_volume_is_freed_for_the_cluster_that_comes_back() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    let path = "/api/v1/persistentvolumes/curve.curve.demo-default-0";
    let mut volume = harness.server.get(path).expect("there");
    volume["spec"]["claimRef"]["uid"] = json!("gone");
    volume["status"] = json!({"phase": "Released"});
    harness.server.put(path, volume);
    harness.reconcile().await;
    assert_eq!(harness.server.get(path).expect("there")["spec"]["claimRef"]["uid"], Value::Null);
}

#[tokio::test]
async fn a_foreign_object_with_a_conflicting_name_is_neither_changed_nor_deleted() {
    for (version, kind, path) in [
        ("v1", "Secret", "/api/v1/namespaces/curve/secrets/demo-ca"),
        ("v1", "Secret", "/api/v1/namespaces/curve/secrets/demo-mds-tls"),
        ("v1", "Secret", "/api/v1/namespaces/curve/secrets/demo-chunkserver-tls"),
        ("v1", "Secret", "/api/v1/namespaces/curve/secrets/demo-admin"),
        ("v1", "Service", "/api/v1/namespaces/curve/services/demo-default"),
        ("v1", "ServiceAccount", "/api/v1/namespaces/curve/serviceaccounts/demo-mds"),
        ("v1", "PersistentVolume", "/api/v1/persistentvolumes/curve.curve.demo-mds-0"),
        ("apps/v1", "StatefulSet", "/apis/apps/v1/namespaces/curve/statefulsets/demo-mds"),
    ] {
        let harness = Harness::new(3);
        let name = path.rsplit('/').next();
        let foreign = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}});
        harness.server.put(path, foreign.clone());
        let error = harness.fail_to_reconcile().await;
        assert!(error.contains("belongs to no cluster"), "{path}: {error}");
        assert_eq!(harness.condition("Progressing").0, "ReconcileError");
        let writes = harness.server.take_writes();
        let harmless = |write: &String| write.starts_with("POST ") || write.contains(CLUSTER);
        assert!(writes.iter().all(harmless), "{path}: {writes:?}");

        harness.edit(CLUSTER, |cluster| {
            cluster["spec"]["deletionPolicy"] = json!("Destroy");
            cluster["spec"]["destroyConfirmation"] = json!("demo");
            cluster["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        });
        // The StatefulSets are made while the nodes are searched, and take a round to delete.
        harness.reconcile().await;
        harness.reconcile().await;
        assert_eq!(harness.server.get(path), Some(foreign), "{path}");
        assert_eq!(
            harness.server.get(CLUSTER).expect("there")["metadata"]["finalizers"],
            json!([])
        );
    }
}

#[tokio::test]
async fn health_is_reported_while_the_cluster_cannot_be_reconciled() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    harness.reconcile().await;
    assert_eq!(harness.status()["health"], "OK");

    let foreign = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x"}});
    let path = "/api/v1/namespaces/curve-system/secrets/curve-curve-demo-csi";
    harness.server.put(path, foreign);
    let mut lost = engine();
    lost.health = curve_api::proto::Health::Warn.into();
    lost.devices[1].up = false;
    (lost.copysets_whole, lost.copysets_degraded) = (0, 8);
    harness.serve(lost);
    harness.fail_to_reconcile().await;
    assert_eq!(
        (&harness.status()["health"], &harness.status()["disks"]),
        (&json!("Warn"), &json!("2/3"))
    );
    assert_eq!(harness.condition("Progressing").0, "ReconcileError");
    assert_eq!(harness.condition("Degraded").0, "ChunkserversDown");

    harness.serve(engine());
    harness.edit(CLUSTER, |cluster| cluster["spec"]["nodeSets"][0]["count"] = json!(0));
    harness.reconcile().await;
    assert_eq!(
        (&harness.status()["phase"], &harness.status()["health"]),
        (&json!("Failed"), &json!("OK"))
    );
    assert_eq!(harness.condition("Progressing").0, "InvalidSpec");
    assert_eq!(harness.condition("Degraded").0, "Healthy");
}

#[tokio::test]
async fn unconfined_chunkservers_are_refused_where_their_pods_would_be() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.edit(CLUSTER, |cluster| {
        cluster["spec"]["nodeSets"][0]["seccompProfile"] = json!("Unconfined");
    });
    let levels =
        [("baseline", false), ("restricted", false), ("privileged", true), ("baseline", true)];
    for (level, is_allowed) in levels {
        let labels = json!({"pod-security.kubernetes.io/enforce": level});
        let metadata = json!({"name": "curve", "labels": labels});
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
        harness.server.put("/api/v1/namespaces/curve", namespace);
        harness.reconcile().await;
        let set = harness.server.get("/apis/apps/v1/namespaces/curve/statefulsets/demo-default");
        assert_eq!(set.expect("exists").to_string().contains("Unconfined"), is_allowed, "{level}");
        assert_eq!(harness.condition("Progressing").0 != "InvalidSpec", is_allowed, "{level}");
    }
}

#[tokio::test]
async fn a_placement_that_rules_out_a_node_with_data_is_not_applied() {
    let harness = Harness::new(3);
    harness.reconcile().await;
    harness.start_pods();
    harness.serve(engine());
    let label = |node: &str, value: &str| {
        harness.edit(&format!("/api/v1/nodes/{node}"), |node| {
            node["metadata"]["labels"]["disk"] = json!(value);
        });
    };
    let selector = || {
        let path = harness.server.paths("/statefulsets/demo-default").remove(0);
        harness.server.get(&path).expect("a set")["spec"]["template"]["spec"]["nodeSelector"]
            .clone()
    };
    label("node1", "ssd");
    label("node2", "ssd");
    harness.edit(CLUSTER, |cluster| {
        let placement = json!({"nodeSelector": {"disk": "ssd"}});
        cluster["spec"]["nodeSets"][0]["placement"] = placement;
    });
    harness.reconcile().await;
    assert_eq!(selector(), Value::Null);
    let (reason, message) = harness.condition("Progressing");
    assert_eq!(reason, "PlacementMisfit");
    assert!(message.contains("default-2 on node3 (no label disk=ssd)"), "{message}");

    label("node3", "ssd");
    harness.reconcile().await;
    assert_eq!(selector(), json!({"disk": "ssd"}));
    assert_eq!(harness.condition("Progressing").0, "UpToDate");
    // A node that changes later is not a change of the placement.
    label("node3", "hdd");
    harness.reconcile().await;
    assert_eq!(harness.condition("Progressing").0, "UpToDate");
}
