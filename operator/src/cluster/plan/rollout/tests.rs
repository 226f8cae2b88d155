use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::*;
use crate::testing::fixtures::{at, engine, pod, stateful_set};

const LATER: i64 = 1000;

fn sets() -> Vec<StatefulSet> {
    vec![stateful_set("demo-mds", None), stateful_set("demo-default", Some("default"))]
}

fn pods(revision: &str) -> Vec<Pod> {
    let set = |name: &str| (0..3).map(|i| pod(name, i, revision)).collect::<Vec<_>>();
    [set("demo-mds"), set("demo-default")].concat()
}

const SETTLE: SignedDuration = SignedDuration::from_secs(15);

/// Plans a step with all nodes up.
fn plan(sets: &[StatefulSet], pods: &[Pod], engine: &EngineStatus, now: Timestamp) -> RolloutStep {
    plan_rollout(sets, pods, engine, &BTreeSet::new(), SETTLE, now)
}

/// A status in which this chunkserver's replicas were all rebuilt elsewhere.
fn replaced(ordinal: usize) -> EngineStatus {
    let mut status = engine();
    let device = &mut status.devices[ordinal];
    (device.up, device.out, device.replicas) = (false, true, 0);
    Ok(status)
}

fn set_updated(pod: &mut Pod) {
    pod.labels_mut().insert(REVISION_LABEL.into(), "new".into());
}

fn restart(pod: &str) -> RolloutStep {
    RolloutStep::Restart { pod: pod.into() }
}

fn reason(step: RolloutStep) -> String {
    match step {
        RolloutStep::Wait { reason } => reason,
        other => panic!("expected to wait, got {other:?}"),
    }
}

fn set_unready(pod: &mut Pod) {
    let conditions = pod.status.as_mut().expect("status").conditions.as_mut();
    conditions.expect("conditions")[0].status = "False".into();
}

#[test]
fn nothing_is_restarted_when_all_run_the_current_spec() {
    assert_eq!(plan(&sets(), &pods("new"), &Ok(engine()), at(LATER)), RolloutStep::Done);
}

#[test]
fn the_metadata_service_goes_first_and_its_leader_last() {
    let mut pods = pods("old");
    let mut order = Vec::new();
    while let RolloutStep::Restart { pod } = plan(&sets(), &pods, &Ok(engine()), at(LATER)) {
        let restarted = pods.iter_mut().find(|p| p.name_any() == pod).expect("a pod");
        set_updated(restarted);
        order.push(pod);
    }
    let expected = ["mds-1", "mds-2", "mds-0", "default-0", "default-1", "default-2"];
    assert_eq!(order, expected.map(|name| format!("demo-{name}")));
}

#[test]
fn the_next_pod_waits_for_whole_copysets() {
    let mut status = engine();
    (status.copysets_whole, status.copysets_degraded) = (5, 3);
    let step = plan(&sets(), &pods("old"), &Ok(status), at(LATER));
    assert_eq!(reason(step), "3 of 8 copysets are not fully replicated");
}

#[test]
fn the_next_pod_waits_for_a_chunkserver_that_is_down() {
    let mut status = engine();
    status.devices[1].up = false;
    let step = plan(&sets(), &pods("old"), &Ok(status.clone()), at(LATER));
    assert_eq!(reason(step), "chunkserver demo-default-1 is down");
    // Once its replicas are rebuilt, its pod no longer blocks the rollout.
    status.devices[1].out = true;
    status.devices[1].replicas = 0;
    let mut pods = pods("old");
    set_unready(&mut pods[4]);
    let step = plan(&sets(), &pods, &Ok(status), at(LATER));
    assert_eq!(step, restart("demo-mds-1"));
}

#[test]
fn the_next_pod_waits_until_the_last_one_has_settled() {
    let mut pods = pods("old");
    set_unready(&mut pods[3]);
    let step = plan(&sets(), &pods, &Ok(engine()), at(LATER));
    assert_eq!(reason(step), "demo-default-0 is not ready");
    let step = plan(&sets(), &self::pods("old"), &Ok(engine()), at(1));
    assert_eq!(reason(step), "demo-mds-0 has just become ready");
}

#[test]
fn nothing_healthy_is_restarted_while_the_metadata_service_is_silent() {
    let step = plan(&sets(), &pods("old"), &Err("timeout".into()), at(LATER));
    assert_eq!(reason(step), "the MDS is unreachable: timeout");
}

