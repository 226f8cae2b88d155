//! The settings of an open store, and the cache sizes that follow from a memory target.

use std::time::Duration;

use curve_types::ByteSize;

use crate::wal::format::BATCH_SOFT_MAX;

/// The number of individually synced 4 KiB writes that fill half of the largest ring (1 GiB). With
/// batching the ring could take millions, and a restart replays all since the last checkpoint. The
/// log index needs under 400 bytes per entry, so 50 MB at this limit.
const LOG_PRESSURE_ENTRIES: u64 = 1 << 17;

/// Above the level at which hosts purge all applied entries, which usually suffices, and below the
/// level at which they reject proposals.
const LOG_RELOCATE_FROM: u64 = 11;

/// Above this size, a copy costs more than a separate write.
const PAYLOAD_BYTES_COPIED: usize = 256 << 10;
/// Enough for the tables of 60 GiB. On larger devices it should still cover the working set.
const TABLE_BYTES: u64 = 192 << 20;
/// A long table's image takes at least 4 KiB; a list of this many changes takes 900 bytes.
const TABLE_BLOCKS_LISTED: usize = 64;

/// What a chunkserver needs beside the store's caches: its code, buffers and log index.
const PROCESS_BYTES: u64 = 200 << 20;
/// And for each TiB of the device: 32 MiB of allocator, 128 MiB of reference counts with 14
/// snapshots, and the directory of pages.
const BYTES_PER_TIB: u64 = 192 << 20;
/// The caches get at least this much, whatever the target.
const CACHES_MIN: u64 = 96 << 20;

/// Settings of an open store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Capacity of the overlay, which buffers applied blocks until they are flushed. `begin_apply`
    /// blocks while it is full.
    pub overlay_bytes_max: u64,
    /// Capacity of the cache of recent log entries; older ones are read back from the WAL.
    pub log_cache_bytes_max: u64,
    /// An idle WAL writes one mark-only batch after this time, so that recovery can distinguish
    /// corruption of the last acknowledged batch from a torn tail.
    pub idle_mark_after: Duration,
    /// With a separate WAL device, new records are followed by a root with the WAL's head, but no
    /// sooner than this after the last such root. An earlier copy of that device is then refused.
    pub head_root_interval: Duration,
    /// How long `append` waits for space in a full WAL before it returns `WalFull`, and how long a
    /// `Store::request_wal_usage` lasts.
    pub wal_full_wait: Duration,
    /// A WAL batch is closed once its records are this long. The default is also the maximum.
    pub wal_batch_bytes: usize,
    /// Total log entries of all groups at which WAL pressure is signalled, however empty the WAL
    /// is.
    pub log_pressure_entries: u64,
    /// WAL usage, in sixteenths, from which entries that cannot be purged are relocated to its
    /// head.
    pub log_relocate_from: u64,
    /// Payloads up to this length are copied, so that adjacent ones coalesce into one write.
    pub payload_bytes_copied: usize,
    /// Capacity of the cache of pages and tables. Dirty pages take up to half as much again, and
    /// in format 0 all pages are dirty.
    pub table_bytes_max: u64,
    /// A chunk's table gets a new image after this many changes, or once a quarter of its blocks
    /// have changed. Until then its page lists the changes.
    pub table_blocks_listed: usize,
    /// Write zeroes to the unwritten extents of a device file in the background.
    pub prezero: bool,
    /// Read all pages and images at the open, and check the stored reference counts against them.
    pub verify: bool,
    /// A fragmented chunk is rewritten once its table has got no new image for this long.
    pub defragment_after: Duration,
    /// Memory of the whole process. It replaces `table_bytes_max`, and can lower the capacities of
    /// the overlay and the log cache.
    pub memory_target: Option<u64>,
    /// An earlier result of `Store::durable_batch`, or 0. A device that lacks this batch is
    /// refused as `Reverted`.
    pub known_batch: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            overlay_bytes_max: 64 << 20,
            log_cache_bytes_max: 64 << 20,
            idle_mark_after: Duration::from_millis(100),
            head_root_interval: Duration::from_secs(1),
            wal_full_wait: Duration::from_secs(10),
            wal_batch_bytes: BATCH_SOFT_MAX,
            log_pressure_entries: LOG_PRESSURE_ENTRIES,
            log_relocate_from: LOG_RELOCATE_FROM,
            payload_bytes_copied: PAYLOAD_BYTES_COPIED,
            table_bytes_max: TABLE_BYTES,
            table_blocks_listed: TABLE_BLOCKS_LISTED,
            prezero: true,
            verify: false,
            defragment_after: Duration::from_secs(10),
            memory_target: None,
            known_batch: 0,
        }
    }
}

impl StoreOptions {
    /// Sizes the caches for `memory_target`, if there is one.
    pub(crate) fn for_device(self, device_len: u64) -> Self {
        let Some(target) = self.memory_target else { return self };
        let fixed = PROCESS_BYTES + (device_len >> 20) * (BYTES_PER_TIB >> 20);
        if target < fixed + CACHES_MIN {
            let (target, needed) = (ByteSize(target), ByteSize(fixed + CACHES_MIN));
            tracing::warn!(%target, %needed, "the memory target is too low for this device");
        }
        let caches = target.saturating_sub(fixed).max(CACHES_MIN);
        let overlay_bytes_max = self.overlay_bytes_max.min(caches / 5);
        let log_cache_bytes_max = self.log_cache_bytes_max.min(caches / 5);
        // Dirty pages take half as much again, which leaves a tenth for the allocator's overhead.
        let table_bytes_max = (caches - overlay_bytes_max - log_cache_bytes_max) / 5 * 3;
        Self { overlay_bytes_max, log_cache_bytes_max, table_bytes_max, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caches_get_what_the_device_leaves_of_the_target() {
        let caches = |target_mib: u64, device_gib: u64| {
            let memory_target = Some(target_mib << 20);
            let sized = StoreOptions { memory_target, ..StoreOptions::default() };
            let sized = sized.for_device(device_gib << 30);
            [sized.overlay_bytes_max, sized.log_cache_bytes_max, sized.table_bytes_max]
                .map(|it| it >> 20)
        };
        assert_eq!(caches(512, 0), [62, 62, 112]);
        assert_eq!(caches(1536, 4096), [64, 64, 264]);
        assert_eq!(caches(8192, 4096), [64, 64, 4257]);
        assert_eq!(caches(100, 4096), [19, 19, 34]);
    }
}
