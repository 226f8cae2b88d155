//! The gRPC services over mutual TLS in simulated time, with the fixtures `leader` and `chunkserver`.

use std::time::Duration;

use curve_api::feature_level::{FLOOR, SUPPORTED};
use curve_api::proto::mds_admin_client::MdsAdminClient;
use curve_api::proto::mds_device_client::MdsDeviceClient;
use curve_api::proto::mds_topology_client::MdsTopologyClient;
use curve_api::proto::mds_volume_client::MdsVolumeClient;
use curve_api::proto::{self, Build, VolumeRef, volume_ref};
use curve_testbed::script;
use curve_types::{CopysetId, Epoch, SessionId, VolumeId};
use curve_wire::auth::{Principal, session_key};
use curve_wire::chunk::{ChunkError, Command};
use curve_wire::pki::{Authority, Role};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::chunkserver::{FakeChunkserver, HEARTBEAT_INTERVAL, formed_pool, heartbeats};
use self::leader::TestMds;
use crate::log::WireId;
use crate::log::command::Kind;
use crate::testing::{channel, peer, released, request_id};
use crate::view::DOWN_AFTER;

mod chunkserver;
mod consent;
mod file_systems;
mod floor;
mod keys;
mod leader;
mod lost_node;
mod manifests;
mod nodes;
mod outdated;
mod recovery;
mod restore;
mod reverted;
mod scrubs;
mod snapshots;

const MIB: u64 = 1 << 20;

/// Runs `test` with the MDS of a new cluster. See [`script::run`].
fn with_mds(test: impl AsyncFnOnce(TestMds) + Send + 'static) {
    script::run(async || test(TestMds::start("mds-0").await).await);
}

/// Like `with_mds`, once three chunkservers have formed the default pool.
fn with_pool(test: impl AsyncFnOnce(TestMds, Vec<FakeChunkserver>) + Send + 'static) {
    with_mds(async |mds| {
        let servers = formed_pool(&mds).await;
        test(mds, servers).await;
    });
}

/// Waits for background work of the leader, which is due within two runs of its schedulers.
async fn soon(what: &str, is_done: impl FnMut() -> bool) {
    timeout(Duration::from_secs(1), script::until_true(what, is_done)).await.expect(what);
}

fn by_name(name: &str) -> Option<VolumeRef> {
    Some(VolumeRef { by: Some(volume_ref::By::Name(name.to_owned())) })
}

fn volumes(mds: &TestMds, role: Role, name: &str) -> MdsVolumeClient<Channel> {
    MdsVolumeClient::new(mds.channel(role, name))
}

async fn create(client: &mut MdsVolumeClient<Channel>, name: &str) -> proto::Volume {
    let request = proto::CreateVolumeRequest {
        name: name.to_owned(),
        pool: String::new(),
        size: 64 * MIB,
        request_id: request_id(),
        ..Default::default()
    };
    client.create(request).await.expect("create").into_inner()
}

fn attach(name: &str, node: &str) -> proto::AttachRequest {
    proto::AttachRequest {
        build: Some(Build::own()),
        volume: by_name(name),
        node: node.to_owned(),
        request_id: request_id(),
        ..Default::default()
    }
}

fn renewal(session: &proto::Session) -> proto::RenewSessionRequest {
    proto::RenewSessionRequest {
        mounts: Vec::new(),
        build: Some(Build::own()),
        session: session.id,
        volume_id: session.volume_id.clone(),
        cluster_id: session.cluster_id.clone(),
        rates: None,
    }
}

fn publish(name: &str, node: &str) -> proto::PublishRequest {
    proto::PublishRequest {
        volume: by_name(name),
        node: node.to_owned(),
        request_id: request_id(),
        ..Default::default()
    }
}

/// Epochs that a copyset was told to enforce, in order.
fn fences(servers: &[FakeChunkserver]) -> Vec<(u32, u64)> {
    let mut fences = Vec::new();
    for server in servers {
        for (copyset, commands) in server.received.commands.lock().iter() {
            fences.extend(commands.iter().filter_map(|command| match command {
                Command::Fence { min_epoch, .. } => Some((*copyset, min_epoch.0)),
                _ => None,
            }));
        }
    }
    fences.sort_unstable();
    fences
}

fn expect_refusal<T: std::fmt::Debug>(
    answer: Result<tonic::Response<T>, Status>,
    code: Code,
    sentence: &str,
) {
    let status = answer.expect_err(sentence);
    assert_eq!(status.code(), code, "{}", status.message());
    assert!(status.message().contains(sentence), "{:?} should say {sentence:?}", status.message());
}

