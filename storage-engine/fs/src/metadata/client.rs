//! A short-lived client for directories, quotas and snapshots, for programs that do not mount.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::file::{ENTRIES_MAX, mutation, query};
use curve_api::proto::{
    FileAttributes, FileQuota, FileSnapshot, ListDirectory, MakeFile, RemoveFile, SetQuota,
};
use curve_client::{MdsClient, VolumeBy, VolumeOptions};
use curve_types::Ino;

use super::paths;
use super::quota::{self, Space};
use super::session::{MetadataSession, PriorReplies};
use super::snapshots::{self, SnapshotError};
use super::{clone, delegation, lifecycle, tree};
use crate::attachment::{Attachment, unique_node_name};
use crate::blocks::BlockStore;
use crate::error::{FsError, if_exists};
use crate::request::Request;
use crate::tasks::Tasks;

/// A file system that is attached but not mounted. It buffers nothing: every mutation is committed
/// when its call returns.
pub struct MetadataClient(Arc<Shared>);

struct Shared {
    attachment: Attachment,
    session: Arc<MetadataSession>,
}

impl MetadataClient {
    /// Attaches under a unique name that starts with `client`, so it fences no other attachment.
    pub async fn attach_briefly(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        client: &str,
    ) -> Result<Self, FsError> {
        Self::attach(mds, by, &unique_node_name(client)).await
    }

    /// Fences any earlier attachment by the same `node`.
    pub(crate) async fn attach(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        node: &str,
    ) -> Result<Self, FsError> {
        Self::attach_with(mds, by, node, VolumeOptions::default()).await
    }

    /// Like [`Self::attach`], with the options of the session with the metaservers.
    pub(crate) async fn attach_with(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        node: &str,
        options: VolumeOptions,
    ) -> Result<Self, FsError> {
        let info = mds.get_file_system(by).await?;
        let attachment = Attachment::open(mds, &info, node, options).await?;
        let shared = Arc::new_cyclic(|owner: &Weak<Shared>| {
            let tasks = Tasks::new(owner.clone(), &info.name);
            let session = lifecycle::open(&attachment, &info, PriorReplies::default(), tasks, drop);
            Shared { attachment, session }
        });
        lifecycle::spawn_placement_refresh(&shared.session);
        Ok(Self(shared))
    }

    /// Ends the attachment. Best effort: sessions that cannot be ended expire.
    pub async fn detach(&self) {
        lifecycle::close(self.session()).await;
        self.0.attachment.close().await;
    }

    pub(crate) fn session(&self) -> &Arc<MetadataSession> {
        &self.0.session
    }

    pub(crate) fn blocks(&self) -> &Arc<BlockStore> {
        &self.0.attachment.blocks
    }

    pub async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        paths::child(self.session(), Request::INTERNAL, parent, name).await
    }

    /// The directory at a path from the root. Symbolic links are not followed.
    pub async fn directory(&self, path: &str) -> Result<Ino, FsError> {
        tree::resolve_directory(Ino::ROOT, path, |parent, name| self.look_up(parent, name)).await
    }

    pub async fn make(&self, args: MakeFile) -> Result<FileAttributes, FsError> {
        let parent = Ino(args.parent);
        let created = tree::create(self.session(), Request::INTERNAL, args).await?;
        delegation::acquire_if_useful(self.session(), Request::INTERNAL, parent).await;
        Ok(created)
    }

    /// The names in a directory.
    pub async fn names(&self, directory: Ino) -> Result<Vec<Bytes>, FsError> {
        let (mut names, mut cookie) = (Vec::new(), 0);
        loop {
            let count_max = ENTRIES_MAX as u32;
            let list = ListDirectory { ino: directory.0, cookie, count_max, ..Default::default() };
            let page =
                self.session().files.query(directory.partition(), query::List(list)).await??;
            let Some(last) = page.entries.last() else { return Ok(names) };
            cookie = last.cookie;
            names.extend(page.entries.into_iter().map(|entry| entry.name));
        }
    }

    /// Removes a directory and all its contents.
    pub async fn remove_tree(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        let kind = mutation::RemoveTree(RemoveFile { parent: parent.0, name });
        self.session().mutate(Request::INTERNAL, parent, kind).await
    }

    /// The limits and usage of a directory, if it has a quota.
    pub async fn quota(&self, directory: Ino) -> Result<Option<FileQuota>, FsError> {
        quota::get(self.session(), Request::INTERNAL, directory).await
    }

    pub async fn set_quota(&self, args: SetQuota) -> Result<(), FsError> {
        self.session().mutate(Request::INTERNAL, Ino(args.ino), mutation::SetQuota(args)).await
    }

    /// The space at an inode, limited by its enclosing quotas and by the file system's capacity.
    pub async fn space(&self, ino: Ino) -> Result<Space, FsError> {
        quota::space(self.session(), Request::INTERNAL, ino).await
    }
}

