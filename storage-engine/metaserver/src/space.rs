//! Accounts for the space on the disk of the records, and decides how full it is.
//!
//! An LSM tree frees space only by rewriting its files, so the disk keeps a *reserve*: a second copy
//! of the largest tree, for its compaction or a Raft snapshot, and a *margin* for removals and for
//! mutations that are already under way. The *headroom* is the free space beyond the reserve.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

use curve_api::proto::{RecordsDisk, RecordsFill};
use curve_types::ByteSize;
use curve_wire::telemetry::Exposition;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use crate::ops::data::inline::PARTITION_BYTES;

/// With less free space, mounts write no inline data.
const INLINE_FREE_MIN: u64 = 1 << 30;
/// The margin is a sixth of the disk, up to this: many seconds of mutations at the highest rate.
const MARGIN_MAX: u64 = 1 << 30;
/// Left free by flushes and compactions, for manifests and the rounding of files to blocks.
const SLACK: u64 = 256 << 10;

/// The size of a file system and its free space, in bytes.
#[derive(Clone, Copy, Default)]
pub struct Disk {
    pub size: u64,
    pub available: u64,
}

/// The sizes of a device's LSM trees, in bytes.
#[derive(Clone, Copy, Default)]
pub struct TreeSizes {
    /// Both include the memtables.
    pub total: u64,
    pub largest: u64,
    pub unflushed: u64,
}

pub struct Space {
    probe: Box<dyn Fn() -> io::Result<Disk> + Send + Sync>,
    /// Bounds the headroom as the size of a disk would. Flushes and compactions may exceed it.
    limit: Option<u64>,
    state: Mutex<State>,
    /// Set by `measure`, and lowered by every write in between. Negative inside the reserve.
    headroom: AtomicI64,
    margin: AtomicU64,
    was_full: AtomicBool,
}

#[derive(Default)]
struct State {
    /// As of the last `measure`.
    disk: Disk,
    trees: TreeSizes,
    /// The free space regardless of the limit.
    whole_available: u64,
    /// Promised to the flushes in progress.
    flushing: u64,
    compaction: Option<Compaction>,
}

/// The compaction in progress. Its output is temporary, and does not count as used space.
struct Compaction {
    claimed: u64,
    /// The free space when it began, less the flushes since.
    available: u64,
}

/// Space that is promised to a flush or a compaction until this is dropped.
pub struct Claim<'a> {
    space: &'a Space,
    /// `None` for a compaction.
    flush_bytes: Option<u64>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut state = self.space.state.lock();
        let Some(bytes) = self.flush_bytes else {
            state.compaction = None;
            return;
        };
        state.flushing -= bytes;
        if let Some(compaction) = &mut state.compaction {
            compaction.available = compaction.available.saturating_sub(bytes);
        }
    }
}

impl Space {
    /// The file system that contains `dir`.
    pub fn of(dir: PathBuf) -> Self {
        Self::new(move || {
            if let Some((size, available)) = curve_store::simulate::space(&dir) {
                return Ok(Disk { size, available });
            }
            let found = statvfs(&dir)?;
            let bytes = |blocks| blocks * found.fragment_size();
            Ok(Disk { size: bytes(found.blocks()), available: bytes(found.blocks_available()) })
        })
    }

    pub fn new(probe: impl Fn() -> io::Result<Disk> + Send + Sync + 'static) -> Self {
        let (state, headroom, margin, was_full) = Default::default();
        Self { probe: Box::new(probe), limit: None, state, headroom, margin, was_full }
    }

    pub fn with_limit(self, limit: Option<ByteSize>) -> Self {
        Self { limit: limit.map(|limit| limit.0), ..self }
    }

    /// The disk as it would be without the output of the compaction in progress.
    fn disk(&self, state: &State) -> io::Result<Disk> {
        let mut disk = (self.probe)()?;
        if let Some(Compaction { claimed, available }) = state.compaction {
            disk.available = disk.available.max(available.min(disk.available + claimed));
        }
        Ok(disk)
    }

    /// Recomputes the headroom.
    pub fn measure(&self, trees: TreeSizes) -> io::Result<()> {
        let mut state = self.state.lock();
        let (whole, limit) = (self.disk(&state)?, self.limit.unwrap_or(u64::MAX));
        let left = limit.saturating_sub(trees.total.saturating_sub(trees.unflushed));
        let disk = Disk { size: whole.size.min(limit), available: whole.available.min(left) };
        let margin = (disk.size / 6).min(MARGIN_MAX);
        let needed = trees.unflushed + trees.largest + margin;
        let headroom = |disk: Disk| disk.available.min(i64::MAX as u64) as i64 - needed as i64;
        (state.disk, state.trees, state.whole_available) = (disk, trees, whole.available);
        self.margin.store(margin, Relaxed);
        // Records that are far beyond a new limit refuse new files, but not writes.
        let limited = headroom(disk).max(-(margin as i64) / 8);
        self.headroom.store(limited.min(headroom(whole)), Relaxed);
        Ok(())
    }

    /// Counts a write twice, because it may also enlarge the reserve. Returns whether it has used up
    /// the headroom.
    pub fn on_write(&self, bytes: u64) -> bool {
        let cost = 2 * bytes as i64;
        (0..cost).contains(&self.headroom.fetch_sub(cost, Relaxed))
    }

