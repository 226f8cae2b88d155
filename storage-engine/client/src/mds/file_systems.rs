//! MDS calls for file systems.

use std::fmt;

use bytes::Bytes;
use curve_api::proto::mds_file_system_client::MdsFileSystemClient;
use curve_api::proto::{
    Bucket, Build, ChangeKeysRequest, CreateFileSystemRequest, DeleteFileSystemRequest, FileSystem,
    FileSystemRef, ListFileSystemsRequest, ListFileSystemsResponse, MountDefaults,
    SetMountDefaultsRequest, Tenant,
};
use curve_api::proto::{
    ChangePolicyRequest, FileSystemJobs, GetSourceRequest, JobProblem, ListCopiesRequest,
    ListJobsRequest, MetadataCopy, PolicyChange, RestoreFileSystemRequest, policy_change,
};
use curve_types::DEFAULT_POOL;

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::{VolumeBy, id_bytes};
use super::{MdsClient, MdsError, MdsErrorKind, request_id};

/// The newest layout of a bucket's objects that this build supports.
const BUCKET_LAYOUT: u32 = 1;

/// Where a file system stores its data: a pool, a bucket, or a pool from which lifecycle rules move
/// it to a bucket.
#[derive(Clone, PartialEq)]
pub struct FileStore {
    pub pool: Option<String>,
    pub bucket: Option<Bucket>,
    pub encrypted: bool,
}

impl FileStore {
    /// Checks the rules of the tenant that is to get the file system, before it is created.
    pub fn check_rules(&self, name: &str, tenant: &Tenant) -> Result<(), String> {
        let pool = self.pool.as_deref().or(self.bucket.is_none().then_some(DEFAULT_POOL));
        pool.map_or(Ok(()), |pool| tenant.check_pool(pool))?;
        tenant.check_encryption(name, self.encrypted)
    }

    pub fn of(file_system: &FileSystem) -> Self {
        let pool = Some(file_system.data_pool.clone()).filter(|pool| !pool.is_empty());
        let encrypted = !file_system.master_key.is_empty();
        Self { pool, bucket: file_system.bucket.clone(), encrypted }
    }

    /// Whether both name the same pool and objects. The MDS trims the values that it is given.
    pub fn is_same_place(&self, other: &Self) -> bool {
        fn place(Bucket { name, endpoint, region, prefix, .. }: &Bucket) -> [&str; 4] {
            [name, endpoint, region, prefix].map(|value| value.trim())
        }
        self.pool == other.pool
            && self.bucket.as_ref().map(place) == other.bucket.as_ref().map(place)
    }

    /// Whether both have the same keys and options, or no bucket.
    pub fn has_same_access(&self, other: &Self) -> bool {
        let access = |at: Bucket| (at.access_key, at.secret_key, at.options.unwrap_or_default());
        self.bucket.clone().map(access) == other.bucket.clone().map(access)
    }
}

/// `pool default`, `s3://BUCKET/PREFIX at ENDPOINT in REGION`, or both. Omits the credentials.
impl fmt::Display for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.pool {
            write!(f, "pool {name}{}", if self.bucket.is_some() { " and " } else { "" })?;
        }
        let Some(Bucket { name, prefix, endpoint, region, .. }) = &self.bucket else {
            return Ok(());
        };
        write!(f, "s3://{name}/{prefix}")?;
        let more = [("at", endpoint), ("in", region)];
        let mut given = more.into_iter().filter(|(_, value)| !value.is_empty());
        given.try_for_each(|(word, value)| write!(f, " {word} {value}"))
    }
}

impl MdsClient {
    pub async fn create_file_system(
        &self,
        name: &str,
        store: FileStore,
    ) -> Result<FileSystem, MdsError> {
        let (data_pool, encrypted) = (store.pool.unwrap_or_default(), store.encrypted);
        let bucket = store.bucket.map(|bucket| Bucket { layout: BUCKET_LAYOUT, ..bucket });
        let (name, request_id) = (name.to_owned(), request_id());
        let build = Some(Build::own());
        let request = CreateFileSystemRequest { name, request_id, data_pool, bucket, build };
        self.call("create file system", request, |channel, request| async move {
            let mut client = MdsFileSystemClient::new(channel);
            match encrypted {
                true => client.create_encrypted(request).await,
                false => client.create(request).await,
            }
        })
        .await
    }