#[test]
fn an_attach_without_a_quorum_says_so_before_its_fence_gives_up() {
    with_pool(async |mds, servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        for server in servers {
            script::kill(server.name).await;
        }
        let started = Instant::now();
        let refused = admin.attach(attach("data", "node1")).await;
        expect_refusal(refused, Code::Unavailable, "has no quorum");
        assert_eq!(started.elapsed().as_secs(), 15);
    });
}

#[test]
fn a_volume_is_attached_only_once_every_copyset_refuses_older_epochs() {
    with_pool(async |mds, servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let volume = create(&mut admin, "data").await;
        let mut operator = volumes(&mds, Role::Operator, "operator");
        let refused = operator.attach(attach("data", "node1")).await;
        expect_refusal(
            refused,
            Code::PermissionDenied,
            "role operator may attach only file systems",
        );
        let first = admin.attach(attach("data", "node1")).await.expect("attach").into_inner();
        assert_eq!(first.epoch, Epoch::of_attachment(1).0);
        let all: Vec<_> = (1..=8).map(|copyset| (copyset, Epoch::of_attachment(1).0)).collect();
        assert_eq!(fences(&servers), all);
        assert_eq!(mds.node.encryption.mode(), proto::EncryptionMode::Required);
        let principal = Principal::Session {
            session: SessionId(first.id),
            volume: VolumeId::from_wire(&volume.id).expect("id"),
            epoch: Epoch(first.epoch),
            read_only: false,
        };
        assert_eq!(first.key[..], session_key(&mds.chunkserver_key, &principal).0);

        let refused = admin.attach(attach("data", "node2")).await;
        let sentence = "volume \"data\" is attached on node1 (session 1, last seen 0.";
        expect_refusal(refused, Code::FailedPrecondition, sentence);
        let force = proto::AttachRequest { force: true, ..attach("data", "node2") };
        let second = admin.attach(force.clone()).await.expect("force").into_inner();
        assert_eq!(second.epoch, Epoch::of_attachment(2).0);
        // A retry of the same request finds the same session and fences nothing again.
        let before = fences(&servers).len();
        let again = admin.attach(force).await.expect("retry").into_inner();
        assert_eq!((again.id, &again.key), (second.id, &second.key));
        assert_eq!(fences(&servers).len(), before);

        let fenced = admin.renew_session(renewal(&first)).await;
        expect_refusal(fenced, Code::NotFound, "session 1 is fenced");
        admin.renew_session(renewal(&again)).await.expect("renew");
        let detach = proto::DetachRequest {
            session: again.id,
            volume_id: volume.id.clone(),
            request_id: request_id(),
        };
        admin.detach(detach).await.expect("detach");
        admin.attach(attach("data", "node3")).await.expect("no session blocks it");
    });
}

/// Starts an attach that no copyset acknowledges, fails the leader over, and retries it.
async fn attach_over_a_change_of_leader(
    mds: &TestMds,
    servers: &mut [FakeChunkserver],
    admin: &mut MdsVolumeClient<Channel>,
    request: proto::AttachRequest,
) -> proto::Session {
    for server in servers.iter() {
        *server.received.refuse.lock() = Some(|_, _| Some(ChunkError::Unavailable));
    }
    let call = admin.attach(request.clone());
    assert!(timeout(Duration::from_millis(400), call).await.is_err(), "it waits");
    mds.fail_over().await;
    for server in servers {
        *server.received.refuse.lock() = None;
        server.heartbeat().await;
    }
    admin.attach(request).await.expect("retry").into_inner()
}

#[test]
fn a_fence_that_was_interrupted_is_finished_by_the_next_leader() {
    with_pool(async |mds, mut servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        let session =
            attach_over_a_change_of_leader(&mds, &mut servers, &mut admin, attach("data", "node1"))
                .await;
        assert_eq!((session.id, session.epoch), (1, Epoch::of_attachment(1).0));
        let told: std::collections::BTreeSet<_> = fences(&servers).into_iter().collect();
        assert_eq!(told.len(), 8);
    });
}

