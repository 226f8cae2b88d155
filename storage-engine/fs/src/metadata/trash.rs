//! Moves files to the trash: `TOP/a/b` becomes `TOP/.curve-trash/BATCH/a/b` in one rename.
//!
//! `TOP` is the nearest directory with a quota, because a file cannot leave its quota and a pod
//! sees only its own volume. `BATCH` is the minute and the cause. The directories below it copy
//! the access rights of the originals, so the trash shows no user more than the tree did.

mod batch;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation;
use curve_api::proto::{
    ExpectedFile, FileAttributes, RegisterTrash, RemoveFile, RenameFile, SetAttributes,
};
use curve_types::Ino;

pub use self::batch::{Batch, Cause};
use super::access::{Access, copy_xattrs};
use super::paths::{Entry, child};
use super::{MetadataSession, tree};
use crate::error::{FsError, if_exists};
use crate::inode::is_directory;
use crate::request::Request;

pub const TRASH: &str = ".curve-trash";
/// Addresses the list of trash directories.
pub const REGISTRY: Ino = Ino::new(Ino::ROOT.partition(), 0);
/// Versions of one path per minute and cause. Further ones replace the last, so that a lock file or
/// a database's journal does not fill the file system.
const VERSIONS_MAX: usize = 4;

pub fn is_in_trash(path: &Path) -> bool {
    path.iter().any(|name| name == TRASH)
}

/// Moves an expired file. Fails with `EAGAIN` unless the file is as `expected`.
pub async fn put(
    session: &Arc<MetadataSession>,
    request: Request,
    file: &Entry,
    ancestors: &[Entry],
    expected: Option<ExpectedFile>,
) -> Result<(), FsError> {
    put_as(session, request, file, ancestors, Cause::Expired, expected).await
}

/// `ancestors` start at the root. Fails with `EAGAIN` unless the file is as `expected`.
pub async fn put_as(
    session: &Arc<MetadataSession>,
    request: Request,
    file: &Entry,
    ancestors: &[Entry],
    cause: Cause,
    expected: Option<ExpectedFile>,
) -> Result<(), FsError> {
    let ancestors = within_quota(ancestors);
    let parent = ancestors.last().ok_or(FsError::Refused(libc::EISDIR))?.ino();
    let trash = ensure_trash(session, request, &ancestors[0]).await?;
    for (version, batch) in batch_names(session, cause).await? {
        let Some(Ino(new_parent)) = mirror(session, request, ancestors, trash, batch, true).await?
        else {
            continue;
        };
        let earlier = if_exists(child(session, request, Ino(new_parent), file.name()).await)?;
        let is_kept = |earlier: FileAttributes| {
            version < VERSIONS_MAX || is_directory(earlier.mode) || file.is_directory()
        };
        if earlier.is_some_and(is_kept) {
            continue;
        }
        if earlier.is_some_and(|it| it.ino == file.attributes.ino) {
            // A rename between two links of one file would do nothing, so the earlier link goes.
            let unlink = RemoveFile { parent: new_parent, name: file.name() };
            if_exists(session.mutate(request, Ino(new_parent), mutation::Unlink(unlink)).await)?;
        }
        let (name, new_name) = (file.name(), file.name());
        let rename = RenameFile {
            parent: parent.0,
            name,
            new_parent,
            new_name,
            no_replace: earlier.is_none(),
            expected,
            ..RenameFile::default()
        };
        return session.mutate_once(request, parent, mutation::Rename(rename)).await;
    }
    Err(FsError::Refused(libc::EPERM))
}

/// Records an empty directory. `directories` lead from the root to it. The mtime of the copy is the
/// birth time of the original, which tells it from an earlier directory with the same path.
pub async fn put_copy(
    session: &Arc<MetadataSession>,
    request: Request,
    directories: &[Entry],
) -> Result<(), FsError> {
    let directories = within_quota(directories);
    let trash = ensure_trash(session, request, &directories[0]).await?;
    let original = &directories[directories.len() - 1].attributes;
    for (_, batch) in batch_names(session, Cause::Rmdir).await? {
        if let Some(copy) = mirror(session, request, directories, trash, batch, false).await? {
            let modified_ns = Some(original.born_ns);
            let set = SetAttributes { ino: copy.0, modified_ns, ..SetAttributes::default() };
            session.mutate(request, copy, mutation::SetAttributes(set)).await?;
            return copy_xattrs(session, request, original, copy).await.map(drop);
        }
    }
    Err(FsError::Refused(libc::EPERM))
}

/// The end of a chain of directories, from the last one with a quota on.
fn within_quota(directories: &[Entry]) -> &[Entry] {
    &directories[directories.iter().rposition(|it| it.attributes.has_quota).unwrap_or(0)..]
}

/// The batches to try in turn, each with its version. The purge goes by their names, so those must
/// not depend on this node's clock.
async fn batch_names(
    session: &MetadataSession,
    cause: Cause,
) -> Result<impl Iterator<Item = (usize, Bytes)> + use<>, FsError> {
    let first = Batch::name(session.server_clock.now(&session.files).await?, cause);
    Ok((1..=VERSIONS_MAX + 1).map(move |version| {
        let name = match version {
            1 => first.clone(),
            ..=VERSIONS_MAX => format!("{first}.{version}"),
            // The others have different directories on this path.
            _ => format!("{first}.{:08x}", rand::random::<u32>()),
        };
        (version, name.into())
    }))
}

/// A user may have taken the name first.
async fn ensure_trash(
    session: &Arc<MetadataSession>,
    request: Request,
    top: &Entry,
) -> Result<Ino, FsError> {
    let access = Access::of(session, request, &top.attributes).await?;
    loop {
        let found =
            access.ensure_directory(session, request, top.ino(), TRASH.into(), true).await?;
        if is_directory(found.mode) {
            return Ok(Ino(access.apply_to(session, request, found).await?.ino));
        }
        let (Ino(parent), new_name) =
            (top.ino(), format!("{TRASH}.{:08x}", rand::random::<u32>()).into());
        let aside = RenameFile {
            parent,
            name: TRASH.into(),
            new_parent: parent,
            new_name,
            no_replace: true,
            ..RenameFile::default()
        };
        session.mutate(request, top.ino(), mutation::Rename(aside)).await?;
    }
}

/// Copies the directories into a batch. `None` if it has different ones of these names. Only
/// those that a removal needs may exceed a limit on files, or the others would use up that slack.
async fn mirror(
    session: &Arc<MetadataSession>,
    request: Request,
    ancestors: &[Entry],
    trash: Ino,
    batch: Bytes,
    is_needed: bool,
) -> Result<Option<Ino>, FsError> {
    if if_exists(tree::look_up(session, request, trash, batch.clone()).await)?.is_none() {
        let register = mutation::RegisterTrash(RegisterTrash { ino: trash.0, remove: false });
        session.mutate(request, REGISTRY, register).await?;
    }
    let mut at = trash;
    for (depth, original) in ancestors.iter().enumerate() {
        let name = if depth == 0 { batch.clone() } else { original.name() };
        let access = Access::of(session, request, &original.attributes).await?;
        let found = access.ensure_directory(session, request, at, name, is_needed).await?;
        // One with a quota is a removed directory, and not a copy.
        if found.has_quota || Access::of(session, request, &found).await? != access {
            return Ok(None);
        }
        at = Ino(found.ino);
    }
    Ok(Some(at))
}
