//! Paths from the root of a file system: resolving them, finding that of a directory, and walking a
//! tree. Only `follow` follows symbolic links.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::num::NonZero;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::{ENTRIES_MAX, query};
use curve_api::proto::{DirectoryEntry, FileAttributes, ListDirectory};
use curve_types::Ino;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use lru::LruCache;
use parking_lot::Mutex;

use super::{MetadataSession, tree};
use crate::error::{FsError, if_exists};
use crate::inode::is_directory;
use crate::request::Request;

const HINTS_MAX: NonZero<usize> = NonZero::new(4096).expect("not zero");
/// Concurrent renames could otherwise lead a search for the root in circles.
pub const DEPTH_MAX: usize = 4096;
/// As in Linux.
const LINKS_MAX: usize = 40;

/// A file or directory with its absolute path.
#[derive(Clone, Debug)]
pub struct Entry {
    pub path: PathBuf,
    pub attributes: FileAttributes,
}

impl Entry {
    pub fn ino(&self) -> Ino {
        Ino(self.attributes.ino)
    }

    pub fn name(&self) -> Bytes {
        Bytes::copy_from_slice(self.path.file_name().unwrap_or_default().as_bytes())
    }

    pub fn is_directory(&self) -> bool {
        is_directory(self.attributes.mode)
    }

    pub fn is_symlink(&self) -> bool {
        self.attributes.mode & libc::S_IFMT == libc::S_IFLNK
    }
}

pub fn names(path: &Path) -> impl Iterator<Item = &OsStr> {
    let is_name = |part: &Component<'_>| !matches!(part, Component::RootDir | Component::CurDir);
    path.components().filter(is_name).map(Component::as_os_str)
}

pub async fn child(
    session: &Arc<MetadataSession>,
    request: Request,
    parent: Ino,
    name: Bytes,
) -> Result<FileAttributes, FsError> {
    match tree::look_up(session, request, parent, name).await? {
        (_, Some(attributes)) => Ok(attributes),
        (ino, None) => tree::attributes(session, request, ino).await,
    }
}

/// The entry at a path, and its ancestors from the root down.
pub async fn resolve(
    session: &Arc<MetadataSession>,
    request: Request,
    path: &Path,
) -> Result<(Entry, Vec<Entry>), FsError> {
    let attributes = tree::attributes(session, request, Ino::ROOT).await?;
    let (mut entry, mut ancestors) = (Entry { path: "/".into(), attributes }, Vec::new());
    for name in Vec::from_iter(names(path)) {
        if name == ".." {
            entry = ancestors.pop().unwrap_or(entry);
            continue;
        }
        let attributes =
            child(session, request, entry.ino(), Bytes::copy_from_slice(name.as_bytes())).await?;
        let path = entry.path.join(name);
        ancestors.push(std::mem::replace(&mut entry, Entry { path, attributes }));
    }
    Ok((entry, ancestors))
}

/// The entry at a path, with symbolic links followed in all of its names.
pub async fn follow(session: &Arc<MetadataSession>, path: &Path) -> Result<Entry, FsError> {
    let attributes = tree::attributes(session, Request::INTERNAL, Ino::ROOT).await?;
    let (mut walked, mut links) = (vec![Entry { path: "/".into(), attributes }], 0);
    let mut left: VecDeque<OsString> = names(path).map(OsStr::to_owned).collect();
    while let Some(name) = left.pop_front() {
        if name == ".." {
            walked.truncate((walked.len() - 1).max(1));
            continue;
        }
        let (parent, raw) = (&walked[walked.len() - 1], Bytes::copy_from_slice(name.as_bytes()));
        let attributes = child(session, Request::INTERNAL, parent.ino(), raw).await?;
        let entry = Entry { path: parent.path.join(name), attributes };
        if !entry.is_symlink() {
            walked.push(entry);
            continue;
        }
        links += 1;
        if links > LINKS_MAX {
            return Err(FsError::Refused(libc::ELOOP));
        }
        let target =
            session.query(Request::INTERNAL, entry.ino(), query::Target(entry.ino())).await?;
        let target = Path::new(OsStr::from_bytes(&target));
        if target.is_absolute() {
            walked.truncate(1);
        }
        left = names(target).map(OsStr::to_owned).chain(left).collect();
    }
    Ok(walked.swap_remove(walked.len() - 1))
}