/// A writable copy of a snapshot.
#[derive(Clone, Copy)]
pub struct CloneRequest<'a> {
    pub snapshot: &'a str,
    /// Of the new directory, from the root.
    pub path: &'a str,
    /// Its quota; 0 for no limit, and `None` for that of the snapshot's directory.
    pub bytes_max: Option<u64>,
}

/// The names of a path, as `tree::resolve_directory` reads them.
fn names(path: &str) -> Vec<&str> {
    path.split('/').filter(|name| !name.is_empty()).collect()
}

fn absolute(names: &[&str]) -> String {
    format!("/{}", names.join("/"))
}

/// Snapshots and clones.
impl MetadataClient {
    async fn existing_directory(&self, path: &str) -> Result<Ino, SnapshotError> {
        let found = if_exists(self.directory(path).await)?;
        found.ok_or_else(|| SnapshotError::NoDirectory(path.to_owned()))
    }

    /// Snapshots the root or a quota directory, or returns its snapshot of that name. `volume` is
    /// the file volume that needs it, or empty.
    pub async fn create_snapshot(
        &self,
        name: &str,
        path: &str,
        volume: &str,
    ) -> Result<FileSnapshot, SnapshotError> {
        snapshots::check_new(name)?;
        let path = absolute(&names(path));
        let directory = self.existing_directory(&path).await?;
        if directory != Ino::ROOT && self.quota(directory).await?.is_none() {
            return Err(SnapshotError::NoQuota(path));
        }
        let (name, volume) = (name.to_owned(), volume.to_owned());
        let wanted =
            FileSnapshot { name, directory: directory.0, path, volume, ..FileSnapshot::default() };
        snapshots::create(self.session(), wanted).await
    }

    /// Gives a snapshot another name, which keeps it by itself, and returns that. Idempotent.
    pub async fn keep_snapshot(
        &self,
        snapshot: &FileSnapshot,
        name: &str,
        volume: &str,
    ) -> Result<FileSnapshot, SnapshotError> {
        snapshots::check_new(name)?;
        let named =
            FileSnapshot { name: name.to_owned(), volume: volume.to_owned(), ..snapshot.clone() };
        match snapshots::add_name(self.session(), named.clone()).await {
            Err(FsError::Refused(libc::ESTALE)) => {
                Err(SnapshotError::Missing(snapshot.name.clone()))
            }
            Err(FsError::Refused(libc::EEXIST)) => match self.snapshot(name).await? {
                Some(found) if found.id == snapshot.id => Ok(found),
                Some(FileSnapshot { name, path, .. }) => Err(SnapshotError::Exists { name, path }),
                None => Err(SnapshotError::Missing(name.to_owned())),
            },
            added => Ok(added.map(|()| named)?),
        }
    }

    pub async fn snapshot(&self, name: &str) -> Result<Option<FileSnapshot>, FsError> {
        snapshots::find(self.session(), name).await
    }

