//! Uploads one file of an export, whole or in parts, within a budget of memory.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use curve_api::proto::{FileAttributes, FileSnapshot};
use curve_bucket::{Destination, Mark};
use curve_types::Ino;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::journal::{Journal, Upload};
use super::{ExportError, Exported};
use crate::blocks::BLOCK_LEN_MAX;
use crate::transfer::SnapshotReader;

/// The size of a part, unless the file would then have more than S3 allows.
const PART_LEN_MIN: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;
/// File data in memory. A larger part takes all of it.
const MEMORY_MAX: u32 = 128 << 20;
const PARTS_AT_ONCE: usize = 16;
/// The journal has room for a few dozen unfinished uploads.
const LARGE_FILES_AT_ONCE: usize = 4;

pub struct Uploader<'a> {
    reader: &'a SnapshotReader,
    snapshot: u64,
    destination: &'a Destination,
    journal: &'a Journal<'a>,
    progress: &'a Mutex<Exported>,
    memory: Semaphore,
    large_files: Semaphore,
}

impl<'a> Uploader<'a> {
    pub fn new(
        reader: &'a SnapshotReader,
        snapshot: &FileSnapshot,
        destination: &'a Destination,
        journal: &'a Journal<'a>,
        progress: &'a Mutex<Exported>,
    ) -> Self {
        let (memory, large_files) =
            (Semaphore::new(MEMORY_MAX as usize), Semaphore::new(LARGE_FILES_AT_ONCE));
        Self { reader, snapshot: snapshot.id, destination, journal, progress, memory, large_files }
    }

    pub async fn upload(
        &self,
        key: &Bytes,
        file: &FileAttributes,
        mark: &Mark,
    ) -> Result<(), ExportError> {
        if file.size > PART_LEN_MIN {
            return Box::pin(self.upload_parts(key, file, mark)).await;
        }
        let (data, _memory) = self.read(Ino(file.ino), 0..file.size).await?;
        self.destination.put(key, mark, data).await?;
        self.progress.lock().uploaded_bytes += file.size;
        Ok(())
    }

    async fn upload_parts(
        &self,
        key: &Bytes,
        file: &FileAttributes,
        mark: &Mark,
    ) -> Result<(), ExportError> {
        let _slot = self.large_files.acquire().await;
        let mut resumed = None;
        if let Some(old) = self.journal.upload_of(key) {
            let is_of_file = (&old.export, &old.version) == (&mark.export, &mark.version);
            match is_of_file {
                true => {
                    resumed = self.destination.parts(key, &old.id).await?.map(|parts| (old, parts))
                }
                false => self.destination.abort(key, &old.id).await?,
            }
        }
        let (upload, mut parts) = match resumed {
            Some(resumed) => resumed,
            None => {
                let (id, Mark { export, version }) =
                    (self.destination.begin(key, mark).await?, mark.clone());
                let upload = Upload { key: key.clone(), export, version, id };
                self.journal.record(&upload).await;
                (upload, Default::default())
            }
        };
        let len = file.size.div_ceil(PARTS_MAX).next_multiple_of(BLOCK_LEN_MAX).max(PART_LEN_MIN);
        let missing =
            (1..=file.size.div_ceil(len) as u32).filter(|number| !parts.contains_key(number));
        let id = &upload.id;
        let uploads = stream::iter(Vec::from_iter(missing)).map(|number| async move {
            let range = u64::from(number - 1) * len..file.size.min(u64::from(number) * len);
            let (data, _memory) = self.read(Ino(file.ino), range.clone()).await?;
            let e_tag = self.destination.put_part(key, (id, number), data).await?;
            self.progress.lock().uploaded_bytes += range.end - range.start;
            Ok::<_, ExportError>((number, e_tag))
        });
        parts.extend(uploads.buffer_unordered(PARTS_AT_ONCE).try_collect::<Vec<_>>().await?);
        self.destination.complete(key, id, &parts).await?;
        self.journal.forget(&upload).await;
        Ok(())
    }

    /// Aborts the uploads of unreadable files, and those of earlier exports that this one has not needed.
    pub async fn finish(&self) -> Result<(), ExportError> {
        for upload in self.journal.take_uploads() {
            self.destination.abort(&upload.key, &upload.id).await?;
        }
        self.journal.remove().await;
        Ok(())
    }

    async fn read(
        &self,
        ino: Ino,
        range: Range<u64>,
    ) -> Result<(Bytes, Option<SemaphorePermit<'_>>), ExportError> {
        let len = range.end - range.start;
        let memory = self.memory.acquire_many(len.min(MEMORY_MAX.into()) as u32).await.ok();
        let (mut data, mut at) = (BytesMut::zeroed(len as usize), range.start);
        while at < range.end {
            let slices = self.reader.slices(self.snapshot, ino, at..range.end).await?;
            at = slices.last().map_or(range.end, |last| last.end().next_multiple_of(BLOCK_LEN_MAX));
            let slices =
                Vec::from_iter(slices.iter().filter_map(|slice| slice.clip(range.clone())));
            for group in slices.chunks(PARTS_AT_ONCE) {
                let pieces =
                    try_join_all(group.iter().map(|slice| self.reader.read(slice))).await?;
                for (slice, piece) in group.iter().zip(pieces) {
                    data[(slice.at - range.start) as usize..][..piece.len()]
                        .copy_from_slice(&piece);
                }
            }
        }
        // Fails if the snapshot is gone, whose blocks may have read as zeroes.
        self.reader.attributes(self.snapshot, ino).await?;
        Ok((data.freeze(), memory))
    }
}
