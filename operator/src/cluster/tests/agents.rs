//! When a new agent may replace the old one.

use super::*;

#[tokio::test]
async fn an_agent_waits_for_the_operator_the_servers_and_the_agents_before_it() {
    let harness = Harness::running().await;
    let path = |name: &str| format!("/api/v1/namespaces/curve-system/pods/{name}");
    let container = |ready| {
        json!([{
            "name": "agent",
            "ready": ready,
            "state": {"running": {"startedAt": "2020-01-01T00:00:00Z"}},
        }])
    };
    for (name, node, revision) in
        [("first", "node1", "new"), ("old", "node2", "old"), ("second", "node2", "new")]
    {
        let labels = json!({
            "app.kubernetes.io/name": "curve",
            LABEL_COMPONENT: "agent",
            "controller-revision-hash": revision,
        });
        let gates = (revision == "new").then(|| json!([{"conditionType": "curve.io/rollout"}]));
        let spec = json!({"nodeName": node, "readinessGates": gates});
        let pod = json!({
            "metadata": {"name": name, "labels": labels},
            "spec": spec,
            "status": {"containerStatuses": container(false)},
        });
        harness.server.put(&path(name), pod);
    }
    let gate = async |name: &str, image: &str| {
        let set = json!({
            "spec": {"template": {"spec": {"containers": [{"name": "agent", "image": image}]}}},
        });
        crate::agents::reconcile(&serde_json::from_value(set).expect("a set"), &harness.context)
            .await
            .expect("reconciles");
        harness.server.get(&path(name)).expect("there")["status"]["conditions"].to_string()
    };
    assert!(gate("first", "newer").await.contains("True"), "it replaces no agent");
    assert!(gate("second", "newer").await.contains("the operator is updated first"));
    assert!(gate("second", OWN_IMAGE).await.contains("the servers of CurveCluster curve/demo"));
    for set in harness.server.paths("/statefulsets/") {
        harness.edit(&set, |set| set["status"]["updatedReplicas"] = json!(3));
    }
    assert!(gate("second", OWN_IMAGE).await.contains("first is updated, but is not ready"));
    harness.edit(&path("first"), |pod| pod["status"]["containerStatuses"] = container(true));
    assert!(gate("second", OWN_IMAGE).await.contains("True"));
}
