//! Moves files to the trash: `TOP/a/b` becomes `TOP/.curve-trash/BATCH/a/b` in one rename.
//!
//! `TOP` is the nearest directory with a quota, because a file cannot leave its quota and a pod
//! sees only its own volume. `BATCH` is the minute. The directories below it copy the owner and mode
//! of the originals, so the trash shows no user more than the tree did.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::mutation::Kind;
use curve_wire::proto::{
    ExpectedFile, FileAttributes, MakeFile, RegisterTrash, RenameFile, SetAttributes,
};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

use super::paths::{Entry, child};
use super::{MetadataSession, tree};
use crate::error::{FsError, if_exists};
use crate::inode::is_directory;
use crate::request::Request;

pub const TRASH: &str = ".curve-trash";
/// Addresses the list of trash directories.
pub const REGISTRY: Ino = Ino::new(Ino::ROOT.partition(), 0);
const BATCH_FORMAT: &str = "%Y-%m-%dT%H%MZ";
const BATCH_SECS: i64 = 60;

pub fn is_in_trash(path: &Path) -> bool {
    path.iter().any(|name| name == TRASH)
}

/// When a batch ended, in Unix seconds. `None` if this is not the name of one.
pub fn end_of_batch(name: &[u8]) -> Option<i64> {
    let start = DateTime::strptime(BATCH_FORMAT, name.split(|byte| *byte == b'.').next()?).ok()?;
    Some(TimeZone::UTC.to_timestamp(start).ok()?.as_second() + BATCH_SECS)
}

/// `ancestors` start at the root. Fails with `EAGAIN` unless the file is as `expected`.
pub async fn put(
    session: &Arc<MetadataSession>,
    request: Request,
    file: &Entry,
    ancestors: &[Entry],
    expected: Option<ExpectedFile>,
) -> Result<(), FsError> {
    let ancestors =
        &ancestors[ancestors.iter().rposition(|it| it.attributes.has_quota).unwrap_or(0)..];
    let parent = ancestors.last().ok_or(FsError::Refused(libc::EISDIR))?.ino();
    let minute = Timestamp::now().strftime(BATCH_FORMAT).to_string();
    // The second is for a path that is already in the first.
    for batch in [minute.clone(), format!("{minute}.{:08x}", rand::random::<u32>())] {
        let Some(Ino(new_parent)) = mirror(session, request, ancestors, batch.into()).await? else {
            continue;
        };
        if if_exists(tree::look_up(session, request, Ino(new_parent), file.name()).await)?.is_some()
        {
            continue;
        }
        let (name, new_name) = (file.name(), file.name());
        let rename = RenameFile {
            parent: parent.0,
            name,
            new_parent,
            new_name,
            no_replace: true,
            expected,
            ..RenameFile::default()
        };
        return session.mutate_once(request, parent, Kind::Rename(rename)).await.map(drop);
    }
    Err(FsError::Refused(libc::EPERM))
}

/// Copies the directories into a batch. `None` if it has different ones of these names.
async fn mirror(
    session: &Arc<MetadataSession>,
    request: Request,
    ancestors: &[Entry],
    batch: Bytes,
) -> Result<Option<Ino>, FsError> {
    let top = &ancestors[0];
    let mut at = Ino(ensure_directory(session, request, top.ino(), TRASH.into(), &top.attributes)
        .await?
        .ino);
    if if_exists(tree::look_up(session, request, at, batch.clone()).await)?.is_none() {
        let register = Kind::RegisterTrash(RegisterTrash { ino: at.0, remove: false });
        session.mutate(request, REGISTRY, register).await?;
    }
    for (depth, original) in ancestors.iter().enumerate() {
        let (name, like) =
            (if depth == 0 { batch.clone() } else { original.name() }, &original.attributes);
        let found = ensure_directory(session, request, at, name, like).await?;
        if !is_directory(found.mode) || access(&found) != (copied_mode(like), like.uid, like.gid) {
            return Ok(None);
        }
        at = Ino(found.ino);
    }
    Ok(Some(at))
}

fn access(directory: &FileAttributes) -> (u32, u32, u32) {
    (directory.mode & !libc::S_IFMT, directory.uid, directory.gid)
}

/// An ACL is not copied, and may be stricter than the mode.
fn copied_mode(original: &FileAttributes) -> u32 {
    original.mode & if original.has_xattrs { libc::S_IRWXU } else { !libc::S_IFMT }
}

/// Returns the entry of this name, or creates a directory with the owner and mode of `like`.
pub async fn ensure_directory(
    session: &Arc<MetadataSession>,
    request: Request,
    parent: Ino,
    name: Bytes,
    like: &FileAttributes,
) -> Result<FileAttributes, FsError> {
    if let Some(found) = if_exists(child(session, request, parent, name.clone()).await)? {
        return Ok(found);
    }
    let wanted @ (mode, uid, gid) = (copied_mode(like), like.uid, like.gid);
    let make = MakeFile {
        parent: parent.0,
        name: name.clone(),
        mode: libc::S_IFDIR | mode,
        uid,
        gid,
        is_extended: true,
        ..MakeFile::default()
    };
    let made = match session.mutate(request, parent, Kind::Make(make)).await {
        Err(FsError::Refused(libc::EEXIST)) => return child(session, request, parent, name).await,
        made => tree::target_attributes(&made?)?,
    };
    if access(&made) == wanted {
        return Ok(made);
    }
    // It has inherited from its parent.
    let set = SetAttributes {
        ino: made.ino,
        permissions: Some(mode),
        gid: Some(gid),
        ..SetAttributes::default()
    };
    tree::target_attributes(
        &session.mutate(request, Ino(made.ino), Kind::SetAttributes(set)).await?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_batches_have_an_end() {
        let names: [&[u8]; 4] =
            [b"1970-01-01T0102Z", b"1970-01-01T0102Z.0a", b"1970-01-01", b"keep"];
        assert_eq!(names.map(end_of_batch), [Some(3780), Some(3780), None, None]);
    }
}
