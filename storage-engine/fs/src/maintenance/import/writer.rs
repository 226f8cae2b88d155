//! Compares and changes the entries of an import's directories, in batches.

use std::ops::Range;

use curve_api::file::{IMPORTED_ENTRIES_MAX, OTHER_TYPE, mutation, query};
use curve_api::proto::{ImportEntry, ImportFiles, ImportOwner};
use curve_types::Ino;
use futures::future::try_join_all;
use tokio::sync::Mutex;

use crate::error::{FsError, malformed};
use crate::metadata::MetadataSession;
use crate::request::Request;

pub struct Writer<'a> {
    pub session: &'a MetadataSession,
    top: Ino,
    owner: Option<ImportOwner>,
    unused_inodes: Mutex<Range<u64>>,
}

impl<'a> Writer<'a> {
    pub fn new(session: &'a MetadataSession, top: Ino, owner: Option<ImportOwner>) -> Self {
        Self { session, top, owner, unused_inodes: Mutex::default() }
    }

    fn request(&self, entries: &[ImportEntry], first_inode: u64) -> ImportFiles {
        ImportFiles { entries: entries.to_vec(), owner: self.owner, first_inode }
    }

    /// For each entry: its inode if it is up to date, `OTHER_TYPE`, or 0.
    pub async fn compare(&self, entries: &[ImportEntry]) -> Result<Vec<u64>, FsError> {
        let queries = entries.chunks(IMPORTED_ENTRIES_MAX).map(|batch| {
            let compare = query::CompareImport(self.request(batch, 0));
            self.session.query(Request::INTERNAL, self.top, compare)
        });
        let inos = try_join_all(queries).await?.concat();
        if inos.len() == entries.len() { Ok(inos) } else { Err(malformed()) }
    }

    /// Writes the entries for which `compare` has found no inode, and fills theirs in. Returns their
    /// number.
    pub async fn update(
        &self,
        entries: Vec<ImportEntry>,
        inos: &mut [u64],
    ) -> Result<u64, FsError> {
        let outdated =
            entries.into_iter().zip(inos).filter(|(_, ino)| [0, OTHER_TYPE].contains(ino));
        let (entries, places): (Vec<_>, Vec<_>) = outdated.unzip();
        places.into_iter().zip(self.write(&entries).await?).for_each(|(place, ino)| *place = ino);
        Ok(entries.len() as u64)
    }

    /// Returns the inodes of the entries. Concurrent mutations share the syncs of the log.
    pub async fn write(&self, entries: &[ImportEntry]) -> Result<Vec<u64>, FsError> {
        let batches = entries.chunks(IMPORTED_ENTRIES_MAX).map(|batch| self.write_batch(batch));
        Ok(try_join_all(batches).await?.concat())
    }

    async fn write_batch(&self, entries: &[ImportEntry]) -> Result<Vec<u64>, FsError> {
        let mut inos = Vec::new();
        // A large file takes several mutations.
        while let Some(left @ [_, ..]) = entries.get(inos.len()..) {
            self.session.files.throttle(1, 0).await;
            let request = self.request(left, self.take_numbers(left.len() as u64).await?);
            let write =
                self.session.mutate(Request::INTERNAL, self.top, mutation::ImportFiles(request));
            inos.extend(write.await?.0);
        }
        Ok(inos)
    }

    /// The first of `count` unused inode numbers.
    async fn take_numbers(&self, count: u64) -> Result<u64, FsError> {
        let mut unused = self.unused_inodes.lock().await;
        if unused.end - unused.start < count {
            let reserve = self.session.mutate(Request::INTERNAL, self.top, mutation::ReserveInodes);
            *unused = reserve.await?.range();
        }
        unused.start += count;
        Ok(unused.start - count)
    }
}
