//! What pods, claims and pools show while their IO waits.

use curve_api::proto::{
    CopysetStatus, FileSystem, Health, IoRates, ReplicaStatus, Session, Stall, Volume,
};

use super::node_loss::{HANDLE, file_source};
use super::*;
use crate::storage::pool;
use crate::storage::stalls::Reporter;
use crate::testing::fixtures::resource;

/// Removes the events, and returns them as `NAME REASON: NOTE`.
pub fn take_events(harness: &Harness) -> Vec<String> {
    let describe = |path: &String| {
        let event = harness.server.get(path).expect("there");
        harness.server.remove(path);
        let [name, reason, note] = [&event["regarding"]["name"], &event["reason"], &event["note"]]
            .map(|text| text.as_str().unwrap_or_default());
        format!("{name} {reason}: {note}")
    };
    harness.server.paths("/events/").iter().map(describe).collect()
}

fn shared<K: serde::de::DeserializeOwned>(object: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(object).expect("valid"))
}

/// Has the claims `db`, `files` and `static`, and a pod of each on two nodes, such as `db-node1`.
async fn report(reporter: &mut Reporter, harness: &Harness) -> Vec<String> {
    let mut by_name = file_source("static");
    by_name["volumeHandle"] = json!("static");
    by_name["volumeAttributes"] = json!({"cluster": "curve/demo", "fileSystem": "shared"});
    let block = json!({"driver": "block.csi.curve.io", "volumeHandle": HANDLE});
    let (mut volumes, mut pods) = (Vec::new(), Vec::new());
    for (claim, csi) in [("db", block), ("files", file_source("files")), ("static", by_name)] {
        let metadata = |name: &str| json!({"namespace": "app", "name": name, "uid": name});
        let spec = json!({"csi": csi, "claimRef": metadata(claim)});
        volumes.push(shared(json!({"spec": spec, "status": {"phase": "Bound"}})));
        for node in ["node1", "node2"] {
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
            let spec = json!({"nodeName": node, "containers": [], "volumes": [volume]});
            let metadata = metadata(&format!("{claim}-{node}"));
            pods.push(shared(json!({"metadata": metadata, "spec": spec})));
        }
    }
    take_events(harness);
    let cluster = shared(harness.server.get(CLUSTER).expect("there"));
    reporter.report(&[cluster], &volumes, &pods, &harness.context).await;
    take_events(harness)
}

fn session(node: &str, stall: Stall) -> Session {
    let rates = Some(IoRates { stall: stall.into(), ..IoRates::default() });
    Session { node: node.into(), rates, ..Session::default() }
}

fn assert_events(events: &[String], expected: &[&str]) {
    assert_eq!(events.len(), expected.len(), "{events:?}");
    for start in expected {
        assert!(events.iter().any(|event| event.starts_with(start)), "{start}: {events:?}");
    }
}

#[tokio::test]
async fn only_the_pods_and_claims_whose_io_hangs_are_told_why() {
    let (harness, mut reporter) = (Harness::running().await, Reporter::default());
    let serve = |sessions, mounts| {
        let (id, pool_name) = (vec![1; 16].into(), "default".to_owned());
        let volume = Volume { id, pool_name, sessions, ..Volume::default() };
        let (id, name) = (vec![2; 16].into(), "shared".to_owned());
        let file_system = FileSystem { id, name, mounts, ..FileSystem::default() };
        *harness.service.attached.lock() = (vec![volume], vec![file_system]);
    };
    let silent = |node| Session { last_seen_ms: 100_000, ..session(node, Stall::None) };
    serve(
        vec![session("node1", Stall::None)],
        vec![session("node1", Stall::None), silent("node1")],
    );
    assert_events(&report(&mut reporter, &harness).await, &[]);

    serve(vec![session("node1", Stall::Copyset), session("node2", Stall::None)], vec![]);
    let told = ["db IoStalled: IO waits for a quorum", "db-node1 IoStalled: claim db: IO waits"];
    assert_events(&report(&mut reporter, &harness).await, &told);
    assert_events(&report(&mut reporter, &harness).await, &[]);

    serve(vec![], vec![session("node1", Stall::FileData), silent("node2")]);
    let told = [
        "db IoResumed",
        "db-node1 IoResumed",
        "files IoStalled",
        "files-node1 IoStalled: claim files: IO waits for the file data",
        "files-node2 IoStalled: claim files: the Curve agent of node node2 is down",
        "static IoStalled",
        "static-node1 IoStalled",
        "static-node2 IoStalled",
    ];
    assert_events(&report(&mut reporter, &harness).await, &told);
}

#[tokio::test]
async fn pods_are_told_of_an_outage_of_the_mds_but_not_of_its_restart() {
    let (harness, mut reporter) = (Harness::running().await, Reporter::default());
    *harness.service.status.lock() = None;
    for (since, count) in [("2999-01-01T00:00:00Z", 0), ("2020-01-01T00:00:00Z", 9)] {
        harness.edit(CLUSTER, |cluster| {
            cluster["status"]["conditions"] = json!([{
                "type": "Available", "status": "False", "reason": "MdsUnreachable", "message": "",
                "lastTransitionTime": since,
            }]);
        });
        assert_eq!(report(&mut reporter, &harness).await.len(), count);
    }
}

#[tokio::test]
async fn a_pool_is_degraded_without_a_quorum_but_not_in_an_election() {
    let harness = Harness::running().await;
    let phase = async |health: Health, pool: &str, up: usize| {
        let copysets_unavailable = u32::from(health != Health::Warn);
        harness.serve(ClusterStatus { copysets_unavailable, health: health.into(), ..engine() });
        let replica = |index| ReplicaStatus { up: index < up, ..ReplicaStatus::default() };
        let (replicas, health) = ((0..3).map(replica).collect(), Health::Error.into());
        *harness.service.copysets.lock() =
            vec![CopysetStatus { pool: pool.into(), replicas, health, ..Default::default() }];
        let object = Arc::new(resource("default", json!({"cluster": "demo"})));
        let path = "/apis/curve.io/v1alpha1/namespaces/curve/curvepools/default";
        harness.server.put(path, json!(*object));
        pool::reconcile(object, harness.context.clone()).await.expect("reconciles");
        harness.server.get(path).expect("there")["status"]["phase"].clone()
    };
    assert_eq!(phase(Health::Error, "default", 2).await, "Ready");
    assert_eq!(phase(Health::Unknown, "default", 0).await, "Ready");
    assert_eq!(phase(Health::Error, "default", 1).await, "Degraded");
    assert_eq!(phase(Health::Error, "metadata", 1).await, "Ready");
    // The MDS only warns about a local volume whose chunkserver is down.
    assert_eq!(phase(Health::Warn, "default", 0).await, "Degraded");
    let events = take_events(&harness).join("\n");
    assert!(events.contains("default PoolDegraded: 1 of 1 copysets"), "{events}");
}

#[tokio::test]
async fn a_new_mds_leader_raises_no_alarm_before_it_has_heard_from_the_servers() {
    let harness = Harness::running().await;
    take_events(&harness);
    let (health, copysets_whole, copysets_unavailable) = (Health::Unknown.into(), 0, 8);
    let mut status = ClusterStatus { health, copysets_whole, copysets_unavailable, ..engine() };
    status.devices.iter_mut().for_each(|device| device.up = false);
    harness.serve(status);
    harness.reconcile().await;
    let events = take_events(&harness).join("\n");
    assert!(!events.contains("quorum") && !events.contains("is down"), "{events}");
    assert_eq!(harness.condition("Available").0, "Serving");
}
