//! The rolling update of the agents. The tests play the DaemonSet controller and the kubelets.

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::*;

const PODS: &str = "/api/v1/namespaces/curve-system/pods";
const UNSAFE: &str = "replacing the agent would fail 1 loop devices: drain this node";

/// Agents on three nodes. Each pod is named after its node and revision, as in `node1-r1`.
struct Rollout {
    harness: Harness,
    set: Value,
}

fn ago(seconds: i64) -> String {
    (Timestamp::now() - SignedDuration::from_secs(seconds)).to_string()
}

fn running(name: &str, is_ready: bool, seconds: i64) -> Value {
    json!([{"name": name, "ready": is_ready, "state": {"running": {"startedAt": ago(seconds)}}}])
}

fn crashing() -> Value {
    json!([{"name": "agent", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}])
}

fn labels(revision: i64) -> Value {
    json!({
        "app.kubernetes.io/name": "curve",
        LABEL_COMPONENT: "agent",
        "controller-revision-hash": format!("r{revision}"),
    })
}

impl Rollout {
    /// Agents of revision 1 under a template of revision 2.
    fn new(harness: Harness) -> Self {
        let container = json!({"name": "agent", "image": OWN_IMAGE, "args": ["--state-dir", "/s"]});
        let set = json!({
            "metadata": {
                "name": "curve-agent",
                "uid": "set",
                "annotations": {"curve.io/update-strategy": "RollingUpdate"},
            },
            "spec": {"template": {"metadata": {"labels": labels(0)}, "spec": {"containers": [container]}}},
            "status": {"desiredNumberScheduled": 3},
        });
        let mut rollout = Self { harness, set };
        rollout.change_template(1);
        for node in ["node1", "node2", "node3"] {
            rollout.add_agent(node, 1, running("agent", true, 3600));
        }
        rollout.change_template(2);
        rollout
    }

    fn change_template(&mut self, revision: i64) {
        self.set["metadata"]["generation"] = json!(revision);
        self.set["status"]["observedGeneration"] = json!(revision);
        let metadata = json!({"labels": labels(revision), "ownerReferences": [{"uid": "set"}]});
        let path = format!("/apis/apps/v1/namespaces/curve-system/controllerrevisions/r{revision}");
        self.harness.server.put(&path, json!({"metadata": metadata, "revision": revision}));
    }

    fn add_agent(&self, node: &str, revision: i64, containers: Value) {
        let name = format!("{node}-r{revision}");
        let pod = json!({
            "kind": "Pod",
            "metadata": {"name": name, "uid": name, "labels": labels(revision)},
            "spec": {"nodeName": node},
            "status": {"containerStatuses": containers},
        });
        self.harness.server.put(&format!("{PODS}/{name}"), pod);
    }

    fn edit(&self, pod: &str, change: impl FnOnce(&mut Value)) {
        self.harness.edit(&format!("{PODS}/{pod}"), change);
    }

    fn set_containers(&self, pod: &str, containers: Value) {
        self.edit(pod, |pod| pod["status"]["containerStatuses"] = containers);
    }

    fn make_unready(&self, node: &str, seconds: i64) {
        let ready =
            json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": ago(seconds)});
        let path = format!("/api/v1/nodes/{node}");
        self.harness.edit(&path, |node| node["status"]["conditions"] = json!([ready]));
    }

    /// Reconciles. Returns the pods that were created (`+NAME`) and deleted (`-NAME`).
    async fn step(&self) -> String {
        let (server, set) = (&self.harness.server, self.set.clone());
        let before = server.paths(PODS);
        server.take_writes();
        let set = serde_json::from_value(set).expect("a DaemonSet");
        crate::nodes::agents::reconcile(&set, &self.harness.context).await.expect("reconciles");
        let writes = server.take_writes();
        let created = server.paths(PODS).into_iter().filter(|path| !before.contains(path));
        let deleted = writes.iter().filter(|write| write.starts_with("DELETE"));
        let name = |path: &str| path.rsplit('/').next().expect("a name").to_owned();
        let created = created.map(|path| format!("+{}", name(&path)));
        Vec::from_iter(created.chain(deleted.map(|path| format!("-{}", name(path))))).join(" ")
    }

    fn finish_deletions(&self) {
        for path in self.harness.server.paths(PODS) {
            let pod = self.harness.server.get(&path).unwrap_or_default();
            if pod["metadata"]["deletionTimestamp"].is_string() {
                self.harness.server.remove(&path);
                self.harness.server.remove(&format!("{path}-check"));
            }
        }
    }

    fn reason(&self, pod: &str) -> String {
        let pod = self.harness.server.get(&format!("{PODS}/{pod}")).expect("there");
        pod["status"]["conditions"][0]["message"].as_str().unwrap_or_default().to_owned()
    }

