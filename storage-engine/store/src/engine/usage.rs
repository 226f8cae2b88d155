//! What an open store reports about its space, memory and IO.

/// Space usage and IO counters of the device. Blocks are 4 KiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub data_blocks_total: u64,
    /// Blocks referenced by live chunk tables, including overlay blocks. A deleted volume's blocks
    /// count until the maintenance thread has released them, at a few GiB per second.
    pub data_blocks_used: u64,
    /// Blocks that can be allocated now.
    pub data_blocks_free: u64,
    /// Superseded, but still referred to by the last checkpoint or a view.
    pub data_blocks_pending_free: u64,
    /// The part of `data_blocks_pending_free` that only views pin, as of the last checkpoint.
    pub data_blocks_pinned: u64,
    /// Reserved for flushing admitted writes, and for log payloads and spilled entries.
    pub data_blocks_reserve: u64,
    /// Blocks with payloads of log entries, applied or not, and their limit. Only entries that a
    /// full WAL has spilled exceed it.
    pub data_blocks_logged: u64,
    pub data_blocks_logged_max: u64,
    /// Unused blocks that are withheld because the disk could not read them. They are free again
    /// after a restart.
    pub data_blocks_withheld: u64,
    pub wal_bytes_total: u64,
    pub wal_bytes_used: u64,
    /// Entries that are in the data area because the ring had no room to relocate them. A host must
    /// add them to the WAL's usage when it admits entries, so that their reserve suffices.
    pub wal_bytes_spilled: u64,
    pub overlay_bytes: u64,
    pub overlay_bytes_max: u64,
    /// Size of the last checkpoint with all of its pages, and its limit.
    pub checkpoint_bytes: u64,
    pub checkpoint_bytes_max: u64,
    /// Size of the table cache, and its limit.
    pub table_bytes: u64,
    pub table_bytes_max: u64,
    /// Memory of the pages that are not stored.
    pub dirty_table_bytes: u64,
    /// Counters since the open.
    pub table_hits: u64,
    pub table_misses: u64,
    /// Includes pages and table images.
    pub checkpoint_bytes_written: u64,
    pub wal_batches_written: u64,
    pub wal_records_written: u64,
    pub wal_bytes_written: u64,
    /// Counted since the device was formatted.
    pub roots_written: u64,
}

impl Usage {
    /// Blocks that cannot be reclaimed: live data, and superseded blocks pinned by views.
    pub fn occupied_blocks(&self) -> u64 {
        self.data_blocks_used + self.data_blocks_pinned
    }

    /// Log usage in sixteenths: of the ring or of the payload block limit, whichever is fuller.
    pub fn log_sixteenths(&self) -> u64 {
        let part = |used: u64, total: u64| used * 16 / total.max(1);
        part(self.wal_bytes_used, self.wal_bytes_total)
            .max(part(self.data_blocks_logged, self.data_blocks_logged_max))
    }

    /// Blocks available to new proposals. The caller must subtract those that it has admitted but
    /// not yet applied.
    pub fn admissible_blocks(&self) -> u64 {
        self.data_blocks_total
            .saturating_sub(self.data_blocks_used)
            .saturating_sub(self.data_blocks_pinned)
            .saturating_sub(self.data_blocks_reserve)
    }
}