#[test]
fn a_pod_that_cannot_start_is_replaced_at_once() {
    let mut pods = pods("old");
    set_unready(&mut pods[5]);
    let waiting = json!([{
        "name": "chunkserver", "image": "x", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"waiting": {"reason": "ImagePullBackOff"}},
    }]);
    pods[5].status.as_mut().expect("status").container_statuses =
        serde_json::from_value(waiting).expect("statuses");
    let step = plan(&sets(), &pods, &Err("timeout".into()), at(LATER));
    assert_eq!(step, restart("demo-default-2"));
}

#[test]
fn the_rollout_waits_until_the_new_template_is_observed() {
    let mut sets = sets();
    sets[0].status.as_mut().expect("status").observed_generation = Some(1);
    let step = plan(&sets, &pods("old"), &Ok(engine()), at(LATER));
    assert_eq!(step, RolloutStep::Settling);
}

#[test]
fn an_updated_chunkserver_that_does_not_start_stops_the_rollout_also_once_it_was_replaced() {
    let mut pods = pods("old");
    pods[..4].iter_mut().for_each(set_updated);
    set_unready(&mut pods[3]);
    let expected = "demo-default-0 is updated but not ready";
    let mut down = engine();
    down.devices[0].up = false;
    (down.copysets_whole, down.copysets_degraded) = (0, 8);
    for engine in [Ok(down), replaced(0), Err("timeout".into())] {
        assert_eq!(reason(plan(&sets(), &pods, &engine, at(LATER))), expected);
    }
    // The rollout also stops if the pod cannot be created.
    pods.remove(3);
    let mut sets = sets();
    let spec = json!({"replicas": 3, "selector": {}, "template": {}});
    sets[1].spec = Some(serde_json::from_value(spec).expect("a spec"));
    assert_eq!(reason(plan(&sets, &pods, &replaced(0), at(LATER))), expected);
}

#[test]
fn a_replaced_pod_on_a_down_node_does_not_block_the_rollout() {
    let mut pods = pods("old");
    pods[..4].iter_mut().for_each(set_updated);
    set_unready(&mut pods[3]);
    let on_down_nodes = BTreeSet::from(["demo-default-0".to_owned()]);
    let plan =
        |pods: &[Pod]| plan_rollout(&sets(), pods, &replaced(0), &on_down_nodes, SETTLE, at(LATER));
    assert_eq!(plan(&pods), restart("demo-default-1"));
    // Likewise if the node failed before the update: its pod stays Terminating.
    pods[3] = pod("demo-default", 0, "old");
    set_unready(&mut pods[3]);
    assert_eq!(plan(&pods), restart("demo-default-0"));
    pods[3].metadata.deletion_timestamp = Some(Time(at(1)));
    assert_eq!(plan(&pods), restart("demo-default-1"));
    pods[4..].iter_mut().for_each(set_updated);
    assert_eq!(reason(plan(&pods)), "demo-default-0 is stopping");
}

#[test]
fn a_disk_that_was_dead_before_the_spec_changed_does_not_stop_the_rollout() {
    let mut pods = pods("old");
    pods[..4].iter_mut().for_each(set_updated);
    set_unready(&mut pods[3]);
    pods[3].metadata.creation_timestamp = Some(Time(at(LATER - 60)));
    let silent = |seconds: u64| {
        let mut engine = replaced(0);
        engine.as_mut().expect("answers").devices[0].silent_ms = seconds * 1000;
        engine
    };
    let step = plan(&sets(), &pods, &silent(70), at(LATER));
    assert_eq!(reason(step), "demo-default-0 is updated but not ready");
    let step = plan(&sets(), &pods, &silent(3600), at(LATER));
    assert_eq!(step, restart("demo-default-1"));
}

#[test]
fn a_server_that_never_starts_is_replaced_unless_the_new_spec_is_suspect() {
    let mut pods = pods("old");
    let starting = json!({
        "type": "ContainersReady", "status": "False", "lastTransitionTime": Time(at(LATER)),
    });
    pods[4].status = serde_json::from_value(json!({"conditions": [starting]})).expect("a status");
    let step = |pods: &[Pod], seconds| plan(&sets(), pods, &Ok(engine()), at(LATER + seconds));
    assert_eq!(reason(step(&pods, 59)), "demo-default-1 is not ready");
    assert_eq!(step(&pods, 60), restart("demo-default-1"));
    set_updated(&mut pods[0]);
    set_unready(&mut pods[0]);
    assert_eq!(reason(step(&pods, 60)), "demo-mds-0 is updated but not ready");
}