/// Finds the paths of directories. An inode does not know its name, so that takes a scan of its
/// parent, unless the name was seen recently.
pub struct PathFinder(Mutex<LruCache<Ino, (Ino, Bytes)>>);

impl Default for PathFinder {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(HINTS_MAX)))
    }
}

impl PathFinder {
    pub fn hint(&self, directory: Ino, parent: Ino, name: &[u8]) {
        self.0.lock().put(directory, (parent, Bytes::copy_from_slice(name)));
    }

    pub async fn path_of(
        &self,
        session: &Arc<MetadataSession>,
        request: Request,
        mut directory: Ino,
    ) -> Result<PathBuf, FsError> {
        let mut names: Vec<Bytes> = Vec::new();
        while names.len() < DEPTH_MAX {
            if directory == Ino::ROOT {
                let names = names.iter().rev().map(|name| OsStr::from_bytes(name));
                return Ok(Path::new("/").iter().chain(names).collect());
            }
            let (parent, name) = self.name_of(session, request, directory).await?;
            names.push(name);
            directory = parent;
        }
        Err(FsError::Refused(libc::ELOOP))
    }

    async fn name_of(
        &self,
        session: &Arc<MetadataSession>,
        request: Request,
        directory: Ino,
    ) -> Result<(Ino, Bytes), FsError> {
        let hint = self.0.lock().get(&directory).cloned();
        if let Some((parent, name)) = hint
            && let Some((found, _)) =
                if_exists(tree::look_up(session, request, parent, name.clone()).await)?
            && found == directory
        {
            return Ok((parent, name));
        }
        let first = ListDirectory { ino: directory.0, count_max: 1, ..ListDirectory::default() };
        let parent = session.query(Request::INTERNAL, directory, query::List(first)).await?.parent;
        let mut listing = Listing::after(parent, 0);
        while let Some(entry) = listing.next(session).await? {
            if entry.ino == directory.0 {
                self.hint(directory, parent, &entry.name);
                return Ok((parent, entry.name));
            }
        }
        Err(FsError::Refused(libc::ENOENT))
    }
}

/// The entries of a directory, which end early if it is removed.
struct Listing {
    directory: Ino,
    page: VecDeque<DirectoryEntry>,
    /// Of the next page, if there may be one.
    cookie: Option<u64>,
    /// The cookie of the entry that was returned last.
    current: u64,
}

impl Listing {
    fn after(directory: Ino, cookie: u64) -> Self {
        Self { directory, page: VecDeque::new(), cookie: Some(cookie), current: 0 }
    }

    async fn next(&mut self, session: &MetadataSession) -> Result<Option<DirectoryEntry>, FsError> {
        if let Some(cookie) = self.cookie.take_if(|_| self.page.is_empty()) {
            let (ino, count_max) = (self.directory.0, ENTRIES_MAX as u32);
            let list = ListDirectory {
                ino,
                cookie,
                count_max,
                with_attributes: true,
                with_contents: false,
            };
            let reply = session.query(Request::INTERNAL, self.directory, query::List(list)).await;
            self.page = if_exists(reply)?.map(|page| page.entries).unwrap_or_default().into();
            self.cookie =
                self.page.back().map(|last| last.cookie).filter(|_| self.page.len() >= ENTRIES_MAX);
        }
        Ok(self.page.pop_front().inspect(|entry| self.current = entry.cookie))
    }
}