    /// Expects the check of `agent`, lets it pass, and expects the deletion.
    async fn pass(&self, agent: &str) {
        assert_eq!(self.step().await, format!("+{agent}-check"));
        assert_eq!(self.step().await, "", "the check is still running");
        self.set_containers(&format!("{agent}-check"), running("check", true, 0));
        assert_eq!(self.step().await, format!("-{agent}"));
    }

    /// Expects the check of `agent`, and lets it fail.
    async fn refuse(&self, agent: &str) {
        assert_eq!(self.step().await, format!("+{agent}-check"));
        let ended = json!({"exitCode": 1, "message": format!("error: {UNSAFE}\n")});
        let containers = json!([{"name": "check", "state": {"terminated": ended}}]);
        self.set_containers(&format!("{agent}-check"), containers);
        assert_eq!(self.step().await, format!("-{agent}-check"));
        assert_eq!(self.reason(agent), UNSAFE);
        self.finish_deletions();
    }
}

/// A rollout without a CurveCluster to wait for.
fn rollout() -> Rollout {
    let harness = Harness::new(3);
    harness.server.remove(CLUSTER);
    Rollout::new(harness)
}

#[tokio::test]
async fn agents_wait_for_the_strategy_the_operator_and_the_servers() {
    let mut rollout = Rollout::new(Harness::running().await);
    let wanted = rollout.set.clone();
    rollout.set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("newer");
    assert_eq!(rollout.step().await, "");
    assert!(rollout.reason("node1-r1").contains("the operator is updated first"));
    rollout.set = wanted.clone();
    assert_eq!(rollout.step().await, "");
    assert!(rollout.reason("node1-r1").contains("the servers of CurveCluster curve/demo"));
    for set in rollout.harness.server.paths("/statefulsets/") {
        rollout.harness.edit(&set, |set| set["status"]["updatedReplicas"] = json!(3));
    }
    rollout.set["metadata"]["annotations"]["curve.io/update-strategy"] = json!("OnDelete");
    assert_eq!(rollout.step().await, "");
    assert_eq!(rollout.reason("node1-r1"), "");
    rollout.set = wanted.clone();
    rollout.set["metadata"]["generation"] = json!(3);
    assert_eq!(rollout.step().await, "", "the revision of this template is not known yet");
    rollout.set = wanted;
    rollout.pass("node1-r1").await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_watch_neither_replaces_an_agent_nor_releases_the_node_of_a_deleted_one() {
    let mut rollout = rollout();
    rollout.harness.start_watches().await;
    assert_eq!(rollout.step().await, "+node1-r1-check");
    rollout.harness.server.hold_watches(true);
    rollout.set_containers("node1-r1-check", running("check", true, 0));
    assert_eq!(rollout.step().await, "-node1-r1");
    rollout.set["metadata"]["annotations"]["curve.io/update-strategy"] = json!("OnDelete");
    assert_eq!(rollout.step().await, "", "the check stays until its agent has stopped");

    rollout.set["metadata"]["annotations"]["curve.io/update-strategy"] = json!("RollingUpdate");
    rollout.finish_deletions();
    rollout.add_agent("node1", 2, running("agent", true, 3600));
    rollout.harness.deliver_changes().await;
    assert_eq!(rollout.step().await, "+node2-r1-check");
    rollout.harness.server.hold_watches(true);
    rollout.set_containers("node1-r2", crashing());
    rollout.set_containers("node2-r1-check", running("check", true, 0));
    assert_eq!(rollout.step().await, "-node2-r1-check");
}

#[tokio::test]
async fn not_even_a_broken_agent_is_replaced_while_a_cluster_is_below_level_2() {
    let rollout = rollout();
    rollout.set_containers("node1-r1", crashing());
    let put = |hold: Value, status: Value| {
        let mut cluster = short_form();
        (cluster["spec"]["featureLevel"], cluster["status"]) = (hold, status);
        rollout.harness.server.put(CLUSTER, cluster);
    };
    for (hold, status) in [
        (json!(null), json!({"clusterId": "of-0.1.0"})),
        (json!(null), json!({"featureLevel": 1})),
        (json!(1), json!(null)),
    ] {
        put(hold, status);
        assert_eq!(rollout.step().await, "");
        assert!(rollout.reason("node1-r1").contains("to feature level 2"));
    }
    put(json!(null), json!({"phase": "Pending"}));
    rollout.pass("node1-r1").await;
}

#[tokio::test]
async fn each_agent_waits_until_the_previous_one_has_a_steady_successor() {
    let rollout = rollout();
    rollout.pass("node1-r1").await;
    assert_eq!(rollout.step().await, "", "the check reserves the node until the agent has gone");
    rollout.finish_deletions();
    assert_eq!(rollout.step().await, "");
    assert!(rollout.reason("node2-r1").contains("a node has no agent"));
    for containers in [json!([]), running("agent", false, 60), running("agent", true, 1)] {
        rollout.add_agent("node1", 2, containers);
        assert_eq!(rollout.step().await, "");
        assert!(rollout.reason("node2-r1").contains("the new agent on node1 is not ready"));
    }
    rollout.set_containers("node1-r2", running("agent", true, 60));
    rollout.pass("node2-r1").await;
}

#[tokio::test]
async fn a_bad_template_stops_at_one_node_and_a_corrected_one_heals_that_node_first() {
    let mut rollout = rollout();
    rollout.harness.server.remove(&format!("{PODS}/node3-r1"));
    rollout.add_agent("node3", 2, crashing());
    assert_eq!(rollout.step().await, "");
    rollout.set_containers("node2-r1", crashing());
    assert_eq!(rollout.step().await, "", "an old agent that crashes meanwhile stays");
    rollout.set_containers("node2-r1", running("agent", true, 60));
    rollout.change_template(3);
    // Servers that are stuck on the same bad image must not delay the repair.
    rollout.harness.server.put(CLUSTER, short_form());
    rollout.harness.reconcile().await;
    rollout.pass("node3-r2").await;
}

#[tokio::test]
async fn an_agent_that_was_never_scheduled_is_replaced_without_a_check() {
    let rollout = rollout();
    let term = json!({"matchFields": [{"key": "metadata.name", "values": ["node2"]}]});
    let required = json!({"nodeSelectorTerms": [term]});
    let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": required});
    rollout.edit("node2-r1", |pod| pod["spec"] = json!({"affinity": {"nodeAffinity": affinity}}));
    rollout.set_containers("node2-r1", json!([]));
    assert_eq!(rollout.step().await, "-node2-r1");
}

#[tokio::test]
async fn an_unsafe_agent_stays_even_if_it_is_unready_and_a_drain_gets_it_checked_soon() {
    let rollout = rollout();
    rollout.set_containers("node2-r1", running("agent", false, 3600));
    for agent in ["node2-r1", "node1-r1", "node3-r1"] {
        rollout.refuse(agent).await;
    }
    rollout.edit("node3-r1", |pod| {
        pod["status"]["conditions"][0]["lastTransitionTime"] = json!(ago(3600));
        pod["status"]["conditions"][0]["lastProbeTime"] = json!(ago(20));
    });
    assert_eq!(rollout.step().await, "");
    let cordon = |node: &mut Value| node["spec"]["unschedulable"] = json!(true);
    rollout.harness.edit("/api/v1/nodes/node3", cordon);
    rollout.pass("node3-r1").await;
}

#[tokio::test]
async fn a_lost_node_holds_up_the_others_only_for_a_while() {
    let rollout = rollout();
    rollout.make_unready("node1", 1);
    rollout.pass("node2-r1").await;
    assert_eq!(rollout.reason("node1-r1"), "the node is not ready");
    rollout.make_unready("node2", 290);
    assert_eq!(rollout.step().await, "");
    rollout.make_unready("node2", 310);
    rollout.pass("node3-r1").await;
}

#[tokio::test]
async fn an_agent_stays_where_it_would_get_no_successor() {
    let rollout = rollout();
    let taints = json!([{"key": "reserved", "effect": "NoSchedule"}]);
    rollout.harness.edit("/api/v1/nodes/node1", |node| node["spec"]["taints"] = taints);
    rollout.pass("node2-r1").await;
    assert!(rollout.reason("node1-r1").contains("would not tolerate the taint reserved"));
}

#[tokio::test]
async fn a_check_that_is_outdated_or_cannot_run_deletes_no_agent() {
    let mut rollout = rollout();
    assert_eq!(rollout.step().await, "+node1-r1-check");
    rollout.set_containers("node1-r1-check", running("check", true, 0));
    rollout.change_template(3);
    assert_eq!(rollout.step().await, "+node2-r1-check -node1-r1-check");
    let unpulled = json!([{"name": "check", "state": {"waiting": {"reason": "ErrImagePull"}}}]);
    rollout.set_containers("node2-r1-check", unpulled);
    assert_eq!(rollout.step().await, "-node2-r1-check");
    assert_eq!(rollout.reason("node2-r1"), "the check cannot run: ErrImagePull");
    assert_eq!(rollout.step().await, "+node3-r1-check");
    rollout.edit("node3-r1-check", |pod| pod["metadata"]["creationTimestamp"] = json!(ago(310)));
    assert_eq!(rollout.step().await, "-node3-r1-check");
    assert_eq!(rollout.reason("node3-r1"), "the check did not finish within 5m");
}

#[tokio::test]
async fn a_second_pod_on_a_node_must_be_gone_before_an_agent_is_replaced() {
    let rollout = rollout();
    rollout.add_agent("node1", 0, running("agent", true, 60));
    rollout.edit("node1-r0", |pod| pod["metadata"]["deletionTimestamp"] = json!(ago(0)));
    assert_eq!(rollout.step().await, "");
    rollout.finish_deletions();
    rollout.pass("node1-r1").await;
}
