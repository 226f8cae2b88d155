//! A forced recovery starts only from a server that is still running.

use super::*;

#[tokio::test]
async fn a_server_that_has_just_stopped_is_not_chosen_as_the_survivor() {
    let mds = TestMds::start(OUT_AFTER).await;
    let servers = formed_pool(&mds).await;
    let copyset = *mds.node.state.read().copysets.keys().next().expect("a copyset");
    let report = async |server: &FakeChunkserver, index: Option<u64>| {
        let replica = |index| proto::ReplicaReport {
            copyset: copyset.0,
            log_end: Some(proto::LogEnd { index, incomplete: true, ..Default::default() }),
            ..Default::default()
        };
        let replicas = Vec::from_iter(index.map(replica));
        let mut client = MdsDeviceClient::new(mds.channel(Role::Chunkserver, &server.name));
        let host = format!("host-of-{}", server.name);
        let request = proto::HeartbeatRequest { host, replicas, ..beat(server) };
        client.heartbeat(request).await.expect("a reply");
    };
    for (server, index) in servers.iter().zip([Some(5), Some(9), None]) {
        report(server, index).await;
    }

    let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "admin"));
    let request = proto::RecoverCopysetsRequest { copysets: vec![copyset.0] };
    let keep_running = async {
        loop {
            report(&servers[0], Some(5)).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = keep_running => {}
        reply = admin.recover_copysets(request) => assert!(reply.is_ok(), "{reply:?}"),
    }
    let recovered = mds.node.state.read().copysets[&copyset].clone();
    assert!(recovered.discarded.contains(&servers[1].device));
    assert_eq!(recovered.voters.first(), Some(&servers[0].device));
}
