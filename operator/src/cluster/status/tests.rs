use serde_json::json;

use super::*;
use crate::kubernetes::notice::Notice;
use crate::testing::fixtures::{at, engine, pod, stateful_set, validated_with};

struct Harness {
    old: CurveClusterStatus,
    engine: EngineStatus,
    blockers: Vec<Blocker>,
    second: i64,
}

impl Harness {
    fn healthy() -> Self {
        Self {
            old: CurveClusterStatus::default(),
            engine: Ok(engine()),
            blockers: Vec::new(),
            second: 100,
        }
    }

    fn context(&self) -> StatusContext<'_> {
        let now = at(self.second);
        StatusContext { generation: Some(4), old: &self.old, engine: &self.engine, now }
    }

    /// Computes and stores the next status. Returns it with the events for the change.
    fn reconcile(&mut self) -> (CurveClusterStatus, Vec<Notice>) {
        let mut set = stateful_set("demo-default", Some("default"));
        set.status.as_mut().expect("status").ready_replicas = Some(3);
        let pods: Vec<Pod> = (0..3).map(|i| pod("demo-default", i, "new")).collect();
        let inputs = StatusInputs {
            context: self.context(),
            stateful_sets: &[set],
            pods: &pods,
            has_earlier_data: None,
            blockers: &self.blockers,
        };
        let status = summarize(&validated_with(json!({})), &inputs);
        let events = plan_events(&self.old, &status);
        self.old = status.clone();
        (status, events)
    }
}

fn condition(status: &CurveClusterStatus, kind: &str) -> (String, String, String) {
    let condition = conditions_by_type(&status.conditions)[kind].clone();
    (condition.status, condition.reason, condition.message)
}

fn event_reasons(events: &[Notice]) -> Vec<&str> {
    events.iter().map(|event| event.reason).collect()
}

#[test]
fn a_healthy_cluster_is_ready_and_fills_the_printer_columns() {
    let (status, events) = Harness::healthy().reconcile();
    let columns =
        [status.phase.as_str(), &status.health, &status.disks, &status.capacity, &status.used];
    assert_eq!(columns, ["Ready", "OK", "3/3", "30Gi", "2%"]);
    assert_eq!(status.version, "0.1.0");
    assert_eq!(status.cluster_id, "07070707-0707-0707-0707-070707070707");
    assert_eq!(status.observed_generation, Some(4));
    let set = NodeSetStatus { name: "default".into(), count: 3, ready: 3, updated: 3 };
    assert_eq!(status.node_sets, [set]);
    assert_eq!(condition(&status, "Available").0, "True");
    assert_eq!(condition(&status, "Progressing").0, "False");
    let degraded = condition(&status, "Degraded");
    assert_eq!(degraded.0, "False");
    assert_eq!(degraded.2, "8 copysets are fully replicated, 3 chunkservers are up");
    assert_eq!(event_reasons(&events), ["Ready"]);
    for condition in &status.conditions {
        assert_eq!(condition.observed_generation, Some(4));
    }
}

#[test]
fn versions_are_counted_by_role_beside_the_feature_level() {
    use curve_api::proto::{Build, FeatureStatus, MemberBuild};
    let mut harness = Harness::healthy();
    harness.engine.as_mut().expect("a status").features = None;
    assert_eq!(harness.reconcile().0.feature_level, Some(0), "an MDS that reports no level");
    let member = |version: &str| {
        let build = Some(Build { version: version.into(), feature_level: 1 });
        MemberBuild { role: "mds".into(), name: String::new(), build }
    };
    harness.engine.as_mut().expect("a status").features = Some(FeatureStatus {
        level: 1,
        supported: 2,
        hold: Some(1),
        blocked_by: "held at level 1".into(),
        members: ["0.2.0", "0.3.0", "0.2.0"].map(member).into(),
    });
    let status = harness.reconcile().0;
    assert_eq!(
        (status.feature_level, &*status.feature_level_blocked_by),
        (Some(1), "held at level 1")
    );
    let counts: Vec<_> = status.versions.iter().map(|v| (&*v.role, &*v.version, v.count)).collect();
    assert_eq!(counts, [("mds", "0.2.0", 2), ("mds", "0.3.0", 1)]);
}

