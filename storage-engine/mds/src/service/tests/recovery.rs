//! Requests for a forced recovery.

use super::*;

/// Reports a follower of `copyset`, or no replica. Returns the orders to recover.
async fn report_log(
    mds: &TestMds,
    server: &FakeChunkserver,
    copyset: CopysetId,
    log_end: Option<proto::LogEnd>,
) -> Vec<proto::RecoverReplica> {
    let replica = |end| proto::ReplicaReport {
        copyset: copyset.0,
        log_end: Some(end),
        has_other_voters: true,
        ..Default::default()
    };
    let replicas = Vec::from_iter(log_end.map(replica));
    let mut client = MdsDeviceClient::new(mds.channel(Role::Chunkserver, server.name));
    let request = proto::HeartbeatRequest { replicas, ..server.empty_heartbeat() };
    client.heartbeat(request).await.expect("a reply").into_inner().recover
}

/// Sends a request, which must succeed, and repeats `report` until the reply.
async fn recover_while<T>(
    mds: &TestMds,
    request: proto::RecoverCopysetsRequest,
    report: impl AsyncFn() -> T,
) {
    let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "admin"));
    let keep_running = async {
        loop {
            report().await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = keep_running => {}
        reply = admin.recover_copysets(request) => assert!(reply.is_ok(), "{reply:?}"),
    }
}

#[test]
fn a_server_that_has_just_stopped_is_not_chosen_as_the_survivor() {
    with_pool(async |mds, servers| {
        let copyset = *mds.node.state.read().copysets.keys().next().expect("a copyset");
        let report = async |server: &FakeChunkserver, index: Option<u64>| {
            let end =
                index.map(|index| proto::LogEnd { index, incomplete: true, ..Default::default() });
            report_log(&mds, server, copyset, end).await;
        };
        for (server, index) in servers.iter().zip([Some(5), Some(9), None]) {
            report(server, index).await;
        }

        let request =
            proto::RecoverCopysetsRequest { copysets: vec![copyset.0], ..Default::default() };
        recover_while(&mds, request, async || report(&servers[0], Some(5)).await).await;
        let recovered = mds.node.state.read().copysets[&copyset].clone();
        assert!(recovered.discarded.contains(&servers[1].device));
        assert_eq!(recovered.voters.first(), Some(&servers[0].device));
    });
}

#[test]
fn a_stalled_recovery_is_continued_on_request() {
    with_pool(async |mds, servers| {
        let copyset = *mds.node.state.read().copysets.keys().next().expect("a copyset");
        let report = async |config_index| {
            let end = proto::LogEnd { index: 9, config_index, ..Default::default() };
            for server in &servers[1..] {
                report_log(&mds, server, copyset, None).await;
            }
            let orders = report_log(&mds, &servers[0], copyset, Some(end)).await;
            Vec::from_iter(orders.iter().map(|order| order.expected_config_index))
        };
        let request = async |copysets, continued, config_index| {
            let request =
                proto::RecoverCopysetsRequest { copysets, continued, ..Default::default() };
            recover_while(&mds, request, async || report(config_index).await).await;
            report(config_index).await
        };
        report(3).await;
        assert!(request(vec![], vec![copyset.0], 3).await.is_empty(), "none has been started");
        assert_eq!(request(vec![copyset.0], vec![], 3).await, [3]);
        assert!(report(9).await.is_empty(), "its configuration has changed");
        assert_eq!(request(vec![], vec![copyset.0], 9).await, [9]);
    });
}

#[test]
fn a_request_for_another_survivor_is_refused_while_a_recovery_is_under_way() {
    with_pool(async |mds, servers| {
        let copyset = *mds.node.state.read().copysets.keys().next().expect("a copyset");
        let report = async |indexes: [Option<u64>; 3]| {
            for (server, index) in servers.iter().zip(indexes) {
                let end = index.map(|index| proto::LogEnd { index, ..Default::default() });
                report_log(&mds, server, copyset, end).await;
            }
        };
        let from = |server: &FakeChunkserver| proto::RecoverCopysetsRequest {
            copysets: vec![copyset.0],
            survivor: server.name.to_owned(),
            ..Default::default()
        };
        for indexes in [[Some(9), None, None], [Some(9), Some(20), None]] {
            report(indexes).await;
            recover_while(&mds, from(&servers[0]), async || report(indexes).await).await;
        }
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "admin"));
        let refusal = admin.recover_copysets(from(&servers[1])).await.expect_err("refused");
        assert!(refusal.message().contains("can be recovered only from"), "{refusal}");
    });
}
