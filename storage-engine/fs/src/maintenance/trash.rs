//! Lists, restores and purges the contents of all trash directories.

mod selection;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use curve_api::file::{WRITES_SETTLE_AFTER, mutation, now_ns, query};
use curve_api::proto::{
    FileAttributes, FileName, LifecycleRule, RegisterTrash, RenameFile, SetAttributes,
};
use curve_types::Ino;
use futures::TryStreamExt;

pub use self::selection::Scope;
use self::selection::{database_of, select};
use super::rules::due_rule;
use crate::error::{FsError, if_exists, malformed};
use crate::inode::is_directory;
use crate::metadata::access::{Access, copy_xattrs};
use crate::metadata::paths::{Entry, PathFinder, children, resolve, walk};
use crate::metadata::trash::{Batch, Cause, REGISTRY, TRASH};
use crate::metadata::{MetadataClient, MetadataSession, tree};
use crate::request::Request;

const INTERNAL: Request = Request::INTERNAL;

/// A file in the trash, or a directory of a batch.
#[derive(Clone)]
pub struct Trashed {
    pub file: Entry,
    pub original: PathBuf,
    /// In Unix nanoseconds.
    pub deleted_ns: i64,
    batch: Batch,
    /// Its trash directory and its path from there, which stay valid when a restore moves a
    /// directory with a quota.
    trash: Ino,
    relative: PathBuf,
}

impl Trashed {
    fn is_file(&self) -> bool {
        !self.file.is_directory()
    }

    /// For an expired file, whose mtime was older than [`WRITES_SETTLE_AFTER`] when it was moved.
    fn was_written(&self) -> bool {
        let age_ns = self.deleted_ns.saturating_sub(self.file.attributes.modified_ns);
        self.is_file() && i128::from(age_ns) < WRITES_SETTLE_AFTER.as_nanos() as i128
    }

    /// Other directories only lead to the files of their batch.
    fn is_removed_directory(&self) -> bool {
        let FileAttributes { has_quota, size, .. } = self.file.attributes;
        let is_recorded = has_quota || size == 0 || self.original_born_ns().is_some();
        self.batch.cause == Cause::Rmdir && !self.is_file() && is_recorded
    }

    /// The birth time of a removed directory. `put_copy` stores it as the mtime, which is otherwise
    /// the time of the copy's own birth or last change.
    fn original_born_ns(&self) -> Option<i64> {
        let FileAttributes { has_quota, born_ns, modified_ns, changed_ns, .. } =
            self.file.attributes;
        match has_quota {
            _ if self.batch.cause != Cause::Rmdir || self.is_file() => None,
            true => Some(born_ns),
            false => (modified_ns != born_ns && modified_ns < changed_ns).then_some(modified_ns),
        }
    }
}

/// The outcome of a restore.
#[derive(Default)]
pub struct Restored {
    pub files: usize,
    pub directories: usize,
    /// Paths that are in use, or that have other permissions or another quota now.
    pub refused: Vec<PathBuf>,
    /// The number of paths whose files were outside the scope.
    pub left: usize,
}

