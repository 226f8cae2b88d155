//! Operations on the directory tree that mounts and the metadata client share. They use the cache,
//! and their results include neither buffered writes nor pending access times.

use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::{mutation, query};
use curve_api::proto::{FileAttributes, ListDirectory, MakeFile};
use curve_types::Ino;

use super::session::MetadataSession;
use crate::error::FsError;
use crate::inode::{NAME_LEN_MAX, is_directory};
use crate::request::Request;

pub async fn attributes(
    session: &MetadataSession,
    request: Request,
    ino: Ino,
) -> Result<FileAttributes, FsError> {
    if let Some(cached) = session.metrics.count_lookup(session.cache(ino).attributes(ino)) {
        return Ok(cached);
    }
    session.query(request, ino, query::Attributes(ino)).await
}

/// Resolves a name. Also returns the inode's attributes if a metaserver has just sent them.
pub async fn look_up(
    session: &Arc<MetadataSession>,
    request: Request,
    parent: Ino,
    name: Bytes,
) -> Result<(Ino, Option<FileAttributes>), FsError> {
    if name.len() > NAME_LEN_MAX {
        return Err(FsError::Refused(libc::ENAMETOOLONG));
    }
    match session.metrics.count_lookup(session.cache(parent).look_up(parent, &name)) {
        Some(Some(ino)) => {
            if session.cache(ino).attributes(ino).is_none() {
                stat_ahead(session, request, parent, Some(ino));
            }
            return Ok((ino, None));
        }
        Some(None) => return Err(FsError::Refused(libc::ENOENT)),
        None => {}
    }
    let reply = session.query(request, parent, query::LookUp(parent, name)).await;
    match reply {
        _ if request.is_internal() => {}
        Ok(_) => session.files.throttle(1, 0).await,
        Err(_) => session.files.throttle_miss().await,
    }
    if matches!(reply, Ok(_) | Err(FsError::Refused(libc::ENOENT))) {
        stat_ahead(session, request, parent, reply.as_ref().ok().map(|found| found.ino));
    }
    reply.map(|found| (found.ino, found.attributes))
}

/// Counts a cache miss for a name, and prefetches a page of entries after enough misses.
fn stat_ahead(
    session: &Arc<MetadataSession>,
    request: Request,
    directory: Ino,
    entry: Option<Ino>,
) {
    if let Some(page) = session.cache(directory).count_miss(directory, entry) {
        let this = session.clone();
        // Best effort: on failure the entries are fetched one by one.
        let prefetch = async move { this.query(request, directory, query::List(page)).await };
        session.tasks.spawn(prefetch);
    }
}

/// A page of a directory. It can exceed `args.count_max` if the cache will keep it.
pub async fn list(
    session: &MetadataSession,
    request: Request,
    args: ListDirectory,
) -> Result<query::Page, FsError> {
    let ino = Ino(args.ino);
    if let Some(cached) = session.metrics.count_lookup(session.cache(ino).list(&args)) {
        return Ok(cached);
    }
    session.files.throttle(1, 0).await;
    let count_max =
        if session.cache(ino).keeps_page(ino, args.cookie) { u32::MAX } else { args.count_max };
    session.query(request, ino, query::List(ListDirectory { count_max, ..args })).await
}

/// Walks a path from `root` to a directory. Symbolic links are not followed.
pub async fn resolve_directory<F: Future<Output = Result<FileAttributes, FsError>>>(
    root: Ino,
    path: &str,
    look_up: impl Fn(Ino, Bytes) -> F,
) -> Result<Ino, FsError> {
    let mut at = root;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let found = look_up(at, Bytes::copy_from_slice(name.as_bytes())).await?;
        if !is_directory(found.mode) {
            return Err(FsError::Refused(libc::ENOTDIR));
        }
        at = Ino(found.ino);
    }
    Ok(at)
}

/// Creates an inode synchronously.
pub async fn create(
    session: &MetadataSession,
    request: Request,
    args: MakeFile,
) -> Result<FileAttributes, FsError> {
    let partition = if is_directory(args.mode) { session.placement.next_partition() } else { None };
    let parent = Ino(args.parent);
    session.mutate_once(request, parent, mutation::Make(MakeFile { partition, ..args })).await
}
