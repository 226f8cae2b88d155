//! Finds what no file needs. Most of it is deleted in the background (`collect`), but not what an upload
//! left in a bucket that ended after its number had been given up: no record names it.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::Ino;
use curve_wire::file::RESERVED_FOR;
use curve_wire::proto::query::Kind;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use crate::blocks::{BLOCK_LEN_MAX, Blocks};
use crate::tree::is_directory;
use crate::{FileSystem, FsError};

/// Files that are read beside each other.
const READ_AT_ONCE: usize = 8;

/// What no file needs.
#[derive(Debug)]
pub struct Unneeded {
    /// Files and directories without a name, by their inodes, with whether each is due to be deleted.
    pub unnamed: BTreeMap<u64, bool>,
    /// The same of blocks that files have let go of, or never got.
    pub blocks: BTreeMap<u64, bool>,
    /// Blocks that no record names, with the lengths of their objects. All are due.
    pub left_over: BTreeMap<u64, u64>,
}

impl FileSystem {
    pub async fn find_unneeded(&self) -> Result<Unneeded, FsError> {
        let unnamed = self.unnamed().await?.into_iter().map(|file| (file.ino, file.is_due));
        let mut blocks = BTreeMap::new();
        for partition in 0..self.shared.partitions.count() {
            for (question, is_due) in [(Kind::Waiting as fn(_) -> _, false), (Kind::Garbage, true)]
            {
                let found = self.blocks(partition, question).await?;
                blocks.extend(found.into_iter().map(|block| (block, is_due)));
            }
        }
        Ok(Unneeded { unnamed: unnamed.collect(), blocks, left_over: self.find_left_over().await? })
    }

    /// Deletes what was due when it was found.
    pub async fn delete_unneeded(&self, found: &Unneeded) -> Result<(), FsError> {
        try_join_all((0..self.shared.partitions.count()).map(|partition| self.collect(partition)))
            .await?;
        self.delete(found.left_over.keys().copied()).await
    }

    /// The number of a block is reserved, then in one place of one file, then shared by several until the last
    /// of them lets go of it, then garbage, then forgotten for ever; some steps may be left out, none is taken
    /// back. Compaction takes a new number, and names do not matter. So whoever asks in this order meets every
    /// number that is not forgotten, whatever is written, copied, compacted, removed or committed late
    /// meanwhile. Takes some 12 bytes of memory for each.
    ///
    /// All those steps are in the partition that has reserved the number, which got it from the root's before.
    async fn find_left_over(&self) -> Result<BTreeMap<u64, u64>, FsError> {
        // Chunkservers take nothing from who was cut off.
        let Blocks::Bucket(bucket) = &self.shared.blocks else { return Ok(BTreeMap::new()) };
        // Those from here on may be reserved by now.
        let end = self.blocks(Ino::ROOT.partition(), Kind::Reserved).await?.pop().unwrap_or(0);
        let mut needed = BTreeSet::new();
        // Only now: one that is added later has no number below that.
        for partition in 0..self.count_partitions().await? {
            needed.extend(self.blocks(partition, Kind::Reserved).await?);
            self.add_blocks_of_files(partition, &mut needed).await?;
            needed.extend(self.blocks(partition, Kind::Shared).await?);
            needed.extend(self.blocks(partition, Kind::Waiting).await?);
        }
        let is_needed = |block| block >= end || needed.contains(&block);
        // Nothing brings back what is deleted: no upload that counts is so old, even if the above were wrong.
        let age = RESERVED_FOR * 2;
        // Last, as others delete meanwhile.
        bucket.request(|bucket| async move { bucket.left_over(age, is_needed).await }).await
    }

    async fn add_blocks_of_files(
        &self,
        partition: u16,
        blocks: &mut BTreeSet<u64>,
    ) -> Result<(), FsError> {
        let mut from = 0;
        loop {
            let some = self.ask(Ino::new(partition, 0), Kind::Inodes(from)).await?.inodes;
            let Some(last) = some.last() else { return Ok(()) };
            from = last.ino + 1;
            let files = some.iter().filter(|inode| !is_directory(inode.mode));
            let read = stream::iter(files.map(|inode| self.blocks_of_file(Ino(inode.ino))));
            let mut read = read.buffer_unordered(READ_AT_ONCE);
            while let Some(found) = read.try_next().await? {
                blocks.extend(found);
            }
        }
    }

    async fn blocks_of_file(&self, ino: Ino) -> Result<Vec<u64>, FsError> {
        let (mut found, mut at) = (Vec::new(), 0);
        loop {
            let some = match self.slices(ino, at, u64::MAX).await {
                // It was deleted meanwhile.
                Err(FsError::Refused(libc::ESTALE)) => return Ok(found),
                facts => facts?.slices,
            };
            let Some(last) = some.last() else { return Ok(found) };
            at = (last.at + u64::from(last.len)).next_multiple_of(BLOCK_LEN_MAX);
            found.extend(some.into_iter().map(|slice| slice.block));
        }
    }

    /// All that a question about blocks is answered with, which takes the number to begin with.
    async fn blocks(&self, partition: u16, question: fn(u64) -> Kind) -> Result<Vec<u64>, FsError> {
        let (mut found, mut from) = (Vec::new(), 0);
        loop {
            let some = self.ask(Ino::new(partition, 0), question(from)).await?.blocks;
            let Some(last) = some.last() else { return Ok(found) };
            from = last + 1;
            found.extend(some);
        }
    }
}
