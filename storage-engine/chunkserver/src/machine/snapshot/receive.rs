//! Installs the parts of a snapshot, and tracks how far the transfer has come.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use curve_raft::SnapshotSink;
use curve_store::{Install, StoreError, Written};
use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, VolumeId};

use super::progress::{NEEDS_SURVEY, Progress};
use super::records::{Record, decode, invalid, put_reference};

#[derive(Default)]
pub(crate) struct Receiver {
    /// Of the transfers before the current one.
    progress: Progress,
    /// The current snapshot's log index.
    log_index: u64,
    /// For each volume, the chunk index after that of its latest header.
    reached: BTreeMap<VolumeId, ChunkIndex>,
    /// The chunk of the latest header, which may be incomplete.
    open: Option<ChunkKey>,
    /// Blocks that a manifest has listed, and that the sender has yet to send.
    missing: BTreeSet<(ChunkKey, u32)>,
    /// Set from a transfer that ran out of space until a survey has ended or the replica has caught
    /// up otherwise. It outlives the receiver.
    needs_survey: Arc<AtomicBool>,
    is_surveying: bool,
}

impl SnapshotSink for Receiver {
    fn resume(&mut self, install: &Install, index: u64) -> io::Result<Bytes> {
        let unshared = install.rewind().map_err(put_error)?;
        let missing = std::mem::take(&mut self.missing).into_iter().map(|(key, _)| key);
        let mut reached = std::mem::take(&mut self.reached);
        for ChunkKey { volume, index } in missing.chain(unshared).chain(self.open.take()) {
            reached.entry(volume).and_modify(|end| *end = index.min(*end));
        }
        for (volume, index) in reached {
            self.progress.advance(ChunkKey { volume, index }, self.log_index);
        }
        self.log_index = index;
        // A transfer that has made progress has found space since.
        let progress = self.progress.encode();
        self.is_surveying = progress.is_empty() && self.needs_survey.load(Ordering::Relaxed);
        Ok(if self.is_surveying { Bytes::from_static(NEEDS_SURVEY) } else { progress })
    }

    fn put(&mut self, install: &Install, part: Bytes) -> io::Result<()> {
        match self.put_records(install, part)?.is_empty() {
            true => Ok(()),
            false => Err(invalid("unexpected block reference in a full snapshot part".to_owned())),
        }
    }

    fn put_manifest(&mut self, install: &Install, manifest: Bytes) -> io::Result<Bytes> {
        self.put_records(install, manifest)
    }
}

impl Receiver {
    pub fn new(needs_survey: Arc<AtomicBool>) -> Self {
        Self { needs_survey, ..Self::default() }
    }

    fn put_blocks(
        &self,
        install: &Install,
        key: ChunkKey,
        offset: u32,
        data: &Bytes,
        written: &[Written],
    ) -> Result<(), StoreError> {
        let result = install.put(key, offset, data, written);
        if matches!(result, Err(StoreError::NoSpace { .. })) {
            self.needs_survey.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Installs the records of a part, and returns those that only refer to blocks.
    fn put_records(&mut self, install: &Install, part: Bytes) -> io::Result<Bytes> {
        let mut references = BytesMut::new();
        for record in decode(part)? {
            self.track(&record)?;
            match record {
                Record::Chunk { key, head } => install.begin_chunk(key, head),
                Record::Unchanged(run) => install.keep_chunks(&run),
                Record::Surveyed => install.free_replaced(),
                Record::Blocks { key, offset, written, data } => {
                    self.put_blocks(install, key, offset, &data, &written)
                }
                Record::Lost { key, block, written } => install.lose(key, block, written),
                Record::Reference { key, first, sums } => {
                    self.missing.extend((first..).take(sums.len()).map(|block| (key, block)));
                    put_reference(&mut references, key, first, &sums);
                    Ok(())
                }
            }
            .map_err(put_error)?;
        }
        Ok(references.freeze())
    }

    fn track(&mut self, record: &Record) -> io::Result<()> {
        match record {
            Record::Surveyed if !self.is_surveying => {
                return Err(invalid("the snapshot ends a survey that has not begun".to_owned()));
            }
            Record::Surveyed => {
                self.is_surveying = false;
                self.needs_survey.store(false, Ordering::Relaxed);
            }
            Record::Chunk { .. } if self.is_surveying => {}
            // The sender has declined the survey.
            Record::Blocks { .. } | Record::Reference { .. } if self.is_surveying => {
                self.is_surveying = false;
            }
            Record::Chunk { key, .. } => {
                let after = ChunkIndex(key.index.0.saturating_add(1));
                let before = self.reached.insert(key.volume, after);
                if before.is_some_and(|before| key.index < before) {
                    return Err(invalid(format!("snapshot chunk {key} is out of order")));
                }
                self.open = Some(*key);
            }
            Record::Blocks { key, offset, written, .. } if !self.missing.is_empty() => {
                for block in (offset / BLOCK_SIZE as u32..).take(written.len()) {
                    self.missing.remove(&(*key, block));
                }
            }
            Record::Lost { key, block, .. } => drop(self.missing.remove(&(*key, *block))),
            Record::Blocks { .. } | Record::Unchanged(_) | Record::Reference { .. } => {}
        }
        Ok(())
    }
}

fn put_error(error: StoreError) -> io::Error {
    match error {
        StoreError::Invalid { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
        other => io::Error::other(other),
    }
}