#[test]
fn a_revocation_that_was_interrupted_is_finished_by_the_next_leader() {
    with_pool(async |mds, mut servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        let shared = |node| proto::AttachRequest { shared: true, ..attach("data", node) };
        let first = admin.attach(shared("node1")).await.expect("attach").into_inner();
        admin.attach(shared("node2")).await.expect("attach");
        let again =
            attach_over_a_change_of_leader(&mds, &mut servers, &mut admin, shared("node1")).await;
        assert_eq!(again.epoch, first.epoch, "the other node's session goes on");
        let mut told = std::collections::BTreeSet::new();
        for server in &servers {
            for (copyset, commands) in server.received.commands.lock().iter() {
                for command in commands {
                    if let Command::Revoke { session, min_epoch, .. } = command {
                        assert_eq!(*session, SessionId(first.id));
                        assert_eq!(*min_epoch, Epoch(first.epoch).next_attachment());
                        told.insert(*copyset);
                    }
                }
            }
        }
        assert_eq!(told.len(), 8);
    });
}

#[test]
fn an_agent_can_use_only_volumes_published_to_its_node() {
    with_pool(async |mds, servers| {
        let mut csi = volumes(&mds, Role::Csi, "controller");
        let mut agent = volumes(&mds, Role::Agent, "node1");
        let mut other = volumes(&mds, Role::Agent, "node2");
        create(&mut csi, "data").await;

        let denied = agent.attach(attach("data", "node1")).await;
        expect_refusal(denied, Code::PermissionDenied, "not published to node1");
        csi.publish(publish("data", "node1")).await.expect("publish");
        let refused = csi.publish(publish("data", "node2")).await;
        expect_refusal(refused, Code::FailedPrecondition, "published exclusively to node1");
        let session = agent.attach(attach("data", "node1")).await.expect("attach").into_inner();
        let imposter = other.attach(attach("data", "node1")).await;
        expect_refusal(
            imposter,
            Code::PermissionDenied,
            "the certificate belongs to agent \"node2\"",
        );
        let get = VolumeRef { by: Some(volume_ref::By::Name("data".to_owned())) };
        agent.get(get.clone()).await.expect("its own");
        expect_refusal(other.get(get).await, Code::PermissionDenied, "not published to node2");
        let renew = renewal(&session);
        expect_refusal(
            other.renew_session(renew).await,
            Code::PermissionDenied,
            "node of the session",
        );

        let before = fences(&servers).len();
        let unpublish = proto::UnpublishRequest {
            volume: by_name("data"),
            node: "node1".to_owned(),
            request_id: request_id(),
        };
        csi.unpublish(unpublish.clone()).await.expect("unpublish");
        assert_eq!(fences(&servers).len(), before + 8, "what the node still had open is fenced");
        csi.unpublish(unpublish).await.expect("again");
        let gone = proto::UnpublishRequest { volume: by_name("nope"), ..Default::default() };
        csi.unpublish(gone).await.expect("a volume that is gone is published nowhere");
    });
}

#[test]
fn a_stripe_unit_is_validated_and_reaches_the_session() {
    with_pool(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let request = |stripe_unit| proto::CreateVolumeRequest {
            name: "data".to_owned(),
            size: 64 * MIB,
            request_id: request_id(),
            stripe_unit,
            ..Default::default()
        };
        expect_refusal(admin.create(request(5)).await, Code::InvalidArgument, "64Ki to 4Mi");
        admin.create(request(MIB)).await.expect("create");
        let session = admin.attach(attach("data", "node1")).await.expect("attach").into_inner();
        assert_eq!(session.stripe_unit, MIB);
    });
}

#[test]
fn an_attachment_learns_of_changed_limits_with_its_renewal() {
    with_pool(async |mds, _servers| {
        let mut csi = volumes(&mds, Role::Csi, "controller");
        let mut admin = volumes(&mds, Role::Admin, "me");
        let limits = proto::VolumeLimits { iops: Some(300), ..Default::default() };
        let request = proto::CreateVolumeRequest {
            name: "data".to_owned(),
            pool: String::new(),
            size: 64 * MIB,
            request_id: request_id(),
            limits: Some(limits),
            ..Default::default()
        };
        let volume = csi.create(request).await.expect("create").into_inner();
        assert_eq!(volume.limits.expect("told").iops, Some(300));
        let session = admin.attach(attach("data", "node1")).await.expect("attach").into_inner();
        assert_eq!(session.limits.expect("told").iops, Some(300));

        let set = proto::SetLimitsRequest {
            volume: by_name("data"),
            limits: Some(proto::VolumeLimits { write_iops: Some(50), ..Default::default() }),
            request_id: request_id(),
        };
        let changed = csi.set_limits(set.clone()).await.expect("set").into_inner();
        let told = changed.limits.expect("told");
        assert_eq!((told.iops, told.write_iops), (Some(300), Some(50)));
        let renewed = admin.renew_session(renewal(&session)).await.expect("renew").into_inner();
        assert_eq!(renewed.limits, Some(told));

        let mut agent = volumes(&mds, Role::Agent, "node1");
        expect_refusal(
            agent.set_limits(set).await,
            Code::PermissionDenied,
            "allowed roles are csi, admin",
        );
    });
}

