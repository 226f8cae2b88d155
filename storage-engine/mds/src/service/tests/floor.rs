//! The floor of the feature levels: new and old states, and programs from before version 0.3.0.

use curve_api::proto::mds_file_system_client::MdsFileSystemClient;

use super::*;
use crate::plan::floor::QUIET_PERIOD;
use crate::state::State;

const REFUSAL: &str = "runs a version before 0.3.0: upgrade Curve there";

fn old_builds() -> [Option<Build>; 2] {
    [None, Some(Build { version: "0.2.0".to_owned(), feature_level: 1 })]
}

fn registration(build: Option<Build>) -> proto::RegisterRequest {
    let (name, host, address) = ("cs-0".into(), "h".into(), "cs-0:1".into());
    let request_id = request_id();
    proto::RegisterRequest { name, host, address, request_id, build, ..Default::default() }
}

fn formats(state: &State) -> Vec<u32> {
    state.volumes.values().filter_map(|volume| Some(volume.file_system()?.format)).collect()
}

/// Gives the leader a state of `level` with a file system of format 0.
fn install_old_state(mds: &TestMds, level: u32) {
    let mut state = mds.node.state.write();
    let (cluster, members) = (state.cluster.clone(), state.members.clone());
    *state = crate::state::tests::file_systems::with_file_system();
    (state.cluster, state.members, state.feature_level) = (cluster, members, level);
    assert_eq!(formats(&state), [0]);
}

#[test]
fn the_first_server_of_a_new_cluster_finds_the_newest_level_and_tls() {
    with_mds(async |mds| {
        assert_eq!(mds.node.state.read().feature_level, FLOOR);
        let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        let granted = server.register(registration(Some(Build::own()))).await.expect("granted");
        assert_eq!(granted.get_ref().feature_level, SUPPORTED);
        assert!(granted.get_ref().encryption().is_on());
    });
}

#[test]
fn a_leader_upgrades_file_systems_before_it_serves() {
    with_mds(async |mds| {
        install_old_state(&mds, FLOOR);
        mds.fail_over().await;
        assert_eq!(formats(&mds.node.state.read()), [1]);
    });
}

#[test]
fn an_old_state_is_raised_only_after_the_old_servers_have_stopped() {
    with_mds(async |mds| {
        install_old_state(&mds, 0);
        let device = *mds.node.state.read().devices.keys().next().expect("a device");
        let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "*"));
        let old_server = async {
            let beat =
                proto::HeartbeatRequest { device_id: device.to_wire(), ..Default::default() };
            for _ in 0..4 {
                sleep(Duration::from_millis(500)).await;
                server.heartbeat(beat.clone()).await.expect_err("it is not served");
            }
            let stopped = Instant::now();
            expect_refusal(server.heartbeat(beat).await, Code::Unavailable, "stop all servers");
            assert_eq!(mds.node.state.read().feature_level, 0);
            stopped
        };
        let ((), stopped) = tokio::join!(mds.fail_over(), old_server);
        assert_eq!(stopped.elapsed().as_secs(), QUIET_PERIOD.as_secs());
        let state = mds.node.state.read();
        assert_eq!((state.feature_level, formats(&state)), (FLOOR, vec![1]));
    });
}

#[test]
fn old_servers_and_clients_are_refused() {
    with_pool(async |mds, servers| {
        let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        let mut files = MdsFileSystemClient::new(mds.channel(Role::Admin, "me"));
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        for old in old_builds() {
            let (code, build) = (Code::FailedPrecondition, || old.clone());
            expect_refusal(server.register(registration(build())).await, code, REFUSAL);
            let beat = proto::HeartbeatRequest { build: build(), ..servers[0].empty_heartbeat() };
            expect_refusal(server.heartbeat(beat).await, code, REFUSAL);
            let attach = proto::AttachRequest { build: build(), ..attach("data", "node1") };
            expect_refusal(admin.attach(attach).await, code, REFUSAL);
            let create = proto::CreateFileSystemRequest { build: build(), ..Default::default() };
            expect_refusal(files.create(create).await, code, REFUSAL);
            let get = proto::FileSystemRef { build: build(), ..Default::default() };
            expect_refusal(files.get(get).await, code, REFUSAL);
        }
    });
}

#[test]
fn the_session_of_an_old_client_is_fenced_and_its_node_can_attach_again() {
    with_pool(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        admin.publish(publish("data", "node1")).await.expect("publish");
        let mut agent = volumes(&mds, Role::Agent, "node1");
        for build in old_builds() {
            let session = agent.attach(attach("data", "node1")).await.expect("attach").into_inner();
            let old = proto::RenewSessionRequest { build, ..renewal(&session) };
            expect_refusal(agent.renew_session(old).await, Code::NotFound, REFUSAL);
            expect_refusal(
                agent.renew_session(renewal(&session)).await,
                Code::NotFound,
                "at epoch",
            );
        }
    });
}

#[test]
fn a_hold_below_the_floor_is_refused() {
    with_mds(async |mds| {
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        let held =
            admin.hold_feature_level(proto::HoldFeatureLevelRequest { level: Some(1) }).await;
        expect_refusal(held, Code::InvalidArgument, "expected 2 or more");
    });
}
