//! Restoring an empty MDS group from the copy that a chunkserver registers with.

use super::*;
use crate::testing::Rng;

/// Names that exceed gRPC's default limit of 4 MiB even when compressed. Deflate finds no repetition
/// that is more than 32 KiB apart, so they can share their text.
fn incompressible_names() -> impl Iterator<Item = String> {
    let mut rng = Rng(1);
    let text = String::from_iter((0..64 << 10).map(|_| char::from(rng.below(128) as u8)));
    (0..80).map(move |number| format!("{number}{text}"))
}

#[test]
fn the_cluster_is_restored_from_a_chunkservers_copy() {
    with_pool(async |lost, mut servers| {
        create(&mut volumes(&lost, Role::Admin, "me"), "data").await;
        let attached = volumes(&lost, Role::Admin, "me").attach(attach("data", "node1")).await;
        let session = attached.expect("attach").into_inner();
        // Every response carries the copy until the chunkserver reports that version.
        let mut copy = servers[0].heartbeat().await.copy.expect("a copy");
        while copy.version < lost.node.state.read().version {
            sleep(HEARTBEAT_INTERVAL).await;
            copy = servers[0].heartbeat().await.copy.expect("a copy");
        }

        let mds = TestMds::start("mds-new").await;
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        let restore = |accept_data_loss| proto::RestoreClusterRequest {
            accept_data_loss,
            allow_stale: false,
        };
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
            build: Some(Build::own()),
            ..Default::default()
        };
        let refused = server.register(register(None)).await;
        expect_refusal(refused, Code::FailedPrecondition, "belongs to cluster");
        let refused = admin.restore_cluster(restore(true)).await;
        expect_refusal(refused, Code::FailedPrecondition, "(cs-0) has a copy of the state");
        server.register(register(Some(copy))).await.expect_err("refused");
        let status =
            admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
        assert!(status.messages[0].contains("`curve cluster restore`"), "{:?}", status.messages);
        let warned = admin.restore_cluster(restore(false)).await;
        expect_refusal(warned, Code::FailedPrecondition, "with 1 volumes; 1 of its 3 chunkservers");
        // Until the restore, no session of the old cluster is fenced and no device is wiped.
        let mut client = volumes(&mds, Role::Admin, "me");
        let unknown = client.renew_session(renewal(&session)).await;
        expect_refusal(unknown, Code::Unavailable, "serves another cluster");
        let (device_id, cluster_id) = (servers[0].device.to_wire(), session.cluster_id.clone());
        let damaged =
            server.give_up(proto::GiveUpRequest { device_id, cluster_id, reverted_at: None }).await;
        expect_refusal(damaged, Code::Unavailable, "serves another cluster");

        admin.restore_cluster(restore(true)).await.expect("restored");
        server.register(register(None)).await.expect("admitted");
        let fenced = client.renew_session(renewal(&session)).await;
        expect_refusal(fenced, Code::NotFound, "is fenced");
        let refused = admin.restore_cluster(restore(true)).await;
        expect_refusal(
            refused,
            Code::FailedPrecondition,
            "1 volumes and 3 chunkservers of its own",
        );
        let status =
            admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
        assert_eq!(status.cluster_id, session.cluster_id);
    });
}

#[test]
fn the_cluster_is_restored_from_a_large_saved_state() {
    with_mds(async |lost| {
        let save = async |mds: &TestMds, role| {
            let mut admin = MdsAdminClient::new(mds.channel(role, "me"));
            admin = admin.max_decoding_message_size(usize::MAX);
            admin.save_cluster(proto::SaveClusterRequest {}).await
        };
        expect_refusal(save(&lost, Role::Admin).await, Code::FailedPrecondition, "nothing to save");
        let servers = formed_pool(&lost).await;
        let volume = create(&mut volumes(&lost, Role::Admin, "me"), "data").await;
        let cluster_id = {
            let mut state = lost.node.state.write();
            let names = incompressible_names().map(|name| (name, 1));
            let id = VolumeId::from_wire(&volume.id).expect("an id");
            state.volumes.get_mut(&id).expect("the volume").directories.extend(names);
            state.cluster.as_ref().expect("formed").id.to_wire()
        };
        expect_refusal(save(&lost, Role::Operator).await, Code::PermissionDenied, "admin");
        let file = save(&lost, Role::Admin).await.expect("saved").into_inner().file;
        assert!(file.len() > 4 << 20);

        let mds = TestMds::start("mds-new").await;
        let restore = async |file: &[u8], accept_data_loss, allow_stale| {
            let options = Some(proto::RestoreClusterRequest { accept_data_loss, allow_stale });
            let request =
                proto::RestoreClusterFromFileRequest { file: file.to_vec().into(), options };
            MdsAdminClient::new(mds.channel(Role::Admin, "me"))
                .restore_cluster_from_file(request)
                .await
        };
        let refused = restore(&file, true, true).await;
        expect_refusal(refused, Code::FailedPrecondition, "no chunkserver of another cluster");
        let register = proto::RegisterRequest {
            name: "cs-0".to_owned(),
            host: "host-of-cs-0".to_owned(),
            address: servers[0].address.clone(),
            device_id: servers[0].device.to_wire(),
            cluster_id,
            request_id: request_id(),
            build: Some(Build::own()),
            ..Default::default()
        };
        let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        server.register(register.clone()).await.expect_err("refused");
        expect_refusal(restore(&file[..99], true, true).await, Code::InvalidArgument, "truncated");
        expect_refusal(
            restore(&file, true, false).await,
            Code::FailedPrecondition,
            "--allow-stale",
        );
        expect_refusal(
            restore(&file, false, true).await,
            Code::FailedPrecondition,
            "with 1 volumes",
        );
        assert!(restore(&file, true, true).await.expect("restored").into_inner().made_unix_ms > 0);
        server.register(register).await.expect("admitted");
        expect_refusal(restore(&file, true, true).await, Code::FailedPrecondition, "of its own");

        // The restored MDS sends the chunkserver a new copy, in pieces.
        let beat = servers[0].empty_heartbeat();
        let mut server = server.max_decoding_message_size(usize::MAX);
        loop {
            match server.heartbeat(beat.clone()).await.expect("heartbeat").into_inner().copy {
                Some(copy) => break assert!(copy.state.is_empty() && !copy.pieces.is_empty()),
                None => sleep(HEARTBEAT_INTERVAL).await,
            }
        }
    });
}
