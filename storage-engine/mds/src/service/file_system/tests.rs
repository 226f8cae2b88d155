//! Which clients may use a file system or learn about its bucket, through the gRPC service.

use std::time::Duration;

use curve_types::SessionId;
use curve_wire::proto::mds_file_system_client::MdsFileSystemClient;
use curve_wire::proto::mds_volume_client::MdsVolumeClient;
use curve_wire::tls;
use tonic::Code;
use tonic::transport::Channel;

use super::*;
use crate::log::answer;
use crate::state::{DEFAULT_POOL, FileSystem, VolumeKind};
use crate::testing::{TestMds, formed_pool, request_id};

/// An MDS at level 1 with the file system `a`, whose bucket is never contacted.
async fn with_file_system(layout: u32, options: Option<log::BucketOptions>) -> (TestMds, VolumeId) {
    let (mds, id) = (TestMds::start(Duration::from_secs(600)).await, VolumeId::random());
    formed_pool(&mds).await;
    mds.node.command(Kind::RaiseFeatureLevel(1)).await.expect("raise");
    let endpoint = "http://127.0.0.1:1".to_owned();
    let bucket = Some(log::Bucket { endpoint, layout, options, ..Default::default() });
    {
        let mut state = mds.node.state.write();
        let (pool, _) = state.pools.by_name(DEFAULT_POOL).expect("formed");
        let kind = VolumeKind::FileSystem(Box::new(FileSystem { bucket, ..FileSystem::default() }));
        state.volumes.insert(id, Volume::empty("a".to_owned(), kind, pool, CHUNK_SIZE, 0));
    }
    (mds, id)
}

#[tokio::test]
async fn the_first_release_gets_only_buckets_that_it_can_use() {
    let token = log::BucketOptions { session_token: "token".into(), ..Default::default() };
    for (layout, options, is_usable) in [(0, None, true), (1, None, false), (0, Some(token), false)]
    {
        let (mds, id) = with_file_system(layout, options).await;
        let mut client = MdsFileSystemClient::new(mds.channel(Role::Admin, "me"));
        let by_name = FileSystemRef { name: "a".into(), ..Default::default() };
        for old in [by_name, FileSystemRef { id: id.to_wire(), ..Default::default() }] {
            let refusal = client.get(old.clone()).await.err().map(|status| status.code());
            assert_eq!(refusal, (!is_usable).then_some(Code::FailedPrecondition));
            client.get(FileSystemRef { build: Some(Build::own()), ..old }).await.expect("new");
        }
        let listed = client.list(ListFileSystemsRequest::default()).await.expect("list");
        assert!(!format!("{:?}", listed.into_inner()).contains("\"token\""));
    }
}

async fn open_session(mds: &TestMds, id: VolumeId) -> SessionId {
    let open = log::OpenSession {
        volume_id: id.to_wire(),
        node: "node1".into(),
        shared: true,
        unpublished_allowed: true,
        ..Default::default()
    };
    let opened = mds.node.command(Kind::OpenSession(open)).await.expect("open");
    let answer::Kind::Session(opened) = opened else { panic!("{opened:?}") };
    SessionId(opened.id)
}

#[tokio::test]
async fn options_are_not_added_while_the_first_release_has_a_mount() {
    let (mds, id) = with_file_system(0, None).await;
    let (session, now) = (open_session(&mds, id).await, mds.node.now());
    mds.node.soft_state().on_renewal(session, now, None);
    mds.node.soft_state().session_builds.insert(session, Build::reported(None));
    let change = ChangeKeysRequest {
        name: "a".into(),
        request_id: request_id(),
        options: Some(proto::BucketOptions { virtual_hosted: true, ..Default::default() }),
        ..Default::default()
    };
    let mut client = MdsFileSystemClient::new(mds.channel(Role::Admin, "me"));
    let refused = client.change_keys(change).await.expect_err("an old mount");
    assert!(refused.message().contains("node1 runs version 0.1.0"), "{refused}");
    let upgraded = client.upgrade(FileSystemRef { name: "a".into(), ..Default::default() }).await;
    assert!(upgraded.expect_err("an old mount").message().contains("node1 runs version 0.1.0"));
}

#[tokio::test]
async fn an_upgraded_file_system_refuses_the_first_release() {
    let (mds, _) = with_file_system(0, None).await;
    let (mut client, old) = (
        MdsFileSystemClient::new(mds.channel(Role::Admin, "me")),
        FileSystemRef { name: "a".into(), ..Default::default() },
    );
    assert_eq!(client.upgrade(old.clone()).await.expect("no mounts").get_ref().format, 1);
    assert_eq!(client.get(old).await.expect_err("too old").code(), Code::FailedPrecondition);
}