#[test]
fn loss_and_rebuild_are_reported_once_with_numbers() {
    let mut harness = Harness::healthy();
    harness.reconcile();
    let mut lost = engine();
    lost.health = Health::Warn.into();
    lost.devices[1].up = false;
    lost.devices[1].silent_ms = 10_000;
    (lost.copysets_whole, lost.copysets_degraded) = (0, 8);
    harness.engine = Ok(lost.clone());
    let (status, events) = harness.reconcile();
    assert_eq!((status.phase.as_str(), status.health.as_str()), ("Ready", "Warn"));
    assert_eq!(status.disks, "2/3");
    let (degraded, reason, message) = condition(&status, "Degraded");
    assert_eq!((degraded.as_str(), reason.as_str()), ("True", "ChunkserversDown"));
    assert!(
        message.starts_with("chunkserver demo-default-1 is down since 22:14:50 UTC"),
        "{message}"
    );
    assert!(message.contains("8 of 8 copysets are under-replicated"), "{message}");
    assert_eq!(event_reasons(&events), ["ChunkserverDown", "CopysetsDegraded"]);
    harness.second += 10;
    assert_eq!(event_reasons(&harness.reconcile().1), [] as [&str; 0]);

    // The replicas are rebuilt elsewhere while the chunkserver stays down.
    lost.devices[1].out = true;
    lost.devices[1].replicas = 0;
    (lost.copysets_whole, lost.copysets_degraded) = (8, 0);
    lost.health = Health::Ok.into();
    harness.engine = Ok(lost);
    let (status, events) = harness.reconcile();
    assert_eq!(condition(&status, "Degraded").0, "False");
    assert_eq!(event_reasons(&events), ["CopysetsWhole"]);
    assert!(events[0].message.contains("replicas of demo-default-1 were rebuilt"), "{events:?}");

    harness.engine = Ok(engine());
    let (status, events) = harness.reconcile();
    assert_eq!(event_reasons(&events), ["ChunkserverUp"]);
    assert!(status.down.is_empty());
}

#[test]
fn a_message_is_the_same_a_second_later() {
    let message =
        |a, b| format!("2 of 3 chunkservers down (one, since {a}; two, since {b}); add one");
    let expected = "2 of 3 chunkservers down (one; two); add one";
    assert_eq!(strip_elapsed_time(&message("00:02:13", "100:00:59")), expected);
    assert_eq!(strip_elapsed_time(&message("00:02:14", "100:01:00")), expected);
}

#[test]
fn a_device_that_came_back_blank_under_another_id_counts_as_up() {
    let mut harness = Harness::healthy();
    let mut status = engine();
    let mut old = status.devices[1].clone();
    (old.up, old.device_id) = (false, vec![99; 16].into());
    status.devices.push(old);
    harness.engine = Ok(status);
    let (status, _) = harness.reconcile();
    assert_eq!(status.disks, "3/3");
    assert!(status.down.is_empty());
}

#[test]
fn an_unreachable_mds_keeps_the_last_known_status() {
    let mut harness = Harness::healthy();
    harness.reconcile();
    harness.engine = Err("connection refused".into());
    let (status, events) = harness.reconcile();
    assert_eq!((status.phase.as_str(), status.health.as_str()), ("Progressing", "Unknown"));
    assert_eq!(status.capacity, "30Gi");
    assert!(!status.cluster_id.is_empty());
    let (available, reason, message) = condition(&status, "Available");
    assert_eq!((available.as_str(), reason.as_str()), ("False", "MdsUnreachable"));
    assert!(message.ends_with("connection refused"), "{message}");
    assert_eq!(condition(&status, "Degraded").0, "Unknown");
    assert_eq!(event_reasons(&events), ["MdsUnreachable"]);
}

#[test]
fn a_cluster_without_enough_nodes_is_pending() {
    let mut harness = Harness::healthy();
    harness.engine = Err("no mds pod has an address yet".into());
    harness.blockers = vec![Blocker::NotEnoughNodes("2 of 3 pods of mds are placed".into())];
    let (status, events) = harness.reconcile();
    assert_eq!(status.phase.as_str(), "Pending");
    let (progressing, reason, message) = condition(&status, "Progressing");
    assert_eq!((progressing.as_str(), reason.as_str()), ("True", "NotEnoughNodes"));
    assert_eq!(message, "2 of 3 pods of mds are placed");
    assert_eq!(event_reasons(&events), ["NotEnoughNodes"]);
}

#[test]
fn chunkservers_that_are_still_to_join_are_named() {
    let mut harness = Harness::healthy();
    let mut status = engine();
    status.devices.truncate(2);
    (status.copysets_whole, status.pools) = (0, Vec::new());
    harness.engine = Ok(status);
    let (status, _) = harness.reconcile();
    assert_eq!((status.phase.as_str(), status.disks.as_str()), ("Progressing", "2/3"));
    let (_, reason, message) = condition(&status, "Progressing");
    assert_eq!(reason, "Creating");
    assert_eq!(message, "1 of 3 servers have not registered yet: demo-default-2");
    assert_eq!(condition(&status, "Available").1, "NoPoolYet");
}

#[test]
fn copysets_without_quorum_make_the_cluster_unavailable() {
    let mut harness = Harness::healthy();
    harness.reconcile();
    let mut lost = engine();
    lost.health = Health::Error.into();
    (lost.copysets_whole, lost.copysets_unavailable) = (6, 2);
    harness.engine = Ok(lost);
    let (status, events) = harness.reconcile();
    assert_eq!(condition(&status, "Available").2, "2 of 8 copysets have no quorum");
    assert_eq!(status.health, "Error");
    assert_eq!(event_reasons(&events), ["CopysetsDegraded", "CopysetsUnavailable"]);
}

