//! MDS calls for file systems.

use std::fmt;

use curve_wire::proto::mds_file_system_client::MdsFileSystemClient;
use curve_wire::proto::{
    Bucket, BucketOptions, Build, ChangeKeysRequest, CreateFileSystemRequest,
    DeleteFileSystemRequest, FileSystem, FileSystemRef, ListFileSystemsRequest,
    ListFileSystemsResponse, MountDefaults, SetMountDefaultsRequest,
};

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::{VolumeBy, id_bytes};
use super::{MdsClient, MdsError, MdsErrorKind, request_id};

/// The newest layout of a bucket's objects that this build supports.
const BUCKET_LAYOUT: u32 = 1;
/// The feature level from which every MDS stores `BucketOptions`.
const BUCKET_OPTIONS_LEVEL: u32 = 1;

/// The backend that stores a file system's file data.
#[derive(Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "one value per request")]
pub enum FileStore {
    Pool(String),
    Bucket(Bucket),
}

impl FileStore {
    pub fn of(file_system: &FileSystem) -> Self {
        let pool = || Self::Pool(file_system.data_pool.clone());
        file_system.bucket.clone().map_or_else(pool, Self::Bucket)
    }

    /// Whether both name the same pool or objects. The MDS trims the values that it is given.
    pub fn is_same_place(&self, other: &Self) -> bool {
        fn place(Bucket { name, endpoint, region, prefix, .. }: &Bucket) -> [&str; 4] {
            [name, endpoint, region, prefix].map(|value| value.trim())
        }
        match (self, other) {
            (Self::Bucket(one), Self::Bucket(other)) => place(one) == place(other),
            _ => self == other,
        }
    }

    /// Whether both have the same keys and options, or are pools.
    pub fn has_same_access(&self, other: &Self) -> bool {
        let access = |store: &Self| match store.clone() {
            Self::Pool(_) => None,
            Self::Bucket(at) => {
                Some((at.access_key, at.secret_key, at.options.unwrap_or_default()))
            }
        };
        access(self) == access(other)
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
            FileStore::Bucket(bucket) => {
                self.require_options("create file system", &bucket).await?;
                (String::new(), Some(Bucket { layout: BUCKET_LAYOUT, ..bucket }))
            }
        };
        let (name, request_id) = (name.to_owned(), request_id());
        let request = CreateFileSystemRequest { name, request_id, data_pool, bucket };
        self.call("create file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).create(request).await
        })
        .await
    }

    /// Changes the keys and options of a file system's bucket to those of `wanted`. Mounts switch
    /// as soon as their requests are denied or stall.
    pub async fn set_bucket_access(
        &self,
        name: &str,
        wanted: Bucket,
    ) -> Result<FileSystem, MdsError> {
        let step = "change bucket credentials";
        self.require_options(step, &wanted).await?;
        let Bucket { access_key, secret_key, options, .. } = wanted;
        let (name, request_id) = (name.to_owned(), request_id());
        let options = Some(options.unwrap_or_default());
        let request = ChangeKeysRequest { name, request_id, access_key, secret_key, options };
        self.call(step, request, |channel, request| async move {
            MdsFileSystemClient::new(channel).change_keys(request).await
        })
        .await
    }

    /// Fails if the bucket has options and the MDS may be of version 0.1.0, which would drop them.
    async fn require_options(&self, step: &'static str, bucket: &Bucket) -> Result<(), MdsError> {
        if bucket.options.as_ref().is_none_or(|options| *options == BucketOptions::default()) {
            return Ok(());
        }
        let level = self.status().await?.features.map_or(0, |features| features.level);
        if level >= BUCKET_OPTIONS_LEVEL {
            return Ok(());
        }
        let message = format!(
            "virtual-hosted addressing, a CA, a proxy and temporary credentials need feature level \
             {BUCKET_OPTIONS_LEVEL}, but the cluster is at level {level}: finish its upgrade"
        );
        Err(MdsError { step, kind: MdsErrorKind::FailedPrecondition, message })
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

    /// Raises a file system to the newest format, which older clients cannot use.
    pub async fn upgrade_file_system(&self, name: &str) -> Result<FileSystem, MdsError> {
        let request = FileSystemRef { name: name.to_owned(), ..FileSystemRef::default() };
        self.call("upgrade file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).upgrade(request).await
        })
        .await
    }

    pub async fn get_file_system(&self, by: impl Into<VolumeBy>) -> Result<FileSystem, MdsError> {
        let request = match by.into() {
            VolumeBy::Id(id) => FileSystemRef { id: id_bytes(id), ..FileSystemRef::default() },
            VolumeBy::Name(name) => FileSystemRef { name, ..FileSystemRef::default() },
        };
        let request = FileSystemRef { build: Some(Build::own()), ..request };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_compared_with_what_the_mds_stores_for_it() {
        let bucket = Bucket { endpoint: "https://a".into(), ..Bucket::default() };
        let stored = FileStore::Bucket(Bucket { layout: BUCKET_LAYOUT, ..bucket.clone() });
        let compare = |change: fn(&mut Bucket)| {
            let mut wanted = bucket.clone();
            change(&mut wanted);
            let wanted = FileStore::Bucket(wanted);
            (stored.is_same_place(&wanted), stored.has_same_access(&wanted))
        };
        assert_eq!(compare(|at| at.endpoint += " "), (true, true));
        assert_eq!(compare(|at| at.options = Some(BucketOptions::default())), (true, true));
        assert_eq!(compare(|at| at.prefix += "b"), (false, true));
        assert_eq!(compare(|at| at.secret_key += "b"), (true, false));
        assert_eq!(compare(|at| at.options.get_or_insert_default().proxy += "b"), (true, false));
    }
}
