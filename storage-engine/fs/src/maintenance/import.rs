//! One pass of an import: makes a directory equal to a listing of its bucket, and takes a snapshot.
//!
//! The pass compares each page of the listing with the directory, and writes only the differences. It
//! keeps one page in memory, and the directories above its last key with the number of their entries
//! so far. Those numbers and that key are all that it needs to resume. A directory that turns out to
//! have other entries is listed again, and loses those that the bucket lacks (`sweep`).

mod page;
mod snapshots;
mod sweep;
mod writer;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::{IMPORTED, OTHER_TYPE, mutation, now_ns, query};
use curve_api::proto::{
    self, BeginImport, DataPolicy, Import, ImportEntry, ImportPass, ImportStatus, MakeFile,
};
use curve_bucket::{BucketError, Listed, Listing, Prefix};
use curve_types::Ino;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use prost::Message;
use thiserror::Error;

use self::page::{Directory, Page, SHADOWED, name_of};
use self::writer::Writer;
use crate::attachment::partition_count;
use crate::error::{FsError, if_exists};
use crate::inode::is_directory;
use crate::metadata::paths::{self, PathFinder};
use crate::metadata::snapshots::SnapshotError;
use crate::metadata::{MetadataClient, tree};
use crate::request::Request;

/// After failing for this long, a request ends the attempt, so that the status shows its error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The skipped keys that the status names, and the length of each. The log has all.
const SKIPPED_SHOWN: usize = 20;
const KEY_CHARS_MAX: usize = 100;
/// Directories that are checked at a time.
const CONCURRENCY: usize = 32;
const PARENT_MODE: u32 = libc::S_IFDIR | 0o755;

#[derive(Debug, Error)]
pub enum ImportError {
    #[error(
        "{0:?} is in use: expected a path that does not exist, or an empty directory without a quota"
    )]
    PathInUse(String),
    #[error("the bucket has no objects under its prefix")]
    Empty,
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Failed(#[from] FsError),
}

/// The directory that the status names, unless it has been removed.
async fn recorded_top(client: &MetadataClient, top: Ino) -> Result<Option<Ino>, FsError> {
    if top.0 == 0 {
        return Ok(None);
    }
    let found = if_exists(tree::attributes(client.session(), Request::INTERNAL, top).await)?;
    Ok(found.filter(|it| it.links > 0 && it.has_quota && it.flags & IMPORTED != 0).map(|_| top))
}

/// The directory at the import's path, which is created if necessary.
async fn make_top(client: &MetadataClient, import: &Import) -> Result<Ino, ImportError> {
    let (session, mut at) = (client.session(), Ino::ROOT);
    for name in Vec::from_iter(paths::names(Path::new(&import.path))) {
        let name = Bytes::copy_from_slice(name.as_encoded_bytes());
        let make = MakeFile {
            parent: at.0,
            name: name.clone(),
            mode: PARENT_MODE,
            is_extended: true,
            ..MakeFile::default()
        };
        let found = match tree::create(session, Request::INTERNAL, make).await {
            Err(FsError::Refused(libc::EEXIST)) => client.look_up(at, name).await?,
            made => made?,
        };
        if !is_directory(found.mode) {
            return Err(ImportError::PathInUse(import.path.clone()));
        }
        at = Ino(found.ino);
    }
    Ok(at)
}

/// Finds or creates the directory, and enters the pass into `status`. It resumes one that has followed
/// the same request.
pub async fn begin(
    client: &MetadataClient,
    policy: &DataPolicy,
    import: &Import,
    status: &Mutex<ImportStatus>,
) -> Result<(), ImportError> {
    let recorded = Ino(status.lock().directory);
    let top = match recorded_top(client, recorded).await? {
        Some(top) => top,
        None => make_top(client, import).await?,
    };
    let others = policy.imports.iter().filter(|other| other.id != import.id);
    if others.flat_map(|other| &other.status).any(|other| other.directory == top.0) {
        return Err(ImportError::PathInUse(import.path.clone()));
    }
    let mut status = status.lock();
    status.directory = top.0;
    status.running.take_if(|running| running.request != import.request || top != recorded);
    status.running.get_or_insert(ImportPass { request: import.request, ..ImportPass::default() });
    Ok(())
}

/// Makes the directory that of the import. Returns whether its owner or mode has changed.
async fn claim(client: &MetadataClient, import: &Import, top: Ino) -> Result<bool, ImportError> {
    let (session, owner) = (client.session(), import.owner.unwrap_or_default());
    let old = tree::attributes(session, Request::INTERNAL, top).await?;
    let begin = mutation::BeginImport(BeginImport { ino: top.0, owner: import.owner });
    match session.mutate(Request::INTERNAL, top, begin).await {
        Err(FsError::Refused(libc::EEXIST | libc::ENOTEMPTY)) => {
            return Err(ImportError::PathInUse(import.path.clone()));
        }
        begun => begun?,
    }
    Ok((old.uid, old.gid, old.mode) != (owner.uid, owner.gid, libc::S_IFDIR | owner.directory_mode))
}