/// All registered trash directories.
pub async fn trash_directories(session: &MetadataSession) -> Result<Vec<Ino>, FsError> {
    let mut all: Vec<Ino> = Vec::new();
    loop {
        let from = Ino(all.last().map_or(0, |last| last.0 + 1));
        let page = session.query(INTERNAL, REGISTRY, query::Trashes(from)).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// All batches, each with its directory and its trash directory.
async fn batches(client: &MetadataClient) -> Result<Vec<(Batch, Entry, Entry)>, FsError> {
    let (session, finder, mut found) = (client.session(), PathFinder::default(), Vec::new());
    for Ino(ino) in trash_directories(session).await? {
        let Some(attributes) = if_exists(tree::attributes(session, INTERNAL, Ino(ino)).await)?
        else {
            session
                .mutate(
                    INTERNAL,
                    REGISTRY,
                    mutation::RegisterTrash(RegisterTrash { ino, remove: true }),
                )
                .await?;
            continue;
        };
        let path = if_exists(finder.path_of(session, INTERNAL, Ino(ino)).await)?;
        // A user may have renamed it to keep its contents.
        let Some(path) = path.filter(|path| path.ends_with(TRASH)) else { continue };
        let trash = Entry { path, attributes };
        let all: Vec<Entry> = children(session, trash.clone()).try_collect().await?;
        for directory in all.into_iter().filter(Entry::is_directory) {
            let batch = Batch::parse(&directory.name());
            found.extend(batch.map(|batch| (batch, directory, trash.clone())));
        }
    }
    Ok(found)
}

/// Deletes the batches that ended before this time, in Unix seconds, or all of them.
pub async fn purge(client: &MetadataClient, before: Option<i64>) -> Result<(), FsError> {
    let mut outcome = Ok(());
    for found in batches(client).await? {
        outcome = outcome.and(purge_batch(client, found, before).await);
    }
    outcome
}

async fn purge_batch(
    client: &MetadataClient,
    found: (Batch, Entry, Entry),
    before: Option<i64>,
) -> Result<(), FsError> {
    if let Some(before) = before
        && !is_due(client, &found, before).await?
    {
        return Ok(());
    }
    let (_, directory, trash) = found;
    if_exists(client.remove_tree(trash.ino(), directory.name()).await).map(drop)
}

/// Whether a batch may be deleted. Its expired files that were written since are moved back first.
/// If that is refused, they get the whole retention from their last write.
async fn is_due(
    client: &MetadataClient,
    found: &(Batch, Entry, Entry),
    before: i64,
) -> Result<bool, FsError> {
    let (batch, directory, _) = found;
    if batch.end_secs >= before || has_later_files(client, *batch, directory, before).await? {
        return Ok(false);
    }
    let stuck = restore_written_of(client, found.clone()).await?;
    Ok(stuck.iter().all(|it| it.file.attributes.modified_ns / 1_000_000_000 < before))
}

/// A quota directory moves to the trash as it is, so a program that is still in it can add files.
/// Those get the whole retention too.
async fn has_later_files(
    client: &MetadataClient,
    batch: Batch,
    directory: &Entry,
    before: i64,
) -> Result<bool, FsError> {
    if batch.cause != Cause::Rmdir {
        return Ok(false);
    }
    let entries = walk(client.session(), directory.clone(), |it| !it.path.ends_with(TRASH));
    let is_later = |it: Entry| {
        std::future::ready(!it.is_directory() && it.attributes.changed_ns / 1_000_000_000 >= before)
    };
    entries.try_any(is_later).await
}

/// Drops each trash directory and its batch from a path. There are several in the path of a file
/// whose quota directory was removed too.
fn original_path(path: &Path) -> PathBuf {
    let (mut names, mut original) = (path.iter(), PathBuf::new());
    while let Some(name) = names.next() {
        if name == TRASH {
            names.next();
        } else {
            original.push(name);
        }
    }
    original
}

/// Visits the files and directories of one batch that were at or below `under`.
async fn visit_batch(
    client: &MetadataClient,
    (batch, directory, trash): (Batch, Entry, Entry),
    under: &Path,
    mut visit: impl FnMut(Trashed),
) -> Result<(), FsError> {
    // A nested trash is registered itself.
    let descends = |entry: &Entry| {
        !entry.path.ends_with(TRASH)
            && original_path(&entry.path).iter().zip(under).all(|(a, b)| a == b)
    };
    let mut entries = walk(client.session(), directory, descends);
    // The mtimes of the directories from the batch down to the current entry.
    let mut modified_ns = Vec::new();
    while let Some(file) = entries.try_next().await? {
        let relative = file.path.strip_prefix(&trash.path).map_err(|_| malformed())?.to_owned();
        modified_ns.truncate(relative.iter().count() - 1);
        // The move set the ctime, but so does a later change through a hard link or an open
        // descriptor. The move was not after the last change of the directory that it went to.
        let moved_ns_max = modified_ns.last().filter(|_| !file.is_directory());
        let deleted_ns = file.attributes.changed_ns.min(moved_ns_max.copied().unwrap_or(i64::MAX));
        modified_ns.push(file.attributes.modified_ns);
        let original = original_path(&file.path);
        if original.starts_with(under) && !file.path.ends_with(TRASH) {
            visit(Trashed { file, original, deleted_ns, batch, trash: trash.ino(), relative });
        }
    }
    Ok(())
}

/// Moves back the files that expired after this time, in Unix seconds, and were written since.
/// The mtime does not show writes that are still in mapped pages.
pub async fn restore_written(client: &MetadataClient, after: i64) -> Result<(), FsError> {
    let mut outcome = Ok(());
    for found in batches(client).await? {
        if found.0.end_secs > after {
            outcome = outcome.and(restore_written_of(client, found).await.map(drop));
        }
    }
    outcome
}

/// Returns the written files that stay in the trash.
async fn restore_written_of(
    client: &MetadataClient,
    batch: (Batch, Entry, Entry),
) -> Result<Vec<Trashed>, FsError> {
    let (mut written, mut stuck) = (Vec::new(), Vec::new());
    if batch.0.cause == Cause::Expired {
        let note = |it: Trashed| written.extend(Some(it).filter(Trashed::was_written));
        if_exists(visit_batch(client, batch, Path::new("/"), note).await)?;
    }
    let finder = PathFinder::default();
    for trashed in written {
        let path = &trashed.original;
        match restore_entry(client, &finder, &trashed, &[]).await {
            Ok(_) => tracing::info!(?path, "restored an expired file that is being written"),
            Err(error @ FsError::Refused(_)) => {
                tracing::warn!(?path, %error, "an expired file is being written in the trash");
                stuck.push(trashed);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(stuck)
}

/// The files and directories that were at or below `under`, by path and then newest first.
async fn entries(client: &MetadataClient, under: &Path) -> Result<Vec<Trashed>, FsError> {
    let mut found = Vec::new();
    for batch in batches(client).await? {
        visit_batch(client, batch, under, |it| found.push(it)).await?;
    }
    let time = |it: &Trashed| (it.batch.end_secs, it.deleted_ns);
    found.sort_by(|a, b| (&a.original, time(b)).cmp(&(&b.original, time(a))));
    Ok(found)
}

/// The files that were at or below `under`, by path and then newest first.
pub async fn list(client: &MetadataClient, under: &Path) -> Result<Vec<Trashed>, FsError> {
    let mut found = entries(client, under).await?;
    found.retain(Trashed::is_file);
    Ok(found)
}

/// Moves a file back to `path`, or the files of a directory that `scope` selects.
pub async fn restore(
    client: &MetadataClient,
    path: &Path,
    scope: Scope,
    rules: &[LifecycleRule],
) -> Result<Restored, FsError> {
    let (found, finder) = (entries(client, path).await?, PathFinder::default());
    let existing = if_exists(resolve(client.session(), INTERNAL, path).await)?;
    let chosen = select(&found, path, existing.map(|(it, _)| it.attributes.born_ns), scope);
    let mut left =
        BTreeSet::from_iter(found.iter().filter(|it| it.is_file()).map(|it| &it.original));
    let (mut restored, mut moved) = (Restored::default(), BTreeSet::new());
    for trashed in chosen {
        // A database sorts before its journal.
        if let Some(database) = database_of(trashed).filter(|it| !moved.contains(it))
            && trashed.original != path
            && !matches!(scope, Scope::All)
            && if_exists(resolve(client.session(), INTERNAL, database).await)?.is_some()
        {
            continue;
        }
        left.remove(&trashed.original);
        match restore_entry(client, &finder, trashed, rules).await {
            Ok(true) if trashed.is_file() => {
                moved.insert(trashed.original.as_path());
                restored.files += 1;
            }
            Ok(is_new) => restored.directories += usize::from(is_new),
            Err(FsError::Refused(libc::EEXIST | libc::ENOTDIR | libc::EPERM | libc::EXDEV)) => {
                restored.refused.push(trashed.original.clone());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Restored { left: left.len(), ..restored })
}

/// Recreates the missing directories of a path in the trash, and returns the last one. `chain`
/// starts at the root. Fails with `EPERM` if someone could have planted a file there who may not
/// write to its destination.
async fn restore_directories(client: &MetadataClient, chain: &[Entry]) -> Result<Ino, FsError> {
    let session = client.session();
    let first = chain.iter().position(|it| it.path.ends_with(TRASH)).ok_or_else(malformed)?;
    let mut at = chain[first - 1].ino();
    for pair in chain[first..].windows(2) {
        let (parent, copy) = (&pair[0], &pair[1]);
        if copy.path.ends_with(TRASH) || parent.path.ends_with(TRASH) {
            continue;
        }
        if copy.attributes.has_quota {
            // This is the original directory, which has its own trash inside.
            move_back(client, parent.ino(), copy.name(), at).await?;
            at = copy.ino();
            continue;
        }
        let access = Access::of(session, INTERNAL, &copy.attributes).await?;
        let found = access.ensure_directory(session, INTERNAL, at, copy.name(), true).await?;
        if !is_directory(found.mode) {
            return Err(FsError::Refused(libc::ENOTDIR));
        }
        if !access.has_only_writers_of(&Access::of(session, INTERNAL, &found).await?) {
            return Err(FsError::Refused(libc::EPERM));
        }
        at = Ino(found.ino);
    }
    Ok(at)
}

/// Fails with `EEXIST` instead of replacing a file. Returns false for a directory that exists.
async fn restore_entry(
    client: &MetadataClient,
    finder: &PathFinder,
    trashed: &Trashed,
    rules: &[LifecycleRule],
) -> Result<bool, FsError> {
    let session = client.session();
    let path = finder.path_of(session, INTERNAL, trashed.trash).await?.join(&trashed.relative);
    let (file, mut ancestors) = resolve(session, INTERNAL, &path).await?;
    if file.is_directory() {
        let existing = if_exists(resolve(session, INTERNAL, &trashed.original).await)?;
        if existing.is_some_and(|(it, _)| it.is_directory()) {
            return Ok(false);
        }
        let copy = file.attributes;
        ancestors.push(file);
        let restored = restore_directories(client, &ancestors).await?;
        if !copy.has_quota {
            // Otherwise the quota would count them twice.
            for name in copy_xattrs(session, INTERNAL, &copy, restored).await? {
                let remove = mutation::RemoveXattr(FileName { ino: copy.ino, name });
                session.mutate(INTERNAL, Ino(copy.ino), remove).await?;
            }
        }
        return Ok(true);
    }
    let parent = ancestors.last().ok_or_else(malformed)?.ino();
    let new_parent = restore_directories(client, &ancestors).await?;
    if if_exists(client.look_up(new_parent, file.name()).await)?.is_some() {
        return Err(FsError::Refused(libc::EEXIST));
    }
    // Otherwise the rule would expire it again.
    let (restored, now) = (Entry { path: trashed.original.clone(), ..file }, now_ns());
    let is_due = |rule: &&LifecycleRule| {
        rule.expires && due_rule(std::slice::from_ref(rule), &restored, now).is_some()
    };
    if let Some(by_access) = rules.iter().filter(is_due).map(|rule| rule.by_access).min() {
        let (accessed_ns, modified_ns) = (Some(now), (!by_access).then_some(now));
        let touch = SetAttributes {
            ino: restored.ino().0,
            accessed_ns,
            modified_ns,
            ..SetAttributes::default()
        };
        session.mutate(INTERNAL, restored.ino(), mutation::SetAttributes(touch)).await?;
    }
    move_back(client, parent, restored.name(), new_parent).await.map(|()| true)
}

async fn move_back(
    client: &MetadataClient,
    parent: Ino,
    name: Bytes,
    new_parent: Ino,
) -> Result<(), FsError> {
    let rename = RenameFile {
        parent: parent.0,
        name: name.clone(),
        new_parent: new_parent.0,
        new_name: name,
        no_replace: true,
        ..RenameFile::default()
    };
    client.session().mutate(INTERNAL, parent, mutation::Rename(rename)).await
}