    /// The metadata copies under a bucket's prefix: all of the file system whose name or id is
    /// `source`, or the newest of each if that is empty.
    pub async fn list_copies(
        &self,
        bucket: Bucket,
        source: &str,
    ) -> Result<Vec<MetadataCopy>, MdsError> {
        let request = ListCopiesRequest { bucket: Some(bucket), source: source.to_owned() };
        let reply = self.call_fencing("list copies", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).list_copies(request).await
        });
        Ok(reply.await?.copies)
    }

    /// Begins to restore a file system, whose policy then shows the progress. If it is that restore
    /// already, updates its keys, and has it take the objects over if that is asked for.
    pub async fn restore_file_system(
        &self,
        wanted: RestoreFileSystemRequest,
    ) -> Result<FileSystem, MdsError> {
        const STEP: &str = "restore file system";
        let mut found = match self.get_file_system(&*wanted.name).await {
            Err(error) if error.kind == MdsErrorKind::NotFound => {
                let request = RestoreFileSystemRequest { request_id: request_id(), ..wanted };
                let reply = self.call_fencing(STEP, request, |channel, request| async move {
                    MdsFileSystemClient::new(channel).restore(request).await
                });
                return reply.await;
            }
            found => found?,
        };
        let RestoreFileSystemRequest {
            name, bucket, source, copy, takes_over, skips_damaged, ..
        } = wanted;
        let there = FileStore::of(&found);
        let store = FileStore { pool: None, bucket, encrypted: there.encrypted };
        let restore = found.policy.clone().unwrap_or_default().restore.unwrap_or_default();
        let source = Some(source.trim()).filter(|source| !source.is_empty()).unwrap_or(&name);
        let is_wanted = |it: &MetadataCopy| it.is_of(source) && [0, it.number].contains(&copy);
        if !restore.copy.as_ref().is_some_and(is_wanted)
            || !there.is_same_place(&store)
            || skips_damaged != restore.skips_damaged
        {
            let message = format!(
                "file system {name:?} exists, and is not that restore: delete it, or choose another name"
            );
            return Err(MdsError { step: STEP, kind: MdsErrorKind::AlreadyExists, message });
        }
        if let Some(bucket) = store.bucket.clone().filter(|_| !there.has_same_access(&store)) {
            found = self.set_bucket_access(&name, bucket).await?;
        }
        if takes_over && !restore.takes_over {
            if copy == 0 {
                self.require_newest(store.bucket, restore.copy.unwrap_or_default()).await?;
            }
            found = self.change_policy(&found.id, policy_change::Kind::TakeOver(true)).await?;
        }
        Ok(found)
    }

    /// A takeover deletes the later copies, which the user may not know of.
    async fn require_newest(
        &self,
        bucket: Option<Bucket>,
        copy: MetadataCopy,
    ) -> Result<(), MdsError> {
        let origin = copy.origin_id().to_string();
        let all = self.list_copies(bucket.unwrap_or_default(), &origin).await?;
        let Some(newest) = all.last().filter(|newest| newest.number > copy.number) else {
            return Ok(());
        };
        let message = format!(
            "it was restored from copy {}, but the newest is {}: delete it and restore that one, \
             or name copy {0} to discard the later ones",
            copy.number, newest.number
        );
        Err(MdsError { step: "take over", kind: MdsErrorKind::FailedPrecondition, message })
    }

    /// Gives a file system in a pool a bucket for lifecycle moves.
    pub async fn add_bucket(&self, name: &str, bucket: Bucket) -> Result<FileSystem, MdsError> {
        let (name, bucket) = (name.to_owned(), Some(Bucket { layout: BUCKET_LAYOUT, ..bucket }));
        let request = CreateFileSystemRequest {
            name,
            request_id: request_id(),
            data_pool: String::new(),
            bucket,
            build: Some(Build::own()),
        };
        self.call("add bucket", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).add_bucket(request).await
        })
        .await
    }

    /// `id` is that of the file system.
    pub async fn change_policy(
        &self,
        id: &Bytes,
        change: policy_change::Kind,
    ) -> Result<FileSystem, MdsError> {
        let change = Some(PolicyChange { kind: Some(change) });
        let request = ChangePolicyRequest { id: id.clone(), request_id: request_id(), change };
        self.call("change the file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).change_policy(request).await
        })
        .await
    }

    /// The bucket of a file system's import, with its keys.
    pub async fn import_source(&self, id: &Bytes, import: u64) -> Result<Bucket, MdsError> {
        let request = GetSourceRequest { id: id.clone(), import };
        self.call("get the keys of an import", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).get_source(request).await
        })
        .await
    }

    /// The background jobs that a metaserver is to run.
    pub async fn file_system_jobs(
        &self,
        metaserver: &str,
        problems: Vec<JobProblem>,
    ) -> Result<Vec<FileSystemJobs>, MdsError> {
        let request = ListJobsRequest { metaserver: metaserver.to_owned(), problems };
        let reply = self.call("list jobs", request, |channel, request| async move {
            MdsFileSystemClient::new(channel)
                .max_decoding_message_size(ANSWER_BYTES_MAX)
                .list_jobs(request)
                .await
        });
        Ok(reply.await?.file_systems)
    }

    /// Changes the keys and options of a file system's bucket to those of `wanted`. Mounts switch
    /// as soon as their requests are denied or stall.
    pub async fn set_bucket_access(
        &self,
        name: &str,
        wanted: Bucket,
    ) -> Result<FileSystem, MdsError> {
        let step = "change bucket credentials";
        let Bucket { access_key, secret_key, options, .. } = wanted;
        let (name, request_id) = (name.to_owned(), request_id());
        let options = Some(options.unwrap_or_default());
        let request = ChangeKeysRequest { name, request_id, access_key, secret_key, options };
        self.call(step, request, |channel, request| async move {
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

    /// Raises a file system to the newest format. Only an MDS of version 0.3.0 has not done so itself.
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
        let found = self.call("get file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).get(request).await
        });
        let found = found.await?;
        MdsError::check_level("get file system", found.feature_level)?;
        Ok(found)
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
        let (name, accept_data_loss) = (name.to_owned(), self.accept_data_loss);
        let request = DeleteFileSystemRequest { name, request_id: request_id(), accept_data_loss };
        self.call("delete file system", request, |channel, request| async move {
            MdsFileSystemClient::new(channel).delete(request).await
        })
        .await
        .map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use curve_api::proto::BucketOptions;

    use super::*;

    fn in_bucket(bucket: Bucket) -> FileStore {
        FileStore { pool: None, bucket: Some(bucket), encrypted: false }
    }

    #[test]
    fn a_request_is_compared_with_what_the_mds_stores_for_it() {
        let bucket = Bucket { endpoint: "https://a".into(), ..Bucket::default() };
        let stored = in_bucket(Bucket { layout: BUCKET_LAYOUT, ..bucket.clone() });
        let compare = |change: fn(&mut Bucket)| {
            let mut wanted = bucket.clone();
            change(&mut wanted);
            let wanted = in_bucket(wanted);
            (stored.is_same_place(&wanted), stored.has_same_access(&wanted))
        };
        assert_eq!(compare(|at| at.endpoint += " "), (true, true));
        assert_eq!(compare(|at| at.options = Some(BucketOptions::default())), (true, true));
        assert_eq!(compare(|at| at.prefix += "b"), (false, true));
        assert_eq!(compare(|at| at.secret_key += "b"), (true, false));
        assert_eq!(compare(|at| at.options.get_or_insert_default().proxy += "b"), (true, false));
    }
}
