//! Which clients learn about a bucket, through the gRPC service.

use std::time::Duration;

use curve_types::SessionId;
use curve_wire::proto::mds_file_system_client::MdsFileSystemClient;
use tonic::Code;

use super::*;
use crate::state::{State, VolumeKind};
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
        let (pool, _) = state.pool_by_name(DEFAULT_POOL).expect("formed");
        let volume = Volume::empty(VolumeKind::FileSystem.stored_name("a"), pool, CHUNK_SIZE, 0);
        state.volumes.insert(id, Volume { bucket, ..volume });
        // Decoding indexes the name.
        *state = State::decode(&state.encode()).expect("decode");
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

#[tokio::test]
async fn options_are_not_added_while_the_first_release_has_a_mount() {
    let (mds, id) = with_file_system(0, None).await;
    let open = log::OpenSession {
        volume_id: id.to_wire(),
        node: "node1".into(),
        shared: true,
        unpublished_allowed: true,
        ..Default::default()
    };
    let opened = mds.node.command(Kind::OpenSession(open)).await.expect("open");
    let answer::Kind::Session(opened) = opened else { panic!("{opened:?}") };
    let (session, now) = (SessionId(opened.id), mds.node.now());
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
