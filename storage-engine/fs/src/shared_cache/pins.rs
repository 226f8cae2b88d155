//! Keeps pinned data in the shared cache when compaction, packing or a move gives it a new block.
//!
//! The pins of a block in the bucket are in the cache's index, and those of other data in its
//! inode. The new block is cached before the file refers to it, so a crash loses no pin.

use std::collections::BTreeSet;
use std::sync::Arc;

use curve_api::file::{mutation, query};
use curve_api::proto::{DataPolicy, FilePins, FileSlices, SharedCache, Slice};
use curve_types::Ino;

use super::store::{CacheStore, is_active};
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

pub struct Pins {
    session: Arc<MetadataSession>,
    blocks: Arc<BlockStore>,
    store: CacheStore,
}

/// The active pins of some data, and the cache that they apply to.
#[derive(PartialEq)]
pub struct Pinned {
    cache: SharedCache,
    pins: Vec<u64>,
}

impl Pins {
    pub fn new(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Self {
        Self { store: CacheStore::new(session.clone(), blocks.clone()), session, blocks }
    }

    pub fn is_in_bucket(&self, slice: &Slice) -> bool {
        !slice.is_inline() && self.blocks.is_in_bucket(slice.block)
    }

    /// The pins in the inodes of one partition's files.
    pub async fn of_files(&self, inos: Vec<u64>) -> Result<Vec<FilePins>, FsError> {
        let Some(first) = inos.first().copied() else {
            return Ok(Vec::new());
        };
        self.session.query(Request::INTERNAL, Ino(first), query::FilePins(inos)).await
    }

    /// Pins the data in a file's first `len` bytes that is not in the bucket yet. Warm-ups run one
    /// at a time, so the update cannot be lost.
    pub async fn pin_file(
        &self,
        policy: &DataPolicy,
        (ino, len): (Ino, u64),
        pin: u64,
    ) -> Result<(), FsError> {
        let mut pins = self.of_files(vec![ino.0]).await?.pop().unwrap_or_default().pins;
        pins.retain(|other| *other != pin && is_active(policy, *other));
        pins.push(pin);
        let kind = mutation::PinFile(FilePins { ino: ino.0, pins, len });
        self.session.mutate(Request::INTERNAL, ino, kind).await
    }

    /// The pins that a block with the data of these slices inherits. `None` if it needs none.
    pub async fn inherited(
        &self,
        block: u64,
        sources: &[FileSlices],
    ) -> Result<Option<Pinned>, FsError> {
        if !self.blocks.is_in_bucket(block) {
            return Ok(None);
        }
        let slices = sources.iter().flat_map(|file| &file.slices);
        let cached: BTreeSet<u64> =
            slices.filter(|slice| self.is_in_bucket(slice)).map(|slice| slice.block).collect();
        let mut pins = self.store.pins_of(&Vec::from_iter(cached)).await?;
        let has_other_data = |file: &FileSlices, len: u64| {
            file.slices.iter().any(|slice| slice.at < len && !self.is_in_bucket(slice))
        };
        let others = sources.iter().filter(|file| has_other_data(file, u64::MAX));
        for found in self.of_files(others.map(|file| file.ino).collect()).await? {
            if sources.iter().any(|file| file.ino == found.ino && has_other_data(file, found.len)) {
                pins.extend(found.pins);
            }
        }
        if pins.is_empty() {
            return Ok(None);
        }
        // Fetched after the pins, so it has every warm-up that can have set them.
        let policy = self.store.current_policy().await?;
        let pins: Vec<u64> = pins.into_iter().filter(|pin| is_active(&policy, *pin)).collect();
        Ok(policy.cache.filter(|_| !pins.is_empty()).map(|cache| Pinned { cache, pins }))
    }

    /// Makes room for a block before its upload, which a full cache would turn into garbage.
    pub async fn reserve(&self, pinned: &Pinned, block: u64, len: u64) -> Result<(), FsError> {
        let is_admitted = self.store.admit(&pinned.cache, block, len, &pinned.pins).await?;
        is_admitted.then_some(()).ok_or(FsError::NoRoomForPins)
    }

    /// Copies an uploaded block into the cache.
    pub async fn load(&self, pinned: &Pinned, block: u64) -> Result<(), FsError> {
        let object = self.blocks.get_object(block).await?;
        let is_stored = self.store.insert(&pinned.cache, block, &object, &pinned.pins).await?;
        is_stored.then_some(()).ok_or(FsError::NoRoomForPins)
    }

    /// Evicts a block that no file will refer to. Garbage collection would take an hour.
    pub async fn release(&self, pinned: &Pinned, block: u64) {
        if let Err(error) = self.store.remove(&pinned.cache, block).await {
            tracing::debug!(%error, block, "an unused block stays in the shared cache");
        }
    }
}