#[test]
fn a_filling_pool_is_reported_once_and_again_when_nearly_full() {
    let mut harness = Harness::healthy();
    harness.reconcile();
    let mut filling = |health: Health, sentence: &str| {
        let mut engine = engine();
        engine.health = health.into();
        engine.pools[0].fill = health.into();
        engine.messages = vec![sentence.to_owned()];
        harness.engine = Ok(engine);
        harness.reconcile()
    };
    let sentence = "pool \"default\" is filling up: 8 GiB of 10 GiB are used";
    let (status, events) = filling(Health::Warn, sentence);
    let (degraded, reason, message) = condition(&status, "Degraded");
    assert_eq!((degraded.as_str(), reason.as_str()), ("True", "PoolFillingUp"));
    assert_eq!((message.as_str(), events[0].message.as_str()), (sentence, sentence));
    assert_eq!(event_reasons(&events), ["PoolFillingUp"]);
    let (_, events) = filling(Health::Warn, "pool \"default\" is filling up: 8.1 GiB of 10 GiB");
    assert_eq!(event_reasons(&events), [] as [&str; 0]);
    let (status, events) = filling(Health::Error, "pool \"default\" is nearly full");
    assert_eq!(condition(&status, "Available").0, "True");
    assert_eq!(event_reasons(&events), ["PoolNearlyFull"]);
}

#[test]
fn a_refused_spec_fails_without_touching_what_is_known() {
    let mut harness = Harness::healthy();
    let (old, _) = harness.reconcile();
    let invalid = Invalid { field: "spec.x".into(), problem: "is odd".into() };
    let status = refuse(&harness.context(), &invalid);
    assert_eq!(status.phase.as_str(), "Failed");
    assert_eq!(status.capacity, "30Gi");
    assert_eq!(condition(&status, "Progressing").2, "spec.x: is odd");
    assert_eq!(event_reasons(&plan_events(&old, &status)), ["InvalidSpec"]);
}

#[test]
fn a_failure_to_reconcile_hides_no_failure_of_the_cluster() {
    let mut harness = Harness::healthy();
    let (old, _) = harness.reconcile();
    let status = interrupted(&harness.context(), "apply Secret x");
    assert_eq!((status.phase.as_str(), status.disks.as_str()), ("Ready", "3/3"));
    assert_eq!(event_reasons(&plan_events(&old, &status)), ["ReconcileError"]);

    let mut lost = engine();
    lost.health = Health::Error.into();
    lost.devices[1].up = false;
    (lost.copysets_whole, lost.copysets_degraded, lost.copysets_unavailable) = (0, 6, 2);
    harness.engine = Ok(lost);
    let invalid = Invalid { field: "spec.x".into(), problem: "is odd".into() };
    let (refused, interrupted) =
        (refuse(&harness.context(), &invalid), interrupted(&harness.context(), "apply Secret x"));
    assert_eq!(condition(&interrupted, "Progressing").2, "apply Secret x");
    assert_eq!((refused.phase.as_str(), interrupted.phase.as_str()), ("Failed", "Progressing"));
    for status in [refused, interrupted] {
        assert_eq!((status.health.as_str(), status.disks.as_str()), ("Error", "2/3"));
        assert_eq!(condition(&status, "Available").1, "CopysetsUnavailable");
        let (_, reason, message) = condition(&status, "Degraded");
        assert_eq!(reason, "CopysetsUnavailable");
        assert!(message.contains("after recovery.outAfter of downtime"), "{message}");
        let events = plan_events(&old, &status);
        assert!(event_reasons(&events).starts_with(&["ChunkserverDown", "CopysetsDegraded"]));
        assert!(event_reasons(&events).contains(&"CopysetsUnavailable"), "{events:?}");
    }

    harness.engine = Err("connection refused".into());
    let status = super::interrupted(&harness.context(), "apply Secret x");
    assert_eq!((status.phase.as_str(), status.health.as_str()), ("Progressing", "Unknown"));
    assert_eq!(condition(&status, "Available").1, "MdsUnreachable");
}

#[test]
fn a_second_reconciliation_changes_nothing() {
    let mut harness = Harness::healthy();
    let (first, _) = harness.reconcile();
    harness.second += 60;
    let (second, events) = harness.reconcile();
    assert_eq!(first, second);
    assert!(events.is_empty());
}

#[test]
fn a_cluster_with_only_a_local_pool_is_available() {
    for (replicas, available) in [(3, "False"), (1, "True")] {
        let mut status = engine();
        status.copysets_whole = 0;
        status.pools[0].pool.as_mut().expect("a pool").replicas = replicas;
        let (status, _) = Harness { engine: Ok(status), ..Harness::healthy() }.reconcile();
        assert_eq!(condition(&status, "Available").0, available, "{replicas} replicas");
    }
}
