//! Moves files to the trash: `TOP/a/b` becomes `TOP/.curve-trash/BATCH/a/b` in one rename.
//!
//! `TOP` is the nearest directory with a quota, because a file cannot leave its quota and a pod
//! sees only its own volume. `BATCH` is the minute. The directories below it copy the access rights
//! of the originals, so the trash shows no user more than the tree did.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::mutation::Kind;
use curve_wire::proto::{ExpectedFile, RegisterTrash, RenameFile};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

use super::access::Access;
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
/// Versions of one path per minute. Further ones replace the last, so that a lock file or a
/// database's journal does not fill the file system.
const VERSIONS_MAX: usize = 4;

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
    let trash = ensure_trash(session, request, &ancestors[0]).await?;
    for version in 1..=VERSIONS_MAX + 1 {
        let batch = match version {
            1 => minute.clone(),
            ..=VERSIONS_MAX => format!("{minute}.{version}"),
            // The others have different directories on this path.
            _ => format!("{minute}.{:08x}", rand::random::<u32>()),
        };
        let Some(Ino(new_parent)) =
            mirror(session, request, ancestors, trash, batch.into()).await?
        else {
            continue;
        };
        let earlier = if_exists(child(session, request, Ino(new_parent), file.name()).await)?;
        // A rename between two links of one file would do nothing.
        if earlier.is_some_and(|it| {
            version < VERSIONS_MAX || is_directory(it.mode) || it.ino == file.attributes.ino
        }) {
            continue;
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
        return session.mutate_once(request, parent, Kind::Rename(rename)).await.map(drop);
    }
    Err(FsError::Refused(libc::EPERM))
}

/// A user may have taken the name first.
async fn ensure_trash(
    session: &Arc<MetadataSession>,
    request: Request,
    top: &Entry,
) -> Result<Ino, FsError> {
    let access = Access::of(session, request, &top.attributes).await?;
    loop {
        let found = access.ensure_directory(session, request, top.ino(), TRASH.into()).await?;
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
        session.mutate(request, top.ino(), Kind::Rename(aside)).await?;
    }
}

/// Copies the directories into a batch. `None` if it has different ones of these names.
async fn mirror(
    session: &Arc<MetadataSession>,
    request: Request,
    ancestors: &[Entry],
    trash: Ino,
    batch: Bytes,
) -> Result<Option<Ino>, FsError> {
    if if_exists(tree::look_up(session, request, trash, batch.clone()).await)?.is_none() {
        let register = Kind::RegisterTrash(RegisterTrash { ino: trash.0, remove: false });
        session.mutate(request, REGISTRY, register).await?;
    }
    let mut at = trash;
    for (depth, original) in ancestors.iter().enumerate() {
        let name = if depth == 0 { batch.clone() } else { original.name() };
        let access = Access::of(session, request, &original.attributes).await?;
        let found = access.ensure_directory(session, request, at, name).await?;
        if Access::of(session, request, &found).await? != access {
            return Ok(None);
        }
        at = Ino(found.ino);
    }
    Ok(Some(at))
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