/// Completes the pass in `status`, and keeps its progress there.
pub async fn run(
    client: &MetadataClient,
    import: &Import,
    source: &proto::Bucket,
    status: &Mutex<ImportStatus>,
) -> Result<(), ImportError> {
    let source = &Prefix::open(source, RETRY_TIMEOUT, client.blocks().metrics().clone())?;
    let ImportStatus { directory, running, snapshot, .. } = status.lock().clone();
    let top = Ino(directory);
    let is_top_changed = claim(client, import, top).await?;
    let writer = Writer::new(client.session(), top, import.owner);
    let progress = running.unwrap_or_default();
    let mut pass =
        Pass { id: import.id, path: &import.path, source, writer, progress, open: Vec::new() };
    pass.reopen(client, top).await?;
    let (after, with_versions) = (pass.progress.after.clone(), source.lists_versions().await?);
    let mut pages = source.list(Listing { after, with_versions, ..Listing::default() });
    let mut next = pages.try_next().await?;
    while let Some(page) = next {
        let fetch = async { Ok(pages.try_next().await?) };
        (next, ()) = tokio::try_join!(fetch, pass.apply(page.objects))?;
        status.lock().running = Some(pass.progress.clone());
    }
    // A bucket that was emptied by mistake must not push the last snapshots out.
    if pass.progress.after.is_empty() {
        return Err(ImportError::Empty);
    }
    let open = std::mem::take(&mut pass.open);
    pass.close(open).await?;
    // An earlier attempt may have changed files without counting them.
    let was_interrupted = import.status.as_ref().is_some_and(|before| before.running.is_some());
    let ImportPass { changed, removed, .. } = pass.progress;
    let is_same = changed + removed == 0 && !is_top_changed && !was_interrupted;
    let snapshot = snapshots::publish(client, import, top, is_same.then_some(&snapshot)).await?;
    let (after, open_directory, counts) = Default::default();
    let ended_unix_ms = now_ns() as u64 / 1_000_000;
    let last = ImportPass { ended_unix_ms, after, open_directory, counts, ..pass.progress };
    let mut status = status.lock();
    (status.running, status.last, status.snapshot) = (None, Some(last), snapshot);
    Ok(())
}

/// Removes the directory and the snapshots of a deleted import.
pub async fn remove(
    client: &MetadataClient,
    import: &Import,
    status: &Mutex<ImportStatus>,
) -> Result<(), ImportError> {
    let recorded = Ino(status.lock().directory);
    snapshots::delete_all(client, import).await?;
    if let Some(top) = recorded_top(client, recorded).await? {
        // Its parent may have been renamed, or be part of a removed tree.
        let finder = PathFinder::default();
        if let Some(path) =
            if_exists(finder.path_of(client.session(), Request::INTERNAL, top).await)?
        {
            let (entry, ancestors) =
                paths::resolve(client.session(), Request::INTERNAL, &path).await?;
            let parent = ancestors.last().filter(|_| entry.ino() == top);
            let parent = parent.ok_or(FsError::Refused(libc::EAGAIN))?;
            client.remove_tree(parent.ino(), entry.name()).await?;
        }
    }
    status.lock().is_removed = true;
    Ok(())
}

/// The ids of the imports that any file or snapshot refers to.
pub async fn used(client: &MetadataClient) -> Result<BTreeSet<u64>, FsError> {
    let (session, mut used) = (client.session(), BTreeSet::new());
    // A clone can copy files to where one scan has been, from a snapshot that is gone when it arrives.
    for _ in 0..2 {
        for partition in 0..partition_count(&session.fetch_info().await?) {
            let mut next = Some(Ino::new(partition, 1));
            while let Some(from) = next {
                let page = session.query(Request::INTERNAL, from, query::UsedImports(from)).await?;
                used.extend(page.0);
                next = page.1;
            }
        }
    }
    Ok(used)
}

struct Pass<'a> {
    id: u64,
    path: &'a str,
    source: &'a Prefix,
    writer: Writer<'a>,
    progress: ImportPass,
    /// The directories from the top down to the last key.
    open: Vec<Directory>,
}

