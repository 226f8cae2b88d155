//! Builds a writable copy of a snapshot that shares its blocks.
//!
//! The client lists the snapshot's directories, and the partitions copy the entries. The tree grows
//! in a *staging* directory that only root can enter, and is renamed once it is complete. Every step
//! can be repeated, so a new attempt resumes by walking the snapshot again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::{CLONED_ENTRIES_MAX, ENTRIES_MAX, mutation, query};
use curve_api::proto::{
    CloneFiles, FileAttributes, FileName, FileSnapshot, ListDirectory, MakeFile, RemoveFile,
    RenameFile, SetAttributes, SetQuota,
};
use curve_types::Ino;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;

use super::session::MetadataSession;
use super::trash::TRASH;
use super::{paths, quota, tree};
use crate::attachment::digest;
use crate::error::{FsError, if_exists, malformed};
use crate::inode::is_directory;
use crate::request::Request;

/// Precedes the clone's name in that of its staging directory.
pub const STAGING_PREFIX: &str = ".curve-clone.";
/// The name of a restored directory within its staging directory.
pub const RESTORED: &str = "restore";
const STAGING_MODE: u32 = libc::S_IFDIR | 0o700;
/// Pages in progress. Their mutations share the syncs of the log.
const CONCURRENCY: usize = 32;

/// Where a clone goes, and its quota; 0 is unlimited.
pub struct Target<'a> {
    pub parent: Ino,
    pub name: &'a str,
    pub bytes_max: u64,
    pub inodes_max: u64,
}

/// The entries of a snapshot's directory after a cookie, and the copy of that directory.
#[derive(Clone, Copy)]
struct Page {
    from: Ino,
    to: Ino,
    cookie: u64,
}

/// Fails with `EEXIST` if the target exists. `progress` gets the number of entries copied so far.
pub async fn run(
    session: &Arc<MetadataSession>,
    snapshot: &FileSnapshot,
    target: Target<'_>,
    progress: impl Fn(u64),
) -> Result<(), FsError> {
    let Target { parent, name, bytes_max, inodes_max } = target;
    let staging_name = Bytes::from(format!("{STAGING_PREFIX}{name}"));
    let name = Bytes::copy_from_slice(name.as_bytes());
    if if_exists(tree::look_up(session, Request::INTERNAL, parent, name.clone()).await)?.is_some() {
        // An earlier attempt may have died just before its last step.
        discard(session, parent, &name).await?;
        return Err(FsError::Refused(libc::EEXIST));
    }
    let staging = make_staging(session, parent, staging_name).await?;
    let (numbers, limits) = Default::default();
    let cloner = Cloner { session, snapshot: snapshot.id, numbers, limits };
    // The id keeps the remains of a clone of another snapshot apart, and the suffix those of a clone
    // without inner quotas, by version 0.3.0.
    let top = FileName { ino: snapshot.directory, name: format!("{}.1", snapshot.id).into() };
    let copies = cloner.copy(staging, std::slice::from_ref(&top), true).await?;
    let to = *copies.first().ok_or_else(malformed)?;
    cloner.walk(Page { from: Ino(top.ino), to, cookie: 0 }, progress).await?;

    let inner = cloner.limits.into_inner().into_iter().filter(|limits| limits.ino != to.0);
    let inner = stream::iter(inner).map(Ok);
    inner.try_for_each_concurrent(CONCURRENCY, |limits| quota::limit_copy(session, limits)).await?;
    let quota = mutation::SetQuota(SetQuota { ino: to.0, bytes_max, inodes_max });
    session.mutate(Request::INTERNAL, to, quota).await?;
    let rename = RenameFile {
        parent: staging.0,
        name: top.name,
        new_parent: parent.0,
        new_name: name.clone(),
        no_replace: true,
        ..RenameFile::default()
    };
    session.mutate(Request::INTERNAL, staging, mutation::Rename(rename)).await?;
    // They would have prevented the rename.
    let files = session.files.at_snapshot(Some(snapshot.id));
    let original = Ino(snapshot.directory);
    let flags = files.query(original.partition(), query::Attributes(original)).await?;
    set_flags(session, to, flags.map_or(0, |original| original.flags)).await?;
    discard(session, parent, &name).await
}

pub async fn set_flags(session: &MetadataSession, ino: Ino, flags: u32) -> Result<(), FsError> {
    if flags != 0 {
        let set = SetAttributes { ino: ino.0, flags: Some(flags), ..SetAttributes::default() };
        session.mutate(Request::INTERNAL, ino, mutation::SetAttributes(set)).await?;
    }
    Ok(())
}

/// Removes the staging directory of a clone, if there is one.
pub async fn discard(session: &MetadataSession, parent: Ino, name: &[u8]) -> Result<(), FsError> {
    let name = [STAGING_PREFIX.as_bytes(), name].concat().into();
    let remove = mutation::RemoveTree(RemoveFile { parent: parent.0, name });
    if_exists(session.mutate(Request::INTERNAL, parent, remove).await).map(drop)
}