#[test]
fn io_rates_are_shown_per_volume_and_in_total() {
    with_pool(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let rates = proto::IoRates { reads: 7, written_bytes: 5, ..Default::default() };
        for name in ["one", "other"] {
            create(&mut admin, name).await;
            let session = admin.attach(attach(name, "node1")).await.expect("attach").into_inner();
            let with_rates = proto::RenewSessionRequest { rates: Some(rates), ..renewal(&session) };
            admin.renew_session(with_rates).await.expect("renew");
            admin.renew_session(renewal(&session)).await.expect("too soon to say anything new");
        }
        let found = admin.get(by_name("one").expect("a name")).await.expect("get").into_inner();
        assert_eq!(found.sessions[0].rates, Some(rates));
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        let status =
            admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
        assert_eq!((status.attached_volumes, status.mounts), (2, 0));
        let all = proto::IoRates { reads: 14, written_bytes: 10, ..Default::default() };
        assert_eq!(status.rates, Some(all));
    });
}

#[test]
fn nodes_that_share_a_volume_share_its_limits() {
    with_pool(async |mds, _servers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        create(&mut admin, "data").await;
        let limits = Some(proto::VolumeLimits { iops: Some(300), ..Default::default() });
        let (volume, id) = (by_name("data"), request_id());
        let set = proto::SetLimitsRequest { volume, limits, request_id: id };
        admin.set_limits(set).await.expect("set");
        let shared = |node| proto::AttachRequest { shared: true, ..attach("data", node) };
        let iops = |limits: Option<proto::VolumeLimits>| limits.expect("told").iops;
        let first = admin.attach(shared("node1")).await.expect("attach").into_inner();
        assert_eq!(iops(first.limits), Some(300));
        let second = admin.attach(shared("node2")).await.expect("attach").into_inner();
        assert_eq!(iops(second.limits), Some(150));
        let renewed = admin.renew_session(renewal(&first)).await.expect("renew").into_inner();
        assert_eq!(iops(renewed.limits), Some(150));
        let detach = proto::DetachRequest {
            session: second.id,
            volume_id: second.volume_id,
            request_id: request_id(),
        };
        admin.detach(detach).await.expect("detach");
        let renewed = admin.renew_session(renewal(&first)).await.expect("renew").into_inner();
        assert_eq!(iops(renewed.limits), Some(300));
    });
}

#[test]
fn a_deleted_volume_disappears_from_its_copysets() {
    with_pool(async |mds, servers| {
        let mut csi = volumes(&mds, Role::Csi, "controller");
        create(&mut csi, "data").await;
        let delete = proto::DeleteVolumeRequest {
            volume: by_name("data"),
            request_id: request_id(),
            accept_data_loss: false,
        };
        csi.delete(delete.clone()).await.expect("delete");
        csi.delete(delete).await.expect("again");
        let missing = VolumeRef { by: Some(volume_ref::By::Name("data".to_owned())) };
        expect_refusal(csi.get(missing).await, Code::NotFound, "volume \"data\" does not exist");
        soon("it is forgotten", || mds.node.state.read().volumes.is_empty()).await;
        let deletes: usize = servers
            .iter()
            .flat_map(|server| server.received.commands.lock().clone().into_values())
            .flatten()
            .filter(|command| matches!(command, Command::DeleteVolume { .. }))
            .count();
        assert_eq!(deletes, 8);
    });
}

