//! Lists, restores and purges the contents of all trash directories.

use std::path::{Path, PathBuf};

use curve_types::Ino;
use curve_wire::file::now_ns;
use curve_wire::proto::mutation::Kind;
use curve_wire::proto::{LifecycleRule, RegisterTrash, RenameFile, SetAttributes, query};
use futures::TryStreamExt;

use super::gc_scan::list_blocks;
use super::rules::due_rule;
use crate::error::{FsError, if_exists, malformed};
use crate::metadata::access::Access;
use crate::metadata::paths::{Entry, PathFinder, children, resolve, walk};
use crate::metadata::trash::{REGISTRY, TRASH, end_of_batch};
use crate::metadata::{MetadataClient, tree};
use crate::request::Request;

const INTERNAL: Request = Request::INTERNAL;

pub struct Trashed {
    /// Its ctime is the time of the deletion.
    pub file: Entry,
    pub original: PathBuf,
}

/// All batches, each with its trash directory.
async fn batches(client: &MetadataClient) -> Result<Vec<(Entry, Entry)>, FsError> {
    let (session, finder, mut found) = (client.session(), PathFinder::default(), Vec::new());
    for ino in list_blocks(session, REGISTRY.partition(), query::Kind::Trashes).await? {
        let Some(attributes) = if_exists(tree::attributes(session, INTERNAL, Ino(ino)).await)?
        else {
            session
                .mutate(
                    INTERNAL,
                    REGISTRY,
                    Kind::RegisterTrash(RegisterTrash { ino, remove: true }),
                )
                .await?;
            continue;
        };
        let path = if_exists(finder.path_of(session, INTERNAL, Ino(ino)).await)?;
        // A user may have renamed it to keep its contents.
        let Some(path) = path.filter(|path| path.ends_with(TRASH)) else { continue };
        let trash = Entry { path, attributes };
        let mut all: Vec<Entry> = children(session, trash.clone()).try_collect().await?;
        all.retain(|entry| entry.is_directory() && end_of_batch(&entry.name()).is_some());
        found.extend(all.into_iter().map(|batch| (batch, trash.clone())));
    }
    Ok(found)
}

/// Deletes the batches that ended before this time, in Unix seconds.
pub async fn purge(client: &MetadataClient, before: i64) -> Result<(), FsError> {
    let mut outcome = Ok(());
    for (batch, trash) in batches(client).await? {
        if end_of_batch(&batch.name()).is_some_and(|end| end < before) {
            outcome = outcome
                .and(if_exists(client.remove_tree(trash.ino(), batch.name()).await).map(drop));
        }
    }
    outcome
}

/// The files that were at or below `under`, by path and then newest first.
pub async fn list(client: &MetadataClient, under: &Path) -> Result<Vec<Trashed>, FsError> {
    let mut found = Vec::new();
    for (batch, trash) in batches(client).await? {
        let original = |entry: &Entry| {
            let below = entry.path.strip_prefix(&batch.path).unwrap_or(&entry.path);
            trash.path.with_file_name(below)
        };
        let descends = |entry: &Entry| original(entry).iter().zip(under).all(|(a, b)| a == b);
        let mut entries = walk(client.session(), batch.clone(), descends);
        while let Some(file) = entries.try_next().await? {
            let original = original(&file);
            if !file.is_directory() && original.starts_with(under) {
                found.push(Trashed { file, original });
            }
        }
    }
    found.sort_by(|a, b| {
        (&a.original, b.file.attributes.changed_ns)
            .cmp(&(&b.original, a.file.attributes.changed_ns))
    });
    Ok(found)
}

/// Recreates missing directories. Fails with `EEXIST` instead of replacing a file, and with
/// `EPERM` if someone could have planted it who may not write to its destination.
pub async fn restore(
    client: &MetadataClient,
    trashed: &Trashed,
    rules: &[LifecycleRule],
) -> Result<(), FsError> {
    let session = client.session();
    let (file, ancestors) = resolve(session, INTERNAL, &trashed.file.path).await?;
    let trash = ancestors.iter().position(|it| it.path.ends_with(TRASH)).ok_or_else(malformed)?;
    let (parent, mut new_parent) =
        (ancestors[ancestors.len() - 1].ino(), ancestors[trash - 1].ino());
    for copy in ancestors.iter().skip(trash + 2) {
        let access = Access::of(session, INTERNAL, &copy.attributes).await?;
        let found = access.ensure_directory(session, INTERNAL, new_parent, copy.name()).await?;
        if !access.has_only_writers_of(&Access::of(session, INTERNAL, &found).await?) {
            return Err(FsError::Refused(libc::EPERM));
        }
        new_parent = Ino(found.ino);
    }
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
        session.mutate(INTERNAL, restored.ino(), Kind::SetAttributes(touch)).await?;
    }
    let (name, new_name) = (restored.name(), restored.name());
    let rename = RenameFile {
        parent: parent.0,
        name,
        new_parent: new_parent.0,
        new_name,
        no_replace: true,
        ..RenameFile::default()
    };
    session.mutate(INTERNAL, parent, Kind::Rename(rename)).await.map(drop)
}
