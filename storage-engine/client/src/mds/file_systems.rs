//! MDS calls for file systems.

use std::fmt;

use curve_wire::proto::mds_file_system_client::MdsFileSystemClient;
use curve_wire::proto::{
    Bucket, ChangeKeysRequest, CreateFileSystemRequest, DeleteFileSystemRequest, FileSystem,
    FileSystemRef, ListFileSystemsRequest, ListFileSystemsResponse, MountDefaults,
    SetMountDefaultsRequest,
};

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::{VolumeBy, id_bytes};
use super::{MdsClient, MdsError, request_id};

/// The backend that stores a file system's file data.
#[derive(Clone, PartialEq)]
pub enum FileStore {
    Pool(String),
    Bucket(Bucket),
}

impl FileStore {
    pub fn of(file_system: &FileSystem) -> Self {
        let pool = || Self::Pool(file_system.data_pool.clone());
        file_system.bucket.clone().map_or_else(pool, Self::Bucket)
    }
}

/// `pool default`, or `s3://BUCKET/PREFIX at ENDPOINT in REGION`. Omits the credentials.
impl fmt::Display for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pool(name) => write!(f, "pool {name}"),
            Self::Bucket(Bucket { name, prefix, endpoint, region, .. }) => {
                write!(f, "s3://{name}/{prefix}")?;
                let more = [("at", endpoint), ("in", region)];
                let mut given = more.into_iter().filter(|(_, value)| !value.is_empty());
                given.try_for_each(|(word, value)| write!(f, " {word} {value}"))
            }
        }
    }
}

impl MdsClient {
    pub async fn create_file_system(
        &self,
        name: &str,
        store: FileStore,
    ) -> Result<FileSystem, MdsError> {
        let (data_pool, bucket) = match store {
            FileStore::Pool(name) => (name, None),
            FileStore::Bucket(bucket) => (String::new(), Some(bucket)),
        };
        let (name, request_id) = (name.to_owned(), request_id());
        let request = CreateFileSystemRequest { name, request_id, data_pool, bucket };
        self.call("create file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).create(request).await
        })
        .await
    }

    /// Changes the bucket credentials. Mounts switch as soon as the S3 server rejects the old ones.
    pub async fn change_keys(
        &self,
        name: &str,
        access_key: &str,
        secret_key: &str,
    ) -> Result<FileSystem, MdsError> {
        let request = ChangeKeysRequest {
            name: name.to_owned(),
            request_id: request_id(),
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
        };
        self.call("change bucket credentials", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).change_keys(request).await
        })
        .await
    }

    /// Sets the default options for future mounts.
    pub async fn set_mount_defaults(
        &self,
        name: &str,
        defaults: MountDefaults,
    ) -> Result<FileSystem, MdsError> {
        let (name, request_id) = (name.to_owned(), request_id());
        let request = SetMountDefaultsRequest { name, request_id, defaults: Some(defaults) };
        self.call("set mount defaults", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).set_mount_defaults(request).await
        })
        .await
    }

    pub async fn get_file_system(&self, by: impl Into<VolumeBy>) -> Result<FileSystem, MdsError> {
        let request = match by.into() {
            VolumeBy::Id(id) => FileSystemRef { id: id_bytes(id), ..FileSystemRef::default() },
            VolumeBy::Name(name) => FileSystemRef { name, ..FileSystemRef::default() },
        };
        self.call("get file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).get(request).await
        })
        .await
    }

    /// One page of file systems in order of name: those after `after_name` (empty: from the first),
    /// at most `limit` (0: 1000).
    pub async fn list_file_systems(
        &self,
        after_name: &str,
        limit: u32,
    ) -> Result<ListFileSystemsResponse, MdsError> {
        let request = ListFileSystemsRequest { after_name: after_name.to_owned(), limit };
        self.call("list file systems", request, |channel, request| async move {
            let client = MdsFileSystemClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).list(request).await
        })
        .await
    }

    /// Succeeds if the file system does not exist.
    pub async fn delete_file_system(&self, name: &str) -> Result<(), MdsError> {
        let request = DeleteFileSystemRequest { name: name.to_owned(), request_id: request_id() };
        self.call("delete file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).delete(request).await
        })
        .await
        .map(|_| ())
    }
}
