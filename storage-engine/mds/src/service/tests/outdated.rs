//! An MDS whose state is older than what the servers know.

use super::*;

const OUTDATED: &str = "the MDS state is outdated: cs-0";

async fn expect_halt(mds: &TestMds, server: &FakeChunkserver) {
    let mut device = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
    expect_refusal(device.heartbeat(server.empty_heartbeat()).await, Code::Unavailable, OUTDATED);
    let attached = volumes(mds, Role::Admin, "me").attach(attach("data", "node1")).await;
    expect_refusal(attached, Code::Unavailable, OUTDATED);
    // The leader loop withdraws the topology when it ends.
    soon("the topology is withdrawn", || mds.node.topology.borrow().is_none()).await;
}

#[test]
fn a_replica_of_a_later_copyset_is_kept_and_stops_the_mds() {
    with_pool(async |mds, servers| {
        let last = mds.node.state.read().copysets.keys().max().copied().expect("copysets");
        let later = proto::ReplicaReport { copyset: last.0 + 1, ..Default::default() };
        let request =
            proto::HeartbeatRequest { replicas: vec![later], ..servers[0].empty_heartbeat() };
        let mut device = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        expect_refusal(device.heartbeat(request).await, Code::Unavailable, "has the later copyset");
        expect_halt(&mds, &servers[0]).await;
        // In a later term, it may have received the missing changes from another leader.
        mds.fail_over().await;
        device.heartbeat(servers[0].empty_heartbeat()).await.expect("serving again");
    });
}

#[test]
fn a_later_copy_stops_the_mds_even_if_its_state_then_reaches_that_version() {
    with_pool(async |mds, servers| {
        let with_copy =
            |copy_version| proto::HeartbeatRequest { copy_version, ..servers[0].empty_heartbeat() };
        let mut device = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        let version = mds.node.state.read().version;
        device.heartbeat(with_copy(version)).await.expect("the current version");
        let announced =
            proto::HeartbeatRequest { newest_copy_version: version + 1000, ..with_copy(0) };
        let refused = device.heartbeat(announced).await;
        expect_refusal(refused, Code::Unavailable, "later changes");
        mds.node.state.write().version += 1000;
        expect_halt(&mds, &servers[0]).await;
    });
}

#[test]
fn a_device_that_joined_later_stops_the_mds_but_one_of_another_cluster_does_not() {
    with_pool(async |mds, servers| {
        let newest = proto::MdsCopyStamp { version: 1 << 40, made_unix_ms: 1 };
        let register = |cluster: curve_types::ClusterId| proto::RegisterRequest {
            name: "cs-0".to_owned(),
            host: "host-of-cs-0".to_owned(),
            address: servers[0].address.clone(),
            device_id: curve_types::DeviceId::random().to_wire(),
            cluster_id: cluster.to_wire(),
            request_id: request_id(),
            build: Some(Build::own()),
            copy: Some(proto::MdsCopy { newest: Some(newest), ..Default::default() }),
            ..Default::default()
        };
        let mut device = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        let foreign = device.register(register(curve_types::ClusterId::random())).await;
        expect_refusal(foreign, Code::FailedPrecondition, "belongs to cluster");
        device.heartbeat(servers[0].empty_heartbeat()).await.expect("still serving");
        let own = mds.node.state.read().cluster.as_ref().expect("formed").id;
        expect_refusal(device.register(register(own)).await, Code::Unavailable, OUTDATED);
        expect_halt(&mds, &servers[0]).await;
    });
}
