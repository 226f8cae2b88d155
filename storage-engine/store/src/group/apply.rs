//! Applies log entries to a group's chunk space, one whole entry at a time.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, ChunkKey, VolumeId};
use parking_lot::{MutexGuard, RwLockReadGuard};

use crate::engine::core::RELEASED_INLINE;
use crate::space::{CopyKind, Space, check_range};
use crate::wal::index::Placed;
use crate::wal::payload;
use crate::{Group, LogPosition, StoreError};

/// Guard for changing the chunk space. Changes stay in memory until the next checkpoint; after a
/// crash the host replays the log.
pub struct Apply<'a> {
    group: &'a Group,
    space: Arc<Space>,
    /// Index of the entry.
    entry: u64,
    _excluded: Exclusion<'a>,
}

/// The read lock of the store's gate, and the group's apply lock.
type Exclusion<'a> = (RwLockReadGuard<'a, ()>, MutexGuard<'a, ()>);

impl<'a> Apply<'a> {
    pub(crate) fn new(
        group: &'a Group,
        space: Arc<Space>,
        entry: u64,
        excluded: Exclusion<'a>,
    ) -> Self {
        Self { group, space, entry, _excluded: excluded }
    }

    pub(crate) fn group(&self) -> &Group {
        self.group
    }

    #[cfg(feature = "sim")]
    pub(crate) fn entry(&self) -> u64 {
        self.entry
    }

    pub(crate) fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// Whether the chunk can be changed without reading its table from the device.
    pub fn is_table_cached(&self, key: ChunkKey) -> bool {
        self.space.is_loaded(key)
    }

    /// Writes at any byte alignment. Partial blocks take a read-modify-write.
    pub fn write(&self, key: ChunkKey, offset: u32, data: Bytes) -> Result<(), StoreError> {
        self.space.write(self.entry, key, offset, data)
    }

    /// Like `write`, for the payload of the entry at `position`. If the payload was placed in the
    /// data area, the chunk adopts those blocks without a second write. `payload` may then be a
    /// placeholder, see `Group::entries_to_apply`.
    pub fn write_payload(
        &self,
        position: LogPosition,
        key: ChunkKey,
        offset: u32,
        payload: impl Into<Bytes>,
    ) -> Result<(), StoreError> {
        let payload = payload.into();
        let placed = self.group.inner.log().placed(position);
        if let Some(Placed { blocks, durable }) = &placed
            && u64::from(offset).is_multiple_of(BLOCK_SIZE)
            && payload.len() as u64 == blocks.len() as u64 * BLOCK_SIZE
        {
            check_range(offset, payload.len() as u64)?;
            let first = (u64::from(offset) / BLOCK_SIZE) as u16;
            let in_flight = (!durable).then_some(&payload);
            if self.space.adopt(position.index, key, first, blocks, in_flight)? {
                return Ok(());
            }
        }
        let payload = match (payload::is_placeholder(&payload), placed) {
            (false, _) => payload,
            (true, Some(Placed { blocks, .. })) => payload::read(&self.space.data, &blocks)?,
            // The entry is no longer in the log, so the group was removed.
            (true, None) => return Err(StoreError::NoGroup(self.group.id())),
        };
        self.write(key, offset, payload)
    }

    /// Makes the range read as zeroes; whole blocks become holes.
    pub fn write_zeroes(&self, key: ChunkKey, offset: u32, len: u32) -> Result<(), StoreError> {
        self.space.write_zeroes(self.entry, key, offset, len)
    }

    /// Frees the whole blocks of the range (they read as zeroes); partial blocks are untouched.
    pub fn discard(&self, key: ChunkKey, offset: u32, len: u32) -> Result<(), StoreError> {
        self.space.discard(self.entry, key, offset, len)
    }

