//! Which clients may learn about a file system's bucket.

use curve_api::proto::mds_file_system_client::MdsFileSystemClient;
use curve_api::proto::{FileSystemRef, ListFileSystemsRequest};
use curve_types::{CHUNK_SIZE, DEFAULT_POOL};

use super::*;
use crate::log;
use crate::state::{FileSystem, Volume, VolumeKind};

#[test]
fn viewers_and_listings_get_no_credentials_of_a_bucket() {
    with_pool(async |mds, _servers| {
        let options =
            Some(log::BucketOptions { session_token: "hunter2".into(), ..Default::default() });
        // The bucket is never contacted.
        let endpoint = "http://s3.invalid".to_owned();
        let bucket = Some(log::Bucket { endpoint, options, ..Default::default() });
        {
            let mut state = mds.node.state.write();
            let (pool, _) = state.pools.by_name(DEFAULT_POOL).expect("formed");
            let kind =
                VolumeKind::FileSystem(Box::new(FileSystem { bucket, ..FileSystem::default() }));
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
    });
}
