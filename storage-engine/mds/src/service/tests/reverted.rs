//! What the MDS remembers of a server's WAL, and tells a server whose disk was reverted.

use super::*;
use crate::leader::reverted::plan_record;

fn client(mds: &TestMds) -> MdsDeviceClient<tonic::transport::Channel> {
    MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"))
}

fn cluster_id(mds: &TestMds) -> bytes::Bytes {
    mds.node.state.read().cluster.as_ref().expect("formed").id.to_wire()
}

/// Returns the known batch if the heartbeat is refused.
async fn report(mds: &TestMds, server: &FakeChunkserver, wal_batch: u64) -> Option<u64> {
    let request = proto::HeartbeatRequest { wal_batch, ..server.empty_heartbeat() };
    let response = client(mds).heartbeat(request).await.expect("a reply").into_inner();
    assert_eq!(response.host.is_empty(), response.known_wal_batch.is_some());
    response.known_wal_batch
}

fn registration(mds: &TestMds, server: &FakeChunkserver) -> proto::RegisterRequest {
    proto::RegisterRequest {
        name: "cs-0".to_owned(),
        host: "host-of-cs-0".to_owned(),
        address: server.address.clone(),
        device_id: server.device.to_wire(),
        cluster_id: cluster_id(mds),
        request_id: request_id(),
        build: Some(Build::own()),
        ..Default::default()
    }
}

async fn known_at_registration(mds: &TestMds, server: &FakeChunkserver) -> u64 {
    let reply = client(mds).register(registration(mds, server)).await;
    reply.expect("admitted").into_inner().known_wal_batch
}

fn wipe_request(mds: &TestMds, device: curve_types::DeviceId) -> proto::GiveUpRequest {
    proto::GiveUpRequest {
        device_id: device.to_wire(),
        cluster_id: cluster_id(mds),
        reverted_at: Some(0),
    }
}

#[test]
fn the_highest_batch_is_known_at_once_and_a_lower_one_gets_no_orders() {
    with_pool(async |mds, servers| {
        for (batch, refusal) in [(70, None), (70, None), (69, Some(70)), (0, None)] {
            assert_eq!(report(&mds, &servers[0], batch).await, refusal, "batch {batch}");
            assert_eq!(known_at_registration(&mds, &servers[0]).await, 70);
        }
    });
}

#[test]
fn the_batch_is_logged_once_for_the_next_leader() {
    with_pool(async |mds, servers| {
        report(&mds, &servers[0], 70).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(mds.node.with_view(plan_record), None);
        mds.fail_over().await;
        assert_eq!(known_at_registration(&mds, &servers[0]).await, 70);
        assert_eq!(report(&mds, &servers[0], 69).await, Some(70));
    });
}

#[test]
fn a_reverted_device_is_not_given_up_across_a_restore() {
    with_pool(async |mds, servers| {
        for device in [servers[0].device, curve_types::DeviceId::random()] {
            let request =
                proto::GiveUpRequest { reverted_at: Some(1), ..wipe_request(&mds, device) };
            expect_refusal(client(&mds).give_up(request).await, Code::NotFound, "was restored");
        }
    });
}

/// A backup of a server is started for a trial while the server itself runs.
#[test]
fn a_copy_neither_registers_nor_is_wiped_while_the_original_serves() {
    with_pool(async |mds, servers| {
        let address = "copy:7200".to_owned();
        let elsewhere = proto::RegisterRequest { address, ..registration(&mds, &servers[0]) };
        let mut copy = client(&mds);
        report(&mds, &servers[0], 70).await;
        expect_refusal(copy.register(elsewhere).await, Code::Unavailable, "is being served at");
        let running = async {
            loop {
                report(&mds, &servers[0], 70).await;
                sleep(Duration::from_millis(200)).await;
            }
        };
        let reply = tokio::select! {
            reply = copy.give_up(wipe_request(&mds, servers[0].device)) => reply,
            never = running => never,
        };
        expect_refusal(reply, Code::FailedPrecondition, "another process is serving");
    });
}