/// The place of an entry in a walk: the cookie of each name on its path from the top. A walk visits
/// positions in ascending order, and an entry keeps its position while it keeps its path.
pub type Position = Vec<u64>;

/// The cookie after which a walk from `start` lists the directory at `position`.
fn first_cookie(start: &[u64], position: &[u64]) -> u64 {
    let next = start.strip_prefix(position).and_then(<[_]>::first);
    next.map_or(0, |cookie| cookie.saturating_sub(1))
}

/// `top`, and everything in the directories that `descends` accepts, depth first.
pub fn walk<'a>(
    session: &'a MetadataSession,
    top: Entry,
    descends: impl Fn(&Entry) -> bool + Send + Sync + Copy + 'a,
) -> BoxStream<'a, Result<Entry, FsError>> {
    walk_from(session, top, &[], descends).map_ok(|(entry, _)| entry).boxed()
}

/// Like `walk`, but skips the entries before `start`, except for its ancestors.
pub fn walk_from<'a>(
    session: &'a MetadataSession,
    top: Entry,
    start: &'a [u64],
    descends: impl Fn(&Entry) -> bool + Send + Sync + Copy + 'a,
) -> BoxStream<'a, Result<(Entry, Position), FsError>> {
    let step = move |(top, mut open): (Option<Entry>, Vec<(PathBuf, Listing)>)| async move {
        let Some(entry) =
            (if top.is_some() { top } else { next_entry(session, &mut open).await? })
        else {
            return Ok(None);
        };
        let position: Position = open.iter().map(|(_, listing)| listing.current).collect();
        if entry.is_directory() && descends(&entry) {
            let listing = Listing::after(entry.ino(), first_cookie(start, &position));
            open.push((entry.path.clone(), listing));
        }
        Ok(Some(((entry, position), (None, open))))
    };
    stream::try_unfold((Some(top), Vec::new()), step).boxed()
}

/// The entries of one directory.
pub fn children(
    session: &MetadataSession,
    directory: Entry,
) -> BoxStream<'_, Result<Entry, FsError>> {
    let top = directory.ino();
    walk(session, directory, move |entry| entry.ino() == top).skip(1).boxed()
}

async fn next_entry(
    session: &MetadataSession,
    open: &mut Vec<(PathBuf, Listing)>,
) -> Result<Option<Entry>, FsError> {
    while let Some((path, listing)) = open.last_mut() {
        let Some(entry) = listing.next(session).await? else {
            open.pop();
            continue;
        };
        let attributes = match entry.attributes {
            None => if_exists(tree::attributes(session, Request::INTERNAL, Ino(entry.ino)).await)?,
            listed => listed,
        };
        if let Some(attributes) = attributes {
            return Ok(Some(Entry { path: path.join(OsStr::from_bytes(&entry.name)), attributes }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Walks a tree of depth 3, in which each directory has the cookies 10, 11 and 20.
    fn visit(start: &[u64], position: Position, visited: &mut Vec<Position>) {
        visited.push(position.clone());
        for cookie in [10, 11, 20] {
            if position.len() < 3 && cookie > first_cookie(start, &position) {
                visit(start, [&position[..], &[cookie]].concat(), visited);
            }
        }
    }

    #[test]
    fn a_resumed_walk_visits_the_rest_of_the_tree_even_if_its_start_is_gone() {
        let mut all = Vec::new();
        visit(&[], Vec::new(), &mut all);
        assert!(all.is_sorted() && all.len() == 40);
        let removed = [vec![15, 20], vec![11, 15, 20], vec![10, 10, 10, 20], vec![30], vec![0]];
        for start in all.iter().chain(&removed) {
            let mut resumed = Vec::new();
            visit(start, Vec::new(), &mut resumed);
            let rest = all.iter().filter(|it| *it >= start || start.starts_with(it));
            assert_eq!(resumed, Vec::from_iter(rest.cloned()), "{start:?}");
        }
    }
}
