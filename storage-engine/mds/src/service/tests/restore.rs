//! Restoring an empty MDS group from the copy that a chunkserver registers with.

use super::*;

#[tokio::test]
async fn a_copy_that_a_chunkserver_kept_brings_the_cluster_back() {
    let lost = TestMds::start(OUT_AFTER).await;
    let mut servers = formed_pool(&lost).await;
    create(&mut volumes(&lost, Role::Admin, "me"), "data").await;
    let attached = volumes(&lost, Role::Admin, "me").attach(attach("data", "node1")).await;
    let session = attached.expect("attach").into_inner();
    // Every response carries the copy until the chunkserver reports that version.
    let mut copy = servers[0].heartbeat().await.copy.expect("a copy");
    while copy.version < lost.node.state.read().version {
        tokio::time::sleep(Duration::from_millis(100)).await;
        copy = servers[0].heartbeat().await.copy.expect("a copy");
    }

    let mds = TestMds::start(OUT_AFTER).await;
    let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
    let restore = |accept_data_loss| proto::RestoreClusterRequest { accept_data_loss };
    let refused = admin.restore_cluster(restore(true)).await;
    expect_refusal(refused, Code::FailedPrecondition, "there is nothing to restore");
    let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
    let register = |copy| proto::RegisterRequest {
        name: "cs-0".to_owned(),
        host: "host-of-cs-0".to_owned(),
        address: servers[0].address.clone(),
        device_id: servers[0].device.to_wire(),
        cluster_id: session.cluster_id.clone(),
        request_id: request_id(),
        copy,
        ..Default::default()
    };
    let refused = server.register(register(None)).await;
    expect_refusal(refused, Code::FailedPrecondition, "belongs to cluster");
    let refused = admin.restore_cluster(restore(true)).await;
    expect_refusal(refused, Code::FailedPrecondition, "(cs-0) has a copy of the state");
    server.register(register(Some(copy))).await.expect_err("refused");
    let status = admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
    assert!(status.messages[0].contains("`curve cluster restore`"), "{:?}", status.messages);
    let warned = admin.restore_cluster(restore(false)).await;
    expect_refusal(warned, Code::FailedPrecondition, "with 1 volumes; 1 of its 3 chunkservers");
    // Until the restore, no session of the old cluster is fenced and no device is wiped.
    let mut client = volumes(&mds, Role::Admin, "me");
    let unknown = client.renew_session(renewal(&session)).await;
    expect_refusal(unknown, Code::Unavailable, "serves another cluster");
    let (device_id, cluster_id) = (servers[0].device.to_wire(), session.cluster_id.clone());
    let damaged = server.give_up(proto::GiveUpRequest { device_id, cluster_id }).await;
    expect_refusal(damaged, Code::Unavailable, "serves another cluster");

    admin.restore_cluster(restore(true)).await.expect("restored");
    server.register(register(None)).await.expect("admitted");
    let fenced = client.renew_session(renewal(&session)).await;
    expect_refusal(fenced, Code::NotFound, "is fenced");
    let refused = admin.restore_cluster(restore(true)).await;
    expect_refusal(refused, Code::FailedPrecondition, "1 volumes and 3 chunkservers of its own");
    let status = admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
    assert_eq!(status.cluster_id, session.cluster_id);
}