    pub fn margin(&self) -> u64 {
        self.margin.load(Relaxed)
    }

    /// The bytes that no flush or compaction has claimed.
    fn unclaimed(&self, state: &State) -> io::Result<u64> {
        let compacting = state.compaction.as_ref().map_or(0, |compaction| compaction.claimed);
        Ok(self.disk(state)?.available.saturating_sub(state.flushing + compacting + SLACK))
    }

    pub fn available_bytes(&self) -> io::Result<u64> {
        Ok((self.probe)()?.available)
    }

    pub fn unclaimed_bytes(&self) -> io::Result<u64> {
        self.unclaimed(&self.state.lock())
    }

    /// `None` if the disk has no room for `bytes`.
    pub fn claim_for_flush(&self, bytes: u64) -> io::Result<Option<Claim<'_>>> {
        let mut state = self.state.lock();
        if self.unclaimed(&state)? < bytes {
            return Ok(None);
        }
        state.flushing += bytes;
        Ok(Some(Claim { space: self, flush_bytes: Some(bytes) }))
    }

    /// Like `claim_for_flush`. Only one compaction runs at a time.
    pub fn claim_for_compaction(&self, bytes: u64) -> io::Result<Option<Claim<'_>>> {
        let mut state = self.state.lock();
        assert!(state.compaction.is_none(), "compactions do not overlap");
        if self.unclaimed(&state)? < bytes {
            return Ok(None);
        }
        let available = self.disk(&state)?.available;
        state.compaction = Some(Compaction { claimed: bytes, available });
        Ok(Some(Claim { space: self, flush_bytes: None }))
    }

    /// Fails if a Raft snapshot must not grow, because it would take the space of removals.
    /// `bytes` are needed at once.
    pub fn check_snapshot_fits(&self, bytes: u64) -> io::Result<()> {
        let state = self.state.lock();
        let free = self.unclaimed(&state)?.saturating_sub(state.trees.unflushed);
        if free >= self.margin() / 4 + bytes {
            return Ok(());
        }
        let message = format!("the records disk has only {} left", ByteSize(free));
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    pub fn fill(&self) -> RecordsFill {
        let (headroom, margin) = (self.headroom.load(Relaxed), self.margin() as i64);
        // Hysteresis: a flush alone frees a little, which would let single creates through.
        let is_full = headroom < if self.was_full.load(Relaxed) { margin / 8 } else { 0 };
        self.was_full.store(is_full, Relaxed);
        if headroom < -margin / 2 {
            return RecordsFill::Exhausted;
        }
        if is_full {
            return RecordsFill::Full;
        }
        // Growth takes twice its size, so below half of the total the records are at 80 % of their
        // limit. The disk's own percentage would say little where other programs share it.
        let total = self.state.lock().trees.total as i64;
        if headroom < (total / 2).max(margin / 2) {
            RecordsFill::Nearly
        } else {
            RecordsFill::Ample
        }
    }

    /// `None` unless the disk is at least nearly full.
    pub fn scarce_headroom(&self) -> Option<u64> {
        (self.fill() != RecordsFill::Ample).then(|| self.headroom.load(Relaxed).max(0) as u64)
    }

    pub fn report(&self) -> RecordsDisk {
        let (fill, headroom) = (self.fill().into(), self.headroom.load(Relaxed).max(0) as u64);
        let State { disk: Disk { size, available }, trees, .. } = *self.state.lock();
        RecordsDisk { size, available, stored: trees.total, headroom, fill }
    }

    /// Whether inline data should move to blocks.
    pub fn is_short(&self) -> bool {
        self.fill() != RecordsFill::Ample || self.state.lock().whole_available < INLINE_FREE_MIN
    }

    pub fn write_metrics(&self, out: &mut Exposition<'_>) -> std::fmt::Result {
        let RecordsDisk { size, available, headroom, .. } = self.report();
        out.gauge(
            "curve_metaserver_disk_size_bytes",
            "Size of the file system that stores the records.",
            size,
        )?;
        out.gauge(
            "curve_metaserver_disk_available_bytes",
            "Free space on the file system that stores the records.",
            available,
        )?;
        out.gauge(
            "curve_metaserver_disk_headroom_bytes",
            "Free space beyond the reserve. At 0, new files are refused.",
            headroom,
        )
    }

    /// The inline data of a partition above which its cold files are packed.
    pub fn inline_bytes_max(&self) -> u64 {
        if self.is_short() { 0 } else { PARTITION_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_bounds_the_records_on_a_large_disk() {
        let disk = Disk { size: 1 << 40, available: 1 << 39 };
        let space = Space::new(move || Ok(disk)).with_limit(Some(ByteSize(3 << 30)));
        let fill = |mib: u64| {
            let trees = TreeSizes { total: mib << 20, largest: mib << 20, unflushed: 0 };
            space.measure(trees).expect("measured");
            space.fill()
        };
        let expected = [RecordsFill::Ample, RecordsFill::Nearly, RecordsFill::Full];
        assert_eq!([500, 1200, 1300].map(fill), expected);
        assert_eq!((fill(9000), space.report().size), (RecordsFill::Full, 3 << 30));
    }
}