/// A channel whose requests have the scheme that version 0.1.0 sends.
fn channel_of_the_first_release(mds: &TestMds) -> Channel {
    let origin = format!("https://{}", mds.address).parse().expect("a URI");
    let endpoint = tls::endpoint(&mds.address.to_string()).expect("an endpoint").origin(origin);
    let identity = mds.authority.issue(Role::Admin, "me").expect("an identity");
    tls::Certificates::from(&identity).mds_channel(&endpoint)
}

#[tokio::test]
async fn a_new_file_system_gets_a_format_that_its_creator_can_use() {
    // The formats for clients of 0.1.0, 0.2.0 and this build.
    let refused = Err(Code::FailedPrecondition);
    for (level, formats) in
        [(0, [Ok(0); 3]), (1, [refused, Ok(1), Ok(1)]), (2, [Ok(0), Ok(1), Ok(1)])]
    {
        let mds = TestMds::start(Duration::from_secs(600)).await;
        {
            let mut state = mds.node.state.write();
            let (cluster, members) = (state.cluster.clone(), state.members.clone());
            *state = crate::state::tests::file_systems::with_file_system();
            (state.cluster, state.members, state.feature_level) = (cluster, members, level);
        }
        let clients = [
            ("first", channel_of_the_first_release(&mds), None),
            ("second", mds.channel(Role::Admin, "me"), None),
            ("own", channel_of_the_first_release(&mds), Some(Build::own())),
        ];
        for ((name, channel, build), format) in clients.into_iter().zip(formats) {
            let (name, request_id) = (name.to_owned(), request_id());
            let request = CreateFileSystemRequest {
                name: name.clone(),
                request_id,
                build,
                ..Default::default()
            };
            let created = MdsFileSystemClient::new(channel).create(request).await;
            let created = created.map(|it| it.get_ref().format).map_err(|status| status.code());
            assert_eq!(created, format, "{name} at level {level}");
            assert_eq!(
                mds.node.state.read().volumes.file_system_by_name(&name).is_some(),
                format.is_ok()
            );
        }
    }
}

fn attach_of_the_first_release(id: VolumeId) -> proto::AttachRequest {
    let volume = Some(proto::VolumeRef { by: Some(proto::volume_ref::By::Id(id.to_wire())) });
    let (node, request_id) = ("node1".to_owned(), request_id());
    proto::AttachRequest { volume, node, request_id, shared: true, ..Default::default() }
}

#[tokio::test]
async fn the_first_release_never_has_a_session_of_an_upgraded_file_system() {
    let (mds, id) = with_file_system(0, None).await;
    let mut volumes = MdsVolumeClient::new(mds.channel(Role::Admin, "me"));
    // The client has read format 0, and attaches while an upgrade has found no sessions.
    let upgrading = mds.node.lock_volume(id).await;
    let attaching =
        tokio::spawn(async move { volumes.attach(attach_of_the_first_release(id)).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(mds.node.state.read().volumes[&id].sessions.is_empty());
    mds.node.command(Kind::UpgradeFileSystem(id.to_wire())).await.expect("upgrade");
    drop(upgrading);
    let refused = attaching.await.expect("no panic").expect_err("too old");
    assert!(refused.message().contains("cannot use file system format 1"), "{refused}");
    assert!(mds.node.state.read().volumes[&id].sessions.is_empty());
}

#[tokio::test]
async fn a_client_of_the_first_release_that_was_silent_during_an_upgrade_is_fenced() {
    let (mds, id) = with_file_system(0, None).await;
    let session = open_session(&mds, id).await;
    mds.node.command(Kind::UpgradeFileSystem(id.to_wire())).await.expect("upgrade");
    let cluster = crate::node::cluster_id(&mds.node.state.read()).expect("formed");
    let renewal = proto::RenewSessionRequest {
        cluster_id: cluster.to_wire(),
        volume_id: id.to_wire(),
        session: session.0,
        ..Default::default()
    };
    let mut volumes = MdsVolumeClient::new(mds.channel(Role::Admin, "me"));
    let fenced = volumes.renew_session(renewal.clone()).await.expect_err("too old");
    assert_eq!(fenced.code(), Code::NotFound, "{fenced}");
    let renewal = proto::RenewSessionRequest { build: Some(Build::own()), ..renewal };
    volumes.renew_session(renewal).await.expect("a newer client");
}

#[tokio::test]
async fn a_viewer_gets_no_credentials_of_a_bucket() {
    let token = log::BucketOptions { session_token: "hunter2".into(), ..Default::default() };
    let (mds, _) = with_file_system(1, Some(token)).await;
    for role in [Role::Admin, Role::Viewer] {
        let request =
            FileSystemRef { name: "a".into(), build: Some(Build::own()), ..Default::default() };
        let found =
            MdsFileSystemClient::new(mds.channel(role, "me")).get(request).await.expect("get");
        assert_eq!(format!("{found:?}").contains("hunter2"), role == Role::Admin);
    }
}