    /// Deletes all chunks of a volume. A large volume's blocks are released in the background.
    pub fn delete_volume(&self, volume: VolumeId) -> Result<(), StoreError> {
        self.space.delete_volume(volume);
        self.release_dropped()?;
        self.group.core().note_tables_dropped();
        Ok(())
    }

    /// Replaces the chunks of `to` with copy-on-write copies of all chunks of `from`.
    pub fn copy_volume(
        &self,
        from: VolumeId,
        to: VolumeId,
        kind: CopyKind,
    ) -> Result<(), StoreError> {
        self.space.copy_volume(self.entry, from, to, kind);
        self.release_dropped()
    }

    fn release_dropped(&self) -> Result<(), StoreError> {
        self.space.release_dropped(RELEASED_INLINE)?;
        self.group.core().wake_for_backlog();
        Ok(())
    }

    /// See `Group::read`.
    pub fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<Bytes, StoreError> {
        let found = self.space.read(key, offset, len)?;
        // Installs are excluded, so that only a removal can have retired the space.
        found.map(Bytes::from).ok_or(StoreError::NoGroup(self.group.id()))
    }
}

impl Drop for Apply<'_> {
    fn drop(&mut self) {
        self.group.core().wake_for_changes();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use curve_types::{ChunkIndex, ClusterId, CopysetId, DeviceId};

    use super::*;
    use crate::{Done, FormatOptions, LogEntry, SimDisk, Store, StoreOptions, format_small};

    const BLOCK: usize = BLOCK_SIZE as usize;

    fn durable(start: impl FnOnce(Done)) {
        let (sender, receiver) = mpsc::channel();
        start(Box::new(move |result| drop(sender.send(result))));
        receiver.recv().expect("an answer").expect("durable");
    }

    /// During replay after a crash, one read per pending write would take minutes.
    #[test]
    fn placed_payloads_are_applied_without_being_read() {
        let disk = Arc::new(SimDisk::new(64 << 20));
        let (cluster, device, name) = (ClusterId::random(), DeviceId::random(), "test".into());
        let options = FormatOptions { cluster, device, name, size: 64 << 20 };
        format_small(&disk, &options, 1 << 20, u64::MAX).expect("format");
        let (store, _) = Store::open(disk.clone(), StoreOptions::default()).expect("open");
        let entry = |index: u64| LogEntry {
            position: LogPosition { term: 1, node: device, index },
            kind: 1,
            header: Bytes::from_static(b"header"),
            payload: Bytes::from(vec![index as u8; BLOCK]).into(),
        };
        let mut group = None;
        durable(|done| group = store.create_group(CopysetId(1), done).ok());
        let entries = (1..=3).map(entry).collect();
        durable(|done| group.take().expect("created").append(entries, done).expect("append"));
        drop(store);

        let (_store, found) = Store::open(disk, StoreOptions::default()).expect("open again");
        let group = &found[0].group;
        assert_eq!(group.entries(0..9, usize::MAX).expect("read"), [1, 2, 3].map(entry));
        let left_out = group.entries_to_apply(0..9, usize::MAX).expect("read");
        let zeroes =
            |index| LogEntry { payload: Bytes::from(vec![0; BLOCK]).into(), ..entry(index) };
        assert_eq!(left_out, [1, 2, 3].map(zeroes));
        let key = ChunkKey { volume: VolumeId::from_bytes([1; 16]), index: ChunkIndex(0) };
        // The second is unaligned and the third is applied twice, so both have to be read.
        for (index, offset) in [(1, 0), (2, BLOCK * 3 / 2), (3, BLOCK * 3), (3, BLOCK * 3)] {
            let LogEntry { position, payload, .. } = left_out[index - 1].clone();
            let apply = group.begin_apply(position.index).expect("apply");
            apply.write_payload(position, key, offset as u32, payload).expect("write");
            drop(apply);
            let read = group.read(key, offset as u32, BLOCK as u32).expect("read");
            assert!(read.iter().all(|byte| *byte == index as u8), "entry {index}");
        }
    }
}
