//! Reads the names, attributes and data of snapshots, which it addresses by their ids.

use std::ops::Range;

use bytes::Bytes;
use curve_api::file::ENTRIES_MAX;
use curve_api::file::query::{self, Query};
use curve_api::proto::{DirectoryEntry, FileAttributes, ListDirectory, ReadFile, SetQuota, Slice};
use curve_client::{DataKey, MdsClient, VolumeBy};
use curve_types::Ino;
use futures::future::try_join_all;

use super::{attach, in_time};
use crate::attachment::unique_node_name;
use crate::error::FsError;
use crate::inode::is_directory;
use crate::metadata::trash::TRASH;
use crate::metadata::{MetadataClient, clone, quota};
use crate::outage::Retry;

pub struct SnapshotReader {
    client: MetadataClient,
}

impl SnapshotReader {
    /// Attaches under a unique name that starts with `client`, so it fences no other attachment.
    pub async fn attach(mds: &MdsClient, by: VolumeBy, client: &str) -> Result<Self, FsError> {
        Self::attach_as(mds, by, &unique_node_name(client)).await
    }

    /// Fences any earlier attachment by the same `node`.
    pub(super) async fn attach_as(
        mds: &MdsClient,
        by: VolumeBy,
        node: &str,
    ) -> Result<Self, FsError> {
        Ok(Self { client: attach(mds, by, node).await? })
    }

    /// The same attachment, for taking and deleting snapshots, and for detaching.
    pub fn client(&self) -> &MetadataClient {
        &self.client
    }

    /// `None` if the file system is not encrypted.
    pub async fn backup_key(&self, mds: &MdsClient) -> Result<Option<DataKey>, FsError> {
        if !self.client.blocks().encryption.is_on() {
            return Ok(None);
        }
        Ok(Some(mds.backup_key(self.client.session().files.session()).await?))
    }

    pub(super) async fn query<Q: Query>(
        &self,
        snapshot: u64,
        ino: Ino,
        what: Q,
    ) -> Result<Q::Reply, FsError> {
        let files = self.client.session().files.at_snapshot(Some(snapshot));
        Ok(files.query(ino.partition(), what).await??)
    }

    pub async fn attributes(&self, snapshot: u64, ino: Ino) -> Result<FileAttributes, FsError> {
        self.query(snapshot, ino, query::Attributes(ino)).await
    }

    /// The entries after `cookie` with their attributes, and the cookie of the next page. Leaves out
    /// the trash, and unfinished clones and restores.
    pub async fn list(
        &self,
        snapshot: u64,
        ino: Ino,
        cookie: u64,
    ) -> Result<(Vec<DirectoryEntry>, Option<u64>), FsError> {
        self.client.session().files.throttle(1, 0).await;
        let list = ListDirectory {
            ino: ino.0,
            cookie,
            count_max: ENTRIES_MAX as u32,
            with_attributes: true,
            with_contents: false,
        };
        let page = self.query(snapshot, ino, query::List(list)).await?;
        let next = page.entries.get(ENTRIES_MAX - 1).map(|last| last.cookie);
        let complete = |mut entry: DirectoryEntry| async move {
            if entry.attributes.is_none() {
                entry.attributes = Some(self.attributes(snapshot, Ino(entry.ino)).await?);
            }
            Ok::<_, FsError>(entry)
        };
        let mut entries = try_join_all(page.entries.into_iter().map(complete)).await?;
        let has_quota = page.directory.is_some_and(|directory| directory.has_quota);
        entries.retain(|entry| {
            let is_trash = has_quota && entry.name == TRASH && is_directory(entry.mode);
            !is_trash && !entry.attributes.is_some_and(|it| clone::is_staging(&entry.name, &it))
        });
        Ok((entries, next))
    }

    /// The limits of a directory with a quota.
    pub async fn limits(&self, snapshot: u64, ino: Ino) -> Result<SetQuota, FsError> {
        quota::limits_in(self.client.session(), snapshot, ino).await
    }

    /// The target of a symbolic link.
    pub async fn target(&self, snapshot: u64, ino: Ino) -> Result<Bytes, FsError> {
        self.query(snapshot, ino, query::Target(ino)).await
    }

    /// The names and values of all extended attributes, which include the ACLs.
    pub async fn xattrs(&self, snapshot: u64, ino: Ino) -> Result<Vec<(Bytes, Bytes)>, FsError> {
        let mut all = Vec::new();
        for name in self.query(snapshot, ino, query::XattrNames(ino)).await? {
            let value = self.query(snapshot, ino, query::Xattr(ino, name.clone())).await?;
            all.push((name, value));
        }
        Ok(all)
    }

    /// The slices of the first parts of a range that have data: at least one part, if there is any.
    pub async fn slices(
        &self,
        snapshot: u64,
        ino: Ino,
        range: Range<u64>,
    ) -> Result<Vec<Slice>, FsError> {
        let read = ReadFile { ino: ino.0, at: range.start, len: range.end - range.start };
        Ok(self.query(snapshot, ino, query::Read(read)).await?.slices)
    }

    /// The data of a slice. It is valid only if its snapshot still exists afterwards, because a
    /// deleted block of a pool reads as zeroes. It bypasses the shared cache, and so evicts nothing.
    pub async fn read(&self, slice: &Slice) -> Result<Bytes, FsError> {
        self.client.session().files.throttle(0, slice.len.into()).await;
        if slice.is_inline() {
            return self.client.blocks().encryption.inline_data(slice).await;
        }
        let (blocks, uncached) = (self.client.blocks(), |_| std::future::ready(None));
        let get = || blocks.get(slice, uncached);
        in_time(Retry::new("read").run(get)).await
    }
}