pub async fn make_staging(
    session: &Arc<MetadataSession>,
    parent: Ino,
    name: Bytes,
) -> Result<Ino, FsError> {
    let make = MakeFile {
        parent: parent.0,
        name: name.clone(),
        mode: STAGING_MODE,
        ..MakeFile::default()
    };
    let found = match session.mutate(Request::INTERNAL, parent, mutation::Make(make)).await {
        Err(FsError::Refused(libc::EEXIST)) => {
            paths::child(session, Request::INTERNAL, parent, name).await?
        }
        made => made?,
    };
    // A user who could add files to it would have them filled with the snapshot's data.
    if is_private(&found) { Ok(Ino(found.ino)) } else { Err(FsError::Refused(libc::EACCES)) }
}

pub fn is_private(found: &FileAttributes) -> bool {
    is_directory(found.mode) && found.uid == 0 && found.mode & 0o077 == 0
}

pub fn is_staging(name: &[u8], attributes: &FileAttributes) -> bool {
    name.starts_with(STAGING_PREFIX.as_bytes()) && is_private(attributes)
}

/// The node that fills the directory with this absolute path. Two clones must not overlap: one would
/// go on filling the tree that the other has finished.
pub fn node_name(path: &str) -> String {
    format!("clone.{}", digest(path))
}

struct Cloner<'a> {
    session: &'a MetadataSession,
    snapshot: u64,
    /// The unused inode numbers of each partition.
    numbers: Mutex<BTreeMap<u16, Range<u64>>>,
    /// The limits for the copies of quota directories, which get them once they are complete.
    limits: Mutex<Vec<SetQuota>>,
}

impl Cloner<'_> {
    /// Depth first, so that few pages wait.
    async fn walk(&self, first: Page, progress: impl Fn(u64)) -> Result<(), FsError> {
        let (mut waiting, mut running, mut copied) = (vec![first], FuturesUnordered::new(), 0);
        loop {
            while running.len() < CONCURRENCY
                && let Some(page) = waiting.pop()
            {
                running.push(self.copy_page(page));
            }
            let Some((count, next)) = running.next().await.transpose()? else { return Ok(()) };
            waiting.extend(next);
            copied += count as u64;
            progress(copied);
        }
    }

    /// Returns the number of entries, and the pages that must follow.
    async fn copy_page(&self, page: Page) -> Result<(usize, Vec<Page>), FsError> {
        let Page { from, to, cookie } = page;
        let count_max = ENTRIES_MAX as u32;
        let list = ListDirectory { ino: from.0, cookie, count_max, ..ListDirectory::default() };
        let files = self.session.files.at_snapshot(Some(self.snapshot));
        let query::Page { mut entries, directory, .. } =
            files.query(from.partition(), query::List(list)).await??;
        if cookie == 0 && directory.is_some_and(|directory| directory.has_quota) {
            self.add_quota(from, to).await?;
        }
        let last = entries.last().filter(|_| entries.len() == ENTRIES_MAX);
        let mut next = Vec::from_iter(last.map(|last| Page { cookie: last.cookie, ..page }));
        // No job would purge the copy of a trash.
        entries.retain(|entry| entry.name != TRASH || !is_directory(entry.mode));
        entries.sort_by_key(|entry| entry.ino);
        let partition = |ino| Ino(ino).partition();
        for group in entries.chunk_by(|one, other| partition(one.ino) == partition(other.ino)) {
            let names = group.iter().map(|it| FileName { ino: it.ino, name: it.name.clone() });
            let copies = self.copy(to, &Vec::from_iter(names), false).await?;
            let directories = group.iter().zip(copies).filter(|(it, _)| is_directory(it.mode));
            next.extend(directories.map(|(it, to)| Page { from: Ino(it.ino), to, cookie: 0 }));
        }
        Ok((entries.len(), next))
    }

    /// Only an empty directory can get a quota.
    async fn add_quota(&self, from: Ino, to: Ino) -> Result<(), FsError> {
        let unlimited = mutation::SetQuota(SetQuota { ino: to.0, ..SetQuota::default() });
        self.session.mutate(Request::INTERNAL, to, unlimited).await?;
        let limits = quota::limits_in(self.session, self.snapshot, from).await?;
        self.limits.lock().await.push(SetQuota { ino: to.0, ..limits });
        Ok(())
    }

    /// Copies inodes of one partition into a directory, and returns the copies.
    async fn copy(&self, to: Ino, all: &[FileName], is_top: bool) -> Result<Vec<Ino>, FsError> {
        let mut copies = Vec::new();
        // A large file takes several mutations.
        while let Some(left @ [first, ..]) = all.get(copies.len()..) {
            let (at, entries) = (Ino(first.ino), &left[..left.len().min(CLONED_ENTRIES_MAX)]);
            let request = CloneFiles {
                snapshot: self.snapshot,
                parent: to.0,
                entries: entries.to_vec(),
                first_inode: self.take_numbers(at, entries.len() as u64).await?,
                is_top,
            };
            let done = self.session.mutate(Request::INTERNAL, at, mutation::CloneFiles(request));
            copies.extend(done.await?.0.into_iter().map(Ino));
        }
        Ok(copies)
    }

    /// The first of `count` unused inode numbers in the partition of an inode.
    async fn take_numbers(&self, at: Ino, count: u64) -> Result<u64, FsError> {
        let mut all = self.numbers.lock().await;
        let unused = all.entry(at.partition()).or_default();
        if unused.end - unused.start < count {
            let reserved = self.session.mutate(Request::INTERNAL, at, mutation::ReserveInodes);
            *unused = reserved.await?.range();
        }
        unused.start += count;
        Ok(unused.start - count)
    }
}