    /// All names of snapshots, oldest snapshot first.
    pub async fn snapshots(&self) -> Result<Vec<FileSnapshot>, FsError> {
        snapshots::list(self.session()).await
    }

    /// The file data that deleting the last name of a snapshot would free. `None` if the snapshot is
    /// gone, or the metaservers may be too old to count.
    pub async fn exclusive_bytes(&self, snapshot: &FileSnapshot) -> Result<Option<u64>, FsError> {
        if !self.session().placement.has_feature(Feature::ClaimPolicies) {
            return Ok(None);
        }
        match snapshots::exclusive_bytes(self.session(), snapshot).await {
            Err(FsError::Refused(libc::ESTALE)) => Ok(None),
            bytes => bytes.map(Some),
        }
    }

    /// Removes a name, and returns whether it existed. A snapshot ends with its last name. Fails
    /// with `EPERM` for that of a metadata copy.
    pub async fn delete_snapshot(&self, name: &str) -> Result<bool, FsError> {
        snapshots::check_not_reserved(name).map_err(|_| FsError::Refused(libc::EPERM))?;
        snapshots::delete(self.session(), name).await
    }

    /// Creates a quota directory with the files of a snapshot, and returns its usage. It resumes an
    /// interrupted clone to the same path, and fences one that is still running. `progress` gets
    /// the number of files copied so far, and an estimate of their total.
    pub async fn clone_snapshot(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        request: CloneRequest<'_>,
        progress: impl Fn(u64, u64),
    ) -> Result<FileQuota, SnapshotError> {
        let node = clone::node_name(&absolute(&names(request.path)));
        let client = Self::attach(mds, by, &node).await?;
        let cloned = client.clone_as(request, progress).await;
        client.detach().await;
        cloned
    }

    /// The limit on files for a new claim; 0 while such a limit would prevent delegations.
    pub fn claim_inodes_max(&self, size: u64) -> u64 {
        let has_limit = self.session().placement.has_feature(Feature::ClaimInodeLimits);
        if has_limit { quota::claim_inodes_max(size) } else { 0 }
    }

    /// Removes what an interrupted clone to this path has left.
    pub async fn discard_clone(&self, path: &str) -> Result<(), FsError> {
        let names = names(path);
        let Some((name, ancestors)) = names.split_last() else { return Ok(()) };
        match if_exists(self.directory(&absolute(ancestors)).await)? {
            Some(parent) => clone::discard(self.session(), parent, name.as_bytes()).await,
            None => Ok(()),
        }
    }

    async fn clone_as(
        &self,
        CloneRequest { snapshot, path, bytes_max }: CloneRequest<'_>,
        progress: impl Fn(u64, u64),
    ) -> Result<FileQuota, SnapshotError> {
        let (names, exists) = (names(path), || SnapshotError::TargetExists(path.to_owned()));
        let last = names.split_last().filter(|(name, _)| !matches!(**name, "." | ".."));
        let (name, ancestors) = last.ok_or_else(exists)?;
        let parent = self.existing_directory(&absolute(ancestors)).await?;
        let missing = || SnapshotError::Missing(snapshot.to_owned());
        let found = self.snapshot(snapshot).await?.ok_or_else(missing)?;
        let quota = found.quota.unwrap_or_default();
        let bytes_max = bytes_max.unwrap_or(quota.bytes_max);
        let inodes_max = quota::resized_inodes_max(&quota, bytes_max);
        let target = clone::Target { parent, name, bytes_max, inodes_max };
        match clone::run(self.session(), &found, target, |copied| progress(copied, quota.inodes))
            .await
        {
            Ok(()) => Ok(self.quota(self.directory(path).await?).await?.unwrap_or_default()),
            Err(FsError::Refused(libc::EEXIST)) => Err(exists()),
            Err(FsError::Refused(libc::ESTALE)) if self.snapshot(snapshot).await?.is_none() => {
                clone::discard(self.session(), parent, name.as_bytes()).await?;
                Err(missing())
            }
            Err(error) => Err(error.into()),
        }
    }
}
