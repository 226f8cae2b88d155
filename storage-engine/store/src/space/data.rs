//! The data area shared by all groups: block IO, the overlay's memory budget, and the logical clock
//! that orders superseded blocks against pins.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use curve_types::BLOCK_SIZE;
use parking_lot::{Mutex, MutexGuard};

use crate::StoreError;
use crate::codec::{content_hash, crc32c};
use crate::device::health::Device;
use crate::disk::Commits;
use crate::disk::aligned::AlignedBuf;
use crate::map::alloc::{Allocator, BlockOwner};
use crate::map::budget::Budget;
use crate::map::chunk_map::PageStore;
use crate::map::table::BlockAddr;

/// Most blocks per flush write.
const RUN_BLOCKS_MAX: usize = 256;
/// The log may use 1/`LOGGED_PART` of the data area, up to `LOGGED_BYTES_MAX`. Volumes cannot
/// use this space, and it bounds how far a replica can catch up from the log.
const LOGGED_PART: u64 = 16;
const LOGGED_BYTES_MAX: u64 = 4 << 30;
/// A checkpoint is due when it would free 1/`RECLAIM_PART` of the data area.
const RECLAIM_PART: u64 = 32;
/// It is also due at these numbers of superseded blocks and of changed counts, which take 32 MiB
/// and 8 MiB of memory.
const RECLAIM_BLOCKS_MAX: u64 = 2 << 20;
const JOURNAL_LEN_MAX: u64 = 1 << 20;

/// A scratch costs a few adjacent blocks. A disk on which more are repaired from peers during one
/// process's lifetime is failing. Blocks without another copy do not count: the disk must then stay
/// in service, so that the rest of that data can be moved off it.
const REPAIRED_UNREADABLE_MAX: u32 = 16;

/// With a separate WAL device, payloads up to this length are written inline, so that the commit
/// waits for that device only. They reach the data area later, in bulk. For longer payloads the
/// second write costs more than the wait.
const DEFERRED_MAX: usize = 32 << 10;

pub(crate) struct DataArea {
    pub device: Arc<Device>,
    offset: u64,
    pub blocks_total: u64,
    /// Payloads up to this length are stored inline in WAL records.
    pub deferred_max: usize,
    /// Blocks that neither volumes nor placed payloads are given; see `Spill::reserve`.
    pub spill_reserve: u64,
    pub alloc: Mutex<Allocator>,
    /// The memory of overlay blocks.
    pub overlay: Budget,
    pub pages: Arc<PageStore>,
    /// Advances with every pin. No pin newer than `t` references a block superseded at tick `t`.
    clock: AtomicU64,
    /// Blocks of the overlay and of installs that will need a disk address.
    pub unplaced: AtomicU64,
    /// Dropped pages, whose blocks still count as used.
    pub dropped: AtomicU64,
    /// Superseded blocks not yet released.
    pub pending: AtomicU64,
    /// The part of `pending` that only views and installs pin, as of the last release.
    pub pinned: AtomicU64,
    /// Sequence number for the next lost block; see `BlockAddr::lost`.
    pub losses: AtomicU32,
    /// Unreadable blocks that have been repaired from peers.
    repaired_unreadable: AtomicU32,
    /// Latency of the writes of the flusher and of installs.
    writes: Mutex<Commits>,
    /// Held for each of those writes, since `writes` times one at a time.
    writing: Mutex<()>,
}