#[test]
fn the_data_volume_of_a_file_system_cannot_be_deleted_or_snapshotted() {
    with_mds(async |mds| {
        let id = curve_types::VolumeId::random();
        let kind = crate::state::VolumeKind::FileData;
        let data =
            crate::state::Volume::empty("home".into(), kind, curve_types::PoolId(1), 1 << 30, 0);
        mds.node.state.write().volumes.insert(id, data);
        let volume = Some(VolumeRef { by: Some(proto::volume_ref::By::Id(id.to_wire())) });
        let mut admin = volumes(&mds, Role::Admin, "me");
        let delete = proto::DeleteVolumeRequest {
            volume: volume.clone(),
            request_id: request_id(),
            accept_data_loss: false,
        };
        expect_refusal(admin.delete(delete).await, Code::InvalidArgument, "file system \"home\"");
        let snapshots = vec![proto::NewSnapshot { volume, name: "now".to_owned() }];
        let take = proto::CreateSnapshotsRequest { snapshots, request_id: request_id() };
        expect_refusal(admin.create_snapshots(take).await, Code::InvalidArgument, "file system");
    });
}

#[test]
fn each_role_may_make_only_its_own_requests() {
    with_mds(async |mds| {
        for role in
            [Role::Agent, Role::Chunkserver, Role::Metrics, Role::Operator, Role::Mds, Role::Viewer]
        {
            let create =
                proto::CreateVolumeRequest { request_id: request_id(), ..Default::default() };
            let refused = volumes(&mds, role, "x").create(create).await;
            expect_refusal(refused, Code::PermissionDenied, "allowed roles are csi, admin");
        }
        for role in [Role::Agent, Role::Csi, Role::Admin, Role::Metrics] {
            let mut client = MdsDeviceClient::new(mds.channel(role, "x"));
            let refused = client.register(proto::RegisterRequest::default()).await;
            expect_refusal(refused, Code::PermissionDenied, "allowed roles are chunkserver");
        }
        let mut metrics = MdsAdminClient::new(mds.channel(Role::Metrics, "prometheus"));
        let refused = metrics.get_status(proto::GetStatusRequest {}).await;
        expect_refusal(refused, Code::PermissionDenied, "role metrics may not make this request");
        let mut imposter = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-9"));
        let register = proto::RegisterRequest {
            name: "cs-0".to_owned(),
            address: "h:1".to_owned(),
            request_id: request_id(),
            ..Default::default()
        };
        let refused = imposter.register(register).await;
        expect_refusal(
            refused,
            Code::PermissionDenied,
            "the certificate belongs to chunkserver \"cs-9\"",
        );
    });
}

#[test]
fn an_unauthenticated_client_gets_no_connection() {
    with_mds(async |mds| {
        let stranger = Authority::generate("demo").expect("another authority of that name");
        let forged = stranger.issue(Role::Admin, "me").expect("identity");
        let mut client = MdsAdminClient::new(channel(mds.host, &forged));
        let answer = client.get_status(proto::GetStatusRequest {}).await;
        answer.expect_err("it does not trust the server");
        // It trusts the server, but has no certificate that the server trusts.
        let trusted = mds.authority.issue(Role::Admin, "me").expect("identity");
        let mixed = curve_wire::pki::Identity { ca_pem: trusted.ca_pem, ..forged };
        let mut client = MdsAdminClient::new(channel(mds.host, &mixed));
        let refused = client.get_status(proto::GetStatusRequest {}).await.expect_err("refused");
        assert_ne!(refused.code(), Code::PermissionDenied, "refused before any request is read");
        // A connection without TLS fails.
        let address = peer(mds.host).grpc;
        let endpoint = curve_wire::tls::endpoint(&address).expect("endpoint");
        let dial = tower::service_fn(move |_| {
            let address = address.clone();
            async move { curve_wire::net::connect(&address).await.map(TokioIo::new) }
        });
        let plain = endpoint.connect_with_connector(dial).await.expect("the port is open");
        let mut client = MdsAdminClient::new(plain);
        client.get_status(proto::GetStatusRequest {}).await.expect_err("refused");
    });
}

