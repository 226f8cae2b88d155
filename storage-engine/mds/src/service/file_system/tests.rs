//! Which clients may learn about a file system's bucket, through the gRPC service.

use std::time::Duration;

use curve_wire::proto::mds_file_system_client::MdsFileSystemClient;

use super::*;
use crate::state::{FileSystem, VolumeKind};
use crate::testing::{TestMds, formed_pool};

#[tokio::test]
async fn viewers_and_listings_get_no_credentials_of_a_bucket() {
    let mds = TestMds::start(Duration::from_secs(600)).await;
    formed_pool(&mds).await;
    let options =
        Some(log::BucketOptions { session_token: "hunter2".into(), ..Default::default() });
    // The bucket is never contacted.
    let endpoint = "http://127.0.0.1:1".to_owned();
    let bucket = Some(log::Bucket { endpoint, options, ..Default::default() });
    {
        let mut state = mds.node.state.write();
        let (pool, _) = state.pools.by_name(DEFAULT_POOL).expect("formed");
        let kind = VolumeKind::FileSystem(Box::new(FileSystem { bucket, ..FileSystem::default() }));
        let volume = Volume::empty("a".to_owned(), kind, pool, CHUNK_SIZE, 0);
        state.volumes.insert(VolumeId::random(), volume);
    }
    for role in [Role::Admin, Role::Viewer] {
        let mut client = MdsFileSystemClient::new(mds.channel(role, "me"));
        let request =
            FileSystemRef { name: "a".into(), build: Some(Build::own()), ..Default::default() };
        let found = client.get(request).await.expect("get");
        assert_eq!(format!("{found:?}").contains("hunter2"), role == Role::Admin);
        let listed = client.list(ListFileSystemsRequest::default()).await.expect("list");
        assert!(!format!("{listed:?}").contains("hunter2"));
    }
}