impl Pass<'_> {
    /// Finds the directories in which the pass has stopped.
    async fn reopen(&mut self, client: &MetadataClient, top: Ino) -> Result<(), FsError> {
        let ImportPass { request, open_directory, counts, .. } = self.progress.clone();
        self.open = Directory::chain(&open_directory, &counts, top);
        for depth in 1..self.open.len() {
            let found = client.look_up(self.open[depth - 1].ino, name_of(&self.open[depth].key));
            let Some(found) = if_exists(found.await)?.filter(|it| is_directory(it.mode)) else {
                // A later attempt, whose progress is lost, has removed it.
                self.progress = ImportPass { request, ..ImportPass::default() };
                self.open = Directory::chain(&Bytes::new(), &[], top);
                break;
            };
            self.open[depth].ino = Ino(found.ino);
        }
        Ok(())
    }

    async fn apply(&mut self, objects: Vec<Listed>) -> Result<(), ImportError> {
        let Some(last) = objects.last().map(|last| last.key.clone()) else { return Ok(()) };
        let mut page = Page::plan(std::mem::take(&mut self.open), objects);
        for (key, reason) in std::mem::take(&mut page.skipped) {
            self.skip(&key, reason);
        }
        while let ready @ [_, ..] = &page.directories_to_make()[..] {
            self.make_directories(&mut page, ready).await?;
        }
        self.make_files(&mut page).await?;
        let (open, closed) = page.into_directories();
        self.close(closed).await?;
        self.progress.after = last;
        self.progress.open_directory = open.last().map(|it| it.key.clone()).unwrap_or_default();
        self.progress.counts = open.iter().map(|directory| directory.count).collect();
        self.open = open;
        Ok(())
    }

    fn skip(&mut self, key: &[u8], reason: &str) {
        let key = self.source.key_text(key);
        tracing::info!(path = self.path, ?key, reason, "an import skips an object");
        self.progress.skipped += 1;
        if self.progress.first_skipped.len() < SKIPPED_SHOWN {
            let start = String::from_iter(key.chars().take(KEY_CHARS_MAX));
            let rest = if start.len() < key.len() { "…" } else { "" };
            self.progress.first_skipped.push(format!("{start:?}{rest}: {reason}"));
        }
    }

    /// Gives the directories at these positions their inodes. Their parents have one.
    async fn make_directories(
        &mut self,
        page: &mut Page,
        ready: &[usize],
    ) -> Result<(), ImportError> {
        let entry = |at: &usize| {
            let Directory { key, parent, .. } = &page.directories[*at];
            let parent = page.directories[*parent].ino.0;
            ImportEntry { parent, name: name_of(key), ..ImportEntry::default() }
        };
        let entries = Vec::from_iter(ready.iter().map(entry));
        let mut inos = self.writer.compare(&entries).await?;
        for (at, _) in ready.iter().zip(&inos).filter(|(_, ino)| **ino == OTHER_TYPE) {
            self.displace_file(page, *at).await?;
        }
        self.progress.changed += self.writer.update(entries, &mut inos).await?;
        ready.iter().zip(inos).for_each(|(at, ino)| page.directories[*at].ino = Ino(ino));
        Ok(())
    }

    /// Accounts for the file that a directory is about to replace. An earlier page may have listed it.
    async fn displace_file(&mut self, page: &mut Page, at: usize) -> Result<(), ImportError> {
        let Directory { key, parent, .. } = page.directories[at].clone();
        let key = key.slice(..key.len() - 1);
        page.directories[parent].count = Directory::UNCOUNTED;
        if page.files.iter().all(|(_, file)| file.key != key)
            && let Some(object) = self.source.first(key.clone()).await?.filter(|it| it.key == key)
        {
            self.progress.files = self.progress.files.saturating_sub(1);
            self.progress.bytes = self.progress.bytes.saturating_sub(object.size);
            self.skip(&key, SHADOWED);
        }
        Ok(())
    }

    async fn make_files(&mut self, page: &mut Page) -> Result<(), ImportError> {
        let entry = |(at, object): &(usize, Listed)| ImportEntry {
            parent: page.directories[*at].ino.0,
            name: name_of(&object.key),
            source: object.source(self.id).encode_to_vec().into(),
            size: object.size,
            modified_ns: object.modified.as_nanosecond().try_into().unwrap_or(0),
            is_removed: false,
        };
        let entries = Vec::from_iter(page.files.iter().map(entry));
        let found = self.writer.compare(&entries).await?;
        let (mut wanted, mut inos) = (Vec::new(), Vec::new());
        for ((entry, ino), (at, object)) in entries.into_iter().zip(found).zip(&page.files) {
            // The directory wins, unless it has vanished from the bucket.
            let as_directory = || [&object.key[..], b"/"].concat().into();
            if ino == OTHER_TYPE && self.source.first(as_directory()).await?.is_some() {
                page.directories[*at].count = page.directories[*at].count.saturating_sub(1);
                self.skip(&object.key, SHADOWED);
                continue;
            }
            self.progress.files += 1;
            self.progress.bytes = self.progress.bytes.saturating_add(object.size);
            wanted.push(entry);
            inos.push(ino);
        }
        self.progress.changed += self.writer.update(wanted, &mut inos).await?;
        Ok(())
    }

    /// Removes what has vanished from directories that the listing has left.
    async fn close(&mut self, closed: Vec<Directory>) -> Result<(), ImportError> {
        let (writer, source) = (&self.writer, self.source);
        let sweeps = stream::iter(closed).map(|directory| sweep::run(writer, source, directory));
        let removed: Vec<u64> = sweeps.buffer_unordered(CONCURRENCY).try_collect().await?;
        self.progress.removed += removed.iter().sum::<u64>();
        Ok(())
    }
}
