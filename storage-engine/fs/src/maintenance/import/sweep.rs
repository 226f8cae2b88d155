//! Removes the entries of one directory whose objects have vanished. Only the bucket's answer about
//! that directory decides, so a wrong count or an unsorted listing costs requests, but no file.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use curve_api::file::{ENTRIES_MAX, query};
use curve_api::proto::{DirectoryEntry, ImportEntry, ListDirectory};
use curve_bucket::{Listing, Prefix};
use futures::future::try_join_all;
use futures::{Stream, TryStreamExt, stream};

use super::ImportError;
use super::page::Directory;
use super::writer::Writer;
use crate::error::FsError;
use crate::inode::is_directory;
use crate::request::Request;

/// The hashes of names that are in memory at a time, about 64 MiB. A larger directory takes several
/// rounds.
const NAMES_MAX: u64 = 3 << 20;

/// Returns the number of entries that it has removed.
pub async fn run(
    writer: &Writer<'_>,
    source: &Prefix,
    directory: Directory,
) -> Result<u64, ImportError> {
    let ino = directory.ino;
    let size = writer.session.query(Request::INTERNAL, ino, query::Attributes(ino)).await?.size;
    if size == directory.count {
        return Ok(0);
    }
    let sweep = Sweep { writer, source, directory };
    let (rounds, mut removed) = (size.div_ceil(NAMES_MAX), 0);
    for round in 0..rounds {
        removed += Box::pin(sweep.remove_unlisted(round, rounds)).await?;
    }
    if size.saturating_sub(removed) != sweep.directory.count {
        removed += Box::pin(sweep.remove_empty_prefixes()).await?;
    }
    Ok(removed)
}

struct Sweep<'a> {
    writer: &'a Writer<'a>,
    source: &'a Prefix,
    directory: Directory,
}

impl Sweep<'_> {
    /// The entries of the directory, in pages.
    fn pages(&self) -> impl Stream<Item = Result<Vec<DirectoryEntry>, FsError>> {
        let (session, ino) = (self.writer.session, self.directory.ino);
        stream::try_unfold(0, move |cookie| async move {
            let list = ListDirectory {
                ino: ino.0,
                cookie,
                count_max: ENTRIES_MAX as u32,
                ..ListDirectory::default()
            };
            let entries = session.query(Request::INTERNAL, ino, query::List(list)).await?.entries;
            let next = entries.last().map(|last| last.cookie);
            Ok(next.map(|next| (entries, next)))
        })
    }

    fn key_of(&self, entry: &DirectoryEntry) -> Bytes {
        let slash: &[u8] = if is_directory(entry.mode) { b"/" } else { b"" };
        [&self.directory.key, &entry.name, slash].concat().into()
    }

    async fn remove(&self, entries: Vec<DirectoryEntry>) -> Result<u64, FsError> {
        let parent = self.directory.ino.0;
        let removal = |DirectoryEntry { name, .. }| ImportEntry {
            parent,
            name,
            is_removed: true,
            ..ImportEntry::default()
        };
        let removals = Vec::from_iter(entries.into_iter().map(removal));
        Ok(self.writer.write(&removals).await?.len() as u64)
    }

    /// Considers the names whose hashes fall into one of several rounds.
    async fn remove_unlisted(&self, round: u64, rounds: u64) -> Result<u64, ImportError> {
        let (random, mut listed) = (RandomState::new(), HashSet::new());
        let hash = |key: &[u8]| {
            let is_in_round = u64::from(curve_types::crc32c(&[key])) % rounds == round;
            is_in_round.then(|| random.hash_one(key))
        };
        let under = self.directory.key.clone();
        let mut pages =
            self.source.list(Listing { under, is_one_level: true, ..Listing::default() });
        while let Some(page) = pages.try_next().await? {
            let keys = page.objects.iter().map(|object| &object.key).chain(&page.directories);
            listed.extend(keys.filter_map(|key| hash(key)));
        }
        let (mut pages, mut removed) = (std::pin::pin!(self.pages()), 0);
        while let Some(mut entries) = pages.try_next().await? {
            entries
                .retain(|entry| hash(&self.key_of(entry)).is_some_and(|it| !listed.contains(&it)));
            removed += self.remove(entries).await?;
        }
        Ok(removed)
    }

    /// Some servers go on listing a directory that has only deleted objects, or none.
    async fn remove_empty_prefixes(&self) -> Result<u64, ImportError> {
        let (mut pages, mut removed) = (std::pin::pin!(self.pages()), 0);
        while let Some(mut entries) = pages.try_next().await? {
            entries.retain(|entry| is_directory(entry.mode));
            let firsts =
                try_join_all(entries.iter().map(|it| self.source.first(self.key_of(it)))).await?;
            let empty = entries.into_iter().zip(firsts).filter(|(_, first)| first.is_none());
            removed += self.remove(empty.map(|(entry, _)| entry).collect()).await?;
        }
        Ok(removed)
    }
}