impl DataArea {
    pub fn new(pages: Arc<PageStore>, offset: u64, alloc: Allocator, overlay: Budget) -> Self {
        Self {
            device: pages.device.clone(),
            offset,
            blocks_total: pages.areas.data_blocks,
            deferred_max: 0,
            spill_reserve: 0,
            alloc: Mutex::new(alloc),
            overlay,
            pages,
            clock: AtomicU64::new(1),
            unplaced: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            pinned: AtomicU64::new(0),
            losses: AtomicU32::new(1),
            repaired_unreadable: AtomicU32::new(0),
            writes: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    /// Enables deferred writes, for a store with a separate WAL device.
    pub fn deferring(self) -> Self {
        Self { deferred_max: DEFERRED_MAX, ..self }
    }

    /// Whether dropped pages wait to be released.
    pub fn has_backlog(&self) -> bool {
        self.dropped.load(Ordering::Relaxed) > 0
    }

    pub fn writes(&self) -> MutexGuard<'_, Commits> {
        self.writes.lock()
    }

    /// Blocks that tables refer to or will refer to.
    pub fn used_blocks(&self) -> u64 {
        self.pages.ledger.used_blocks() + self.unplaced.load(Ordering::Relaxed)
    }

    /// Accounts for a change in the number of overlay blocks, and of those without a disk address.
    pub fn note_overlay(&self, in_memory: i64, unplaced: i64) {
        if unplaced != 0 {
            self.unplaced.fetch_add(unplaced.cast_unsigned(), Ordering::Relaxed);
        }
        match in_memory > 0 {
            true => self.overlay.add(in_memory.unsigned_abs() * BLOCK_SIZE),
            false => self.overlay.remove(in_memory.unsigned_abs() * BLOCK_SIZE),
        }
    }

    /// The address for a block that is lost.
    pub fn next_loss(&self) -> BlockAddr {
        BlockAddr::lost(self.losses.fetch_add(1, Ordering::Relaxed))
    }

    /// A tick later than every supersession so far.
    pub fn pin_tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub fn now(&self) -> u64 {
        self.clock.load(Ordering::SeqCst)
    }

    pub fn free_blocks(&self) -> u64 {
        self.alloc.lock().free_blocks()
    }

    /// Most blocks that placed payloads may use. On the smallest devices, part of the reserve for
    /// spills comes on top of the log's share.
    pub fn logged_max(&self) -> u64 {
        let share = (self.blocks_total / LOGGED_PART).min(LOGGED_BYTES_MAX / BLOCK_SIZE);
        share - self.spill_reserve.min(share / 2)
    }

    /// The blocks that volumes must leave to the log.
    pub fn log_reserve(&self) -> u64 {
        self.logged_max() + self.spill_reserve
    }

    /// Free blocks that a checkpoint needs to flush the overlay: one full overlay, the blocks that
    /// it supersedes, and the writes that arrive during the checkpoint.
    pub fn flush_reserve(&self) -> u64 {
        self.overlay.bytes_max / BLOCK_SIZE * 3
    }

    /// Superseded blocks that the next checkpoint will release.
    pub fn reclaimable(&self) -> u64 {
        let pending = self.pending.load(Ordering::Relaxed);
        pending.saturating_sub(self.pinned.load(Ordering::Relaxed))
    }

    /// Whether another flush could take the blocks that the next checkpoint needs, which must
    /// therefore come first.
    pub fn is_scarce(&self) -> bool {
        self.free_blocks() < self.flush_reserve() * 2 / 3 && self.reclaimable() > 0
    }

    /// Whether a checkpoint would free enough blocks or memory.
    pub fn wants_checkpoint(&self) -> bool {
        self.reclaimable() > (self.blocks_total / RECLAIM_PART).min(RECLAIM_BLOCKS_MAX)
            || self.pages.ledger.journal_len() > JOURNAL_LEN_MAX
    }

    pub fn device_offset(&self, block: u32) -> u64 {
        self.offset + u64::from(block) * BLOCK_SIZE
    }

    /// Reads blocks into `buf`, all extents at once. Returns the index of the first block
    /// that is unreadable or fails its checksum, if any.
    pub fn read_verified(
        &self,
        addrs: &[BlockAddr],
        buf: &mut [u8],
    ) -> Result<Option<usize>, StoreError> {
        let (mut reads, mut rest) = (Vec::new(), &mut *buf);
        for run in addrs.chunk_by(|one, next| one.block + 1 == next.block) {
            let bytes;
            (bytes, rest) = rest.split_at_mut(run.len() * BLOCK_SIZE as usize);
            reads.push((self.device_offset(run[0].block), bytes));
        }
        if self.device.disk().read_all_at(&mut reads).is_err()
            && let Some(end) =
                self.read_singly(addrs, &mut buf[..addrs.len() * BLOCK_SIZE as usize])?
        {
            return Ok(first_bad(&addrs[..end], buf).or(Some(end)));
        }
        Ok(first_bad(addrs, buf))
    }

    /// Reads block by block, up to the first unreadable one, and returns that one's index.
    fn read_singly(
        &self,
        run: &[BlockAddr],
        bytes: &mut [u8],
    ) -> Result<Option<usize>, StoreError> {
        for (at, bytes) in bytes.as_chunks_mut::<{ BLOCK_SIZE as usize }>().0.iter_mut().enumerate()
        {
            let block = run[at].block;
            let offset = self.device_offset(block);
            let read = |bytes: &mut [u8]| self.device.disk().read_at(bytes, offset);
            let Err(source) = read(bytes) else { continue };
            // A move would turn a passing fault of the whole disk into lost blocks.
            if !is_media_error(&source) || !self.can_read_superblock() {
                return Err(self.device.fail(StoreError::io("read data", offset, source)));
            }
            if let Err(error) = read(bytes) {
                self.alloc.lock().note_unreadable(block);
                tracing::error!(device_block = block, offset, %error, "data block is unreadable");
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    fn can_read_superblock(&self) -> bool {
        self.device.disk().read_at(&mut AlignedBuf::take(BLOCK_SIZE as usize), 0).is_ok()
    }

    /// Call after a repair. Fails the device once it has needed too many for unreadable blocks.
    pub fn note_repaired(&self, block: u32) -> Result<(), StoreError> {
        if !self.alloc.lock().is_unreadable(block) {
            return Ok(());
        }
        let count = self.repaired_unreadable.fetch_add(1, Ordering::Relaxed) + 1;
        if count <= REPAIRED_UNREADABLE_MAX {
            return Ok(());
        }
        let source = io::Error::other(format!("{count} blocks have been unreadable"));
        Err(self.device.fail(StoreError::io("read data", self.device_offset(block), source)))
    }

    /// Writes to newly allocated blocks, in runs as long as free space allows, and reports each
    /// address to `placed`. Durable after the next sync.
    pub fn write(
        &self,
        blocks: &[Bytes],
        mut placed: impl FnMut(usize, BlockAddr),
    ) -> Result<(), StoreError> {
        let mut at = 0;
        while at < blocks.len() {
            let want = (blocks.len() - at).min(RUN_BLOCKS_MAX) as u32;
            let run = {
                let mut alloc = self.alloc.lock();
                alloc.take_run(want, BlockOwner::Table)
            };
            let Some((start, len)) = run else {
                let what = format!(
                    "no free block for applied data: {} in use, {} superseded but still referenced by \
                     the last checkpoint or a view",
                    self.used_blocks(),
                    self.pending.load(Ordering::Relaxed)
                );
                return Err(StoreError::NoSpace { what });
            };
            let run = &blocks[at..at + len as usize];
            let mut buf = AlignedBuf::take(run.len() * BLOCK_SIZE as usize);
            let mut crcs = Vec::with_capacity(run.len());
            for (block, target) in run.iter().zip(buf.as_chunks_mut::<{ BLOCK_SIZE as usize }>().0)
            {
                target.copy_from_slice(block);
                crcs.push(crc32c(target));
            }
            let writing = self.writing.lock();
            self.writes().begin();
            self.device.write("write data", &buf, self.device_offset(start))?;
            self.writes().end();
            drop(writing);
            for (i, crc) in crcs.into_iter().enumerate() {
                placed(at + i, BlockAddr { block: start + i as u32, crc });
            }
            at += run.len();
        }
        Ok(())
    }
}

/// Whether a read error concerns only these sectors rather than the whole disk. Linux returns EIO,
/// or ENODATA for a medium error and EILSEQ for a failed integrity check.
fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::ENODATA | libc::EILSEQ))
}

/// The `content_hash` of a payload that may be torn, or `None` if a block does not match its
/// checksum. For recovery, before the `DataArea` at `offset` exists.
pub(crate) fn hash_payload(
    device: &Device,
    offset: u64,
    addrs: &[BlockAddr],
) -> Result<Option<u64>, StoreError> {
    let mut buf = AlignedBuf::take(addrs.len() * BLOCK_SIZE as usize);
    let mut rest = &mut buf[..];
    let mut readable = Ok(());
    for run in addrs.chunk_by(|one, next| one.block + 1 == next.block) {
        let bytes;
        (bytes, rest) = rest.split_at_mut(run.len() * BLOCK_SIZE as usize);
        let offset = offset + u64::from(run[0].block) * BLOCK_SIZE;
        let mut read = || device.disk().read_at(bytes, offset);
        match read().or_else(|_| read()) {
            Ok(()) if first_bad(run, bytes).is_some() => return Ok(None),
            Ok(()) => {}
            // The batch may have been acknowledged, and its other blocks may be stale.
            Err(error) if is_media_error(&error) => {
                readable = Err(StoreError::corrupt(format!(
                    "the last WAL batch cannot be verified, because its data at offset {offset} is \
                     unreadable: {error}"
                )));
            }
            Err(source) => return Err(device.fail(StoreError::io("read data", offset, source))),
        }
    }
    readable.map(|()| Some(content_hash(&buf)))
}

/// The first block whose bytes do not match its checksum.
pub(crate) fn first_bad(addrs: &[BlockAddr], buf: &[u8]) -> Option<usize> {
    let mut blocks = addrs.iter().zip(buf.as_chunks::<{ BLOCK_SIZE as usize }>().0);
    blocks.position(|(addr, bytes)| crc32c(bytes) != addr.crc)
}
