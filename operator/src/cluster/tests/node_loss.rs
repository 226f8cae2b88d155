//! Which pods leave an unready node, and when.

use super::*;

const NODE: &str = "/api/v1/nodes/node2";
const TIMEOUT: Duration = Duration::from_secs(30);
pub const HANDLE: &str =
    "1/07070707-0707-0707-0707-070707070707/01010101-0101-0101-0101-010101010101";

/// A claim in the namespace `app` with the label `name`, bound to a volume of `driver`.
pub fn add_claim(harness: &Harness, name: &str, driver: &str) {
    let metadata = json!({"name": name, "namespace": "app", "uid": name, "labels": {"name": name}});
    let claim = json!({"metadata": metadata, "spec": {"volumeName": name}});
    harness.server.put(&format!("/api/v1/namespaces/app/persistentvolumeclaims/{name}"), claim);
    let spec =
        json!({"claimRef": {"uid": name}, "csi": {"driver": driver, "volumeHandle": HANDLE}});
    harness.server.put(
        &format!("/api/v1/persistentvolumes/{name}"),
        json!({"metadata": {"name": name}, "spec": spec}),
    );
}

pub const FILE_SYSTEM: &str = "02020202-0202-0202-0202-020202020202";

/// The CSI source of a file volume that the driver has provisioned.
pub fn file_source(name: &str) -> Value {
    json!({
        "driver": "file.csi.curve.io",
        "volumeHandle": format!("1/07070707-0707-0707-0707-070707070707/{FILE_SYSTEM}/{name}"),
        "volumeAttributes": {"directory": format!("/volumes/{name}")},
    })
}

/// Like `add_claim`, with a provisioned file volume.
pub fn add_file_claim(harness: &Harness, name: &str) {
    add_claim(harness, name, "file.csi.curve.io");
    let path = format!("/api/v1/persistentvolumes/{name}");
    harness.edit(&path, |it| it["spec"]["csi"] = file_source(name));
}

async fn with_unready_node(silent_seconds: u64) -> Harness {
    let harness = Harness::running().await;
    let pods = [
        ("block", "block.csi.curve.io", "node2"),
        ("file", "file.csi.curve.io", "node2"),
        ("foreign", "other", "node2"),
        ("remote", "file.csi.curve.io", "node1"),
    ];
    for (name, driver, node) in pods {
        add_claim(&harness, name, driver);
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
        let spec = json!({"nodeName": node, "containers": [], "volumes": [volume]});
        let owner = json!({
            "apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": name, "controller": true,
        });
        let metadata = json!({"name": name, "namespace": "app", "ownerReferences": [owner]});
        let pod = json!({"kind": "Pod", "metadata": metadata, "spec": spec});
        harness.server.put(&format!("/api/v1/namespaces/app/pods/{name}"), pod);
    }
    let unready =
        json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    let in_use = [format!("kubernetes.io/csi/block.csi.curve.io^{HANDLE}"), "other".into()];
    harness.edit(NODE, |node| {
        node["status"] = json!({"conditions": [unready], "volumesInUse": in_use})
    });
    *harness.service.silence.lock() = Some(Duration::from_secs(silent_seconds));
    harness.server.take_writes();
    harness
}

async fn is_done(harness: &Harness) -> bool {
    crate::nodes::node_loss::reconcile("node2", TIMEOUT, &harness.context).await.unwrap_or(false)
}

#[tokio::test]
async fn only_the_lost_nodes_curve_pods_are_released_and_only_after_the_fence() {
    for seed in 0..10 {
        let harness = with_unready_node(30).await;
        harness.server.inject_faults(seed);
        let pods = || harness.server.paths("/app/pods/");
        let mut rounds = 0..50;
        while !is_done(&harness).await {
            assert!(
                rounds.next().is_some()
                    && (pods().len() == 4 || harness.service.silence.lock().is_none())
            );
        }
        assert_eq!(
            pods(),
            ["foreign", "remote"].map(|name| format!("/api/v1/namespaces/app/pods/{name}"))
        );
        assert!(
            !harness
                .server
                .take_writes()
                .iter()
                .any(|write| write.contains("foreign") || write.contains("remote"))
        );
        assert_eq!(
            harness.server.get(NODE).expect("there")["status"]["volumesInUse"],
            json!(["other"])
        );
    }
}

#[tokio::test]
async fn nothing_happens_while_the_node_is_heard_or_ready_or_the_mds_is_down() {
    let [heard, ready, no_mds] =
        [with_unready_node(29).await, with_unready_node(600).await, with_unready_node(600).await];
    ready.edit(NODE, |node| node["status"]["conditions"][0]["status"] = json!("True"));
    *no_mds.service.status.lock() = None;
    for harness in [heard, ready, no_mds] {
        is_done(&harness).await;
        assert_eq!(harness.server.take_writes(), [] as [&str; 0]);
        assert!(harness.service.silence.lock().is_some());
    }
}

#[tokio::test]
async fn the_attachments_of_a_deleted_node_are_deleted() {
    let harness = with_unready_node(30).await;
    harness.server.remove(NODE);
    let path = |node| format!("/apis/storage.k8s.io/v1/volumeattachments/{node}");
    for node in ["node1", "node2"] {
        let spec = json!({
            "attacher": "block.csi.curve.io",
            "nodeName": node,
            "source": {"persistentVolumeName": "block"},
        });
        harness.server.put(&path(node), json!({"metadata": {"name": node}, "spec": spec}));
    }
    assert!(!is_done(&harness).await && is_done(&harness).await);
    assert_eq!(harness.server.paths("/volumeattachments/"), [path("node1")]);
}

#[tokio::test]
async fn a_pod_without_a_controller_or_with_a_longer_toleration_stays_until_it_is_deleted() {
    let forever = json!([{"operator": "Exists", "effect": "NoExecute"}]);
    let for_ages =
        json!([{"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 1_u64 << 40}]);
    for (part, field, value) in [
        ("metadata", "ownerReferences", json!([])),
        ("spec", "tolerations", forever),
        ("spec", "tolerations", for_ages),
    ] {
        let (harness, pod) = (with_unready_node(30).await, "/api/v1/namespaces/app/pods/block");
        harness.edit(pod, |pod| pod[part][field] = value);
        assert!(!is_done(&harness).await && !is_done(&harness).await);
        assert_eq!(harness.server.get(pod).expect("there")["status"], Value::Null);
        assert_eq!(harness.server.get("/api/v1/namespaces/app/pods/file"), None);
        let in_use = || harness.server.get(NODE).expect("there")["status"]["volumesInUse"].clone();
        assert!(in_use().to_string().contains(HANDLE));

        harness.edit(pod, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
        assert!(!is_done(&harness).await && is_done(&harness).await);
        assert_eq!((harness.server.get(pod), in_use()), (None, json!(["other"])));
    }
}