#[test]
fn malformed_requests_are_refused_by_field() {
    with_mds(async |mds| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let create = proto::CreateVolumeRequest { name: "x".to_owned(), ..Default::default() };
        let refused = admin.create(create).await;
        expect_refusal(refused, Code::InvalidArgument, "request_id has 0 bytes: expected 16");
        let by_id = VolumeRef { by: Some(volume_ref::By::Id(vec![1; 5].into())) };
        expect_refusal(admin.get(by_id).await, Code::InvalidArgument, "volume id has 5 bytes");
        let nothing = VolumeRef { by: None };
        expect_refusal(admin.get(nothing).await, Code::InvalidArgument, "volume is missing");

        let mut server = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "*"));
        let register = |address: &str, host: &str, device_id: Vec<u8>| proto::RegisterRequest {
            name: "cs-0".to_owned(),
            host: host.to_owned(),
            address: address.to_owned(),
            device_id: device_id.into(),
            build: Some(Build::own()),
            request_id: request_id(),
            ..Default::default()
        };
        let cases = [
            (register("nowhere", "h", vec![]), "address is \"nowhere\": expected HOST:PORT"),
            (register("h:0", "h", vec![]), "address is \"h:0\""),
            (register("h:1", "", vec![]), "host is \"\""),
            (register("h:1", "h", vec![1, 2]), "device_id has 2 bytes"),
        ];
        for (request, sentence) in cases {
            expect_refusal(server.register(request).await, Code::InvalidArgument, sentence);
        }
        let unknown =
            proto::HeartbeatRequest { device_id: vec![3; 16].into(), ..Default::default() };
        expect_refusal(server.heartbeat(unknown).await, Code::NotFound, "device 03030303");
    });
}

#[test]
fn a_watcher_receives_every_change_until_the_leader_changes() {
    with_mds(async |mds| {
        let mut client = MdsTopologyClient::new(mds.channel(Role::Agent, "node1"));
        let mut stream = client.watch(proto::WatchRequest {}).await.expect("watch").into_inner();
        let first = stream.message().await.expect("at once").expect("a map");
        assert!(first.copysets.is_empty());
        let servers = formed_pool(&mds).await;
        let mut last = first;
        while last.copysets.len() < 8 || last.copysets.iter().any(|c| c.leader.is_empty()) {
            let next = stream.message().await.expect("pushed").expect("a map");
            assert!(next.version > last.version);
            last = next;
        }
        assert_eq!(last.devices.expect("devices").devices.len(), servers.len());
        mds.fail_over().await;
        let ended = loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => break None,
                Err(status) => break Some(status),
            }
        };
        assert_eq!(ended.expect("told so").code(), Code::Unavailable);
    });
}

#[test]
fn a_new_leader_reports_no_server_as_down_before_its_next_heartbeat() {
    with_pool(async |mds, mut servers| {
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        admin.get_status(proto::GetStatusRequest {}).await.expect("it is connected");
        mds.fail_over().await;
        let late_heartbeats = async {
            sleep(Duration::from_millis(100)).await;
            futures::future::join_all(servers.iter_mut().map(FakeChunkserver::heartbeat)).await;
        };
        let (status, ()) =
            tokio::join!(admin.get_status(proto::GetStatusRequest {}), late_heartbeats);
        let status = status.expect("status").into_inner();
        assert_eq!((status.health(), status.copysets_whole), (proto::Health::Ok, 8));
    });
}

#[test]
fn a_server_is_not_down_before_its_first_heartbeat() {
    with_pool(async |mds, mut servers| {
        let _new = FakeChunkserver::start(&mds, "cs-3").await;
        for _ in 0..10 {
            sleep(HEARTBEAT_INTERVAL).await;
            heartbeats(&mut servers).await;
        }
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        let status =
            admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner();
        assert!(
            status.devices.len() == 3 && !status.messages.concat().contains("cs-3"),
            "{status:?}"
        );
    });
}

#[test]
fn status_messages_quantify_each_problem() {
    with_mds(async |mds| {
        let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
        let status = async |admin: &mut MdsAdminClient<Channel>| {
            admin.get_status(proto::GetStatusRequest {}).await.expect("status").into_inner()
        };
        let empty = status(&mut admin).await;
        assert_eq!(empty.health(), proto::Health::Warn);
        assert!(empty.messages[0].contains("3 different hosts, 0 are registered"));
        let mut servers = formed_pool(&mds).await;
        let healthy = status(&mut admin).await;
        assert_eq!((healthy.health(), healthy.messages.len()), (proto::Health::Ok, 0));
        assert_eq!((healthy.copysets_whole, healthy.devices.len(), healthy.mds.len()), (8, 3, 1));
        assert_eq!(healthy.pools[0].logical_capacity, (10u64 << 30) * 95 / 100);

        // The first chunkserver stops sending heartbeats.
        let stopped = Instant::now();
        while stopped.elapsed() <= DOWN_AFTER {
            assert!(!status(&mut admin).await.messages.concat().contains("down"));
            sleep(HEARTBEAT_INTERVAL).await;
            heartbeats(&mut servers[1..]).await;
        }
        let degraded = status(&mut admin).await;
        let sentence = "1 of 3 chunkservers down (cs-0, since 00:00:05)";
        assert!(degraded.messages[0].starts_with(sentence), "{:?}", degraded.messages);
        assert!(
            degraded.messages[0].contains("no other chunkserver can take the replicas of cs-0")
        );
        // The copysets that it led have no leader yet.
        assert!(degraded.copysets_degraded > 0 && degraded.copysets_whole == 0);
    });
}

#[test]
fn pools_are_created_listed_and_deleted() {
    with_mds(async |mds| {
        let mut admin = MdsAdminClient::new(mds.channel(Role::Operator, "operator"));
        let create = |replicas| proto::CreatePoolRequest {
            name: "fast".to_owned(),
            replicas,
            failure_domain: proto::FailureDomain::Zone.into(),
            device_class: "nvme".to_owned(),
            request_id: request_id(),
            overcommit_percent: 0,
            allows_single_replica: false,
        };
        expect_refusal(admin.create_pool(create(2)).await, Code::InvalidArgument, "replicas is 2");
        let pool = admin.create_pool(create(3)).await.expect("create").into_inner();
        assert_eq!(pool.failure_domain(), proto::FailureDomain::Zone);
        admin.create_pool(create(3)).await.expect("the same again");
        let raise = proto::CreatePoolRequest { overcommit_percent: 200, ..create(3) };
        let raised = admin.create_pool(raise).await.expect("raised").into_inner();
        assert_eq!((pool.overcommit_percent, raised.overcommit_percent), (100, 200));
        assert_eq!(pool.id, raised.id);
        expect_refusal(admin.create_pool(create(5)).await, Code::AlreadyExists, "other properties");
        let pools =
            admin.list_pools(proto::ListPoolsRequest {}).await.expect("list").into_inner().pools;
        assert_eq!(pools.len(), 2);
        let mut volumes = volumes(&mds, Role::Csi, "controller");
        let request = proto::CreateVolumeRequest {
            name: "data".to_owned(),
            pool: "fast".to_owned(),
            size: MIB,
            request_id: request_id(),
            ..Default::default()
        };
        expect_refusal(volumes.create(request).await, Code::Unavailable, "has no copysets yet");
        let delete =
            || proto::DeletePoolRequest { name: "fast".to_owned(), request_id: request_id() };
        admin.delete_pool(delete()).await.expect("delete");
        admin.delete_pool(delete()).await.expect("already gone");
    });
}

#[test]
fn a_server_below_the_feature_level_is_refused_also_by_heartbeat() {
    with_mds(async |mds| {
        mds.node.hold.store(Some(FLOOR)).expect("hold");
        let server = FakeChunkserver::start(&mds, "cs-0").await;
        let mut client = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        let beat =
            || proto::HeartbeatRequest { build: Some(released()), ..server.empty_heartbeat() };
        client.heartbeat(beat()).await.expect("level 2 is enough");
        mds.node.command(Kind::RaiseFeatureLevel(SUPPORTED)).await.expect("raised");
        expect_refusal(client.heartbeat(beat()).await, Code::FailedPrecondition, "upgrade cs-0");
    });
}

#[test]
fn replicas_of_a_deleted_pool_are_dropped() {
    with_pool(async |mds, mut servers| {
        assert!(servers[0].heartbeat().await.drop.is_empty());
        let hosted = servers[0].heartbeat().await.host;
        mds.node.command(Kind::DeletePool("default".to_owned())).await.expect("delete");
        let dropped = servers[0].heartbeat().await.drop;
        let ids: Vec<_> = hosted.iter().map(|host| CopysetId(host.copyset).0).collect();
        assert_eq!(dropped, ids);
    });
}

#[test]
fn a_leader_that_is_cut_off_takes_no_heartbeat_and_orders_nothing() {
    with_pool(async |mds, servers| {
        mds.cut_off();
        let unheard_of = proto::ReplicaReport { copyset: 99, ..Default::default() };
        let beat =
            proto::HeartbeatRequest { replicas: vec![unheard_of], ..servers[0].empty_heartbeat() };
        let mut client = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "cs-0"));
        expect_refusal(client.heartbeat(beat).await, Code::Unavailable, "no quorum");
        let soft_state = mds.node.soft_state();
        assert!(!soft_state.devices[&servers[0].device].replicas.contains_key(&CopysetId(99)));
    });
}
