//! An in-memory disk for tests. It loses unsynced writes, tears writes in flight and injects
//! errors. It counts operations so that a test can crash at any of them, and can record them so
//! that the crash point is chosen afterwards.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{ALIGN, Disk};

/// Reference-counted, so that cloning a disk is cheap.
type Block = Arc<[u8; ALIGN]>;

#[derive(Clone, Default)]
struct State {
    /// Synced blocks. Missing ones read as zeroes.
    durable: BTreeMap<u64, Block>,
    /// Writes since the last sync, in order.
    volatile: Vec<(u64, Block)>,
    /// What reads return: `durable` with `volatile` applied.
    visible: BTreeMap<u64, Block>,
    /// Writes and syncs so far.
    operations: u64,
    reads: u64,
    /// Power is lost when this operation begins: it and all later ones fail.
    crash_at: Option<u64>,
    /// This operation fails with EIO, once.
    fail_at: Option<u64>,
    /// Reads of these blocks fail with EIO until a write remaps them, as on a real disk.
    bad_blocks: BTreeSet<u64>,
    /// Added latency of a sync, a write and a read.
    sync_time: Duration,
    write_time: Duration,
    read_time: Duration,
    /// Whether the disk reports unwritten extents.
    is_sparse: bool,
    /// Flush count of other users of the physical disk; None if it is not shared.
    syncs_of_others: Option<u64>,
    /// The content of discarded blocks; None if discard is unsupported.
    discarded: Option<Block>,
    /// Set while operations are recorded.
    recording: Option<Recording>,
}

/// A disk's initial content and the operations since.
#[derive(Clone)]
pub struct Recording {
    len: u64,
    durable: BTreeMap<u64, Block>,
    operations: Vec<Operation>,
}

#[derive(Clone)]
enum Operation {
    Write(Vec<(u64, Block)>),
    Sync,
}

impl Recording {
    /// The disk after a power loss following the first `operations`; see `SimDisk::after_crash`.
    pub fn after_crash(&self, operations: usize, survives: impl FnMut() -> bool) -> SimDisk {
        let mut state = State { durable: self.durable.clone(), ..State::default() };
        for operation in &self.operations[..operations] {
            match operation {
                Operation::Write(blocks) => state.volatile.extend(blocks.iter().cloned()),
                Operation::Sync => state.durable.extend(std::mem::take(&mut state.volatile)),
            }
        }
        SimDisk::with_state(self.len, state).after_crash(survives)
    }
}

/// Cheap to create at any length; only written blocks take memory.
pub struct SimDisk {
    len: u64,
    state: Mutex<State>,
    /// Each sync waits for this lock.
    sync_gate: Mutex<()>,
}

thread_local! {
    static READS_OF_THREAD: Cell<u64> = const { Cell::new(0) };
}

impl SimDisk {
    pub fn new(len: u64) -> Self {
        Self::with_state(len, State::default())
    }

    fn with_state(len: u64, state: State) -> Self {
        Self { len, state: Mutex::new(state), sync_gate: Mutex::default() }
    }

    /// The calling thread's reads so far, of all disks.
    pub fn reads_of_this_thread() -> u64 {
        READS_OF_THREAD.get()
    }

    /// Runs `work`. No sync begins until it has returned.
    pub fn while_syncs_hang(&self, work: impl FnOnce()) {
        let _closed = self.sync_gate.lock();
        work();
    }

    /// Writes and syncs so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Reads so far.
    pub fn reads(&self) -> u64 {
        self.state.lock().reads
    }

    /// Cuts the power when operation number `operation` (counted from 0) begins. An interrupted
    /// write may survive in part, like any unsynced write.
    pub fn crash_at(&self, operation: u64) {
        self.state.lock().crash_at = Some(operation);
    }

    /// Makes the disk report unwritten extents, like a preallocated file.
    pub fn make_sparse(&self) {
        self.state.lock().is_sparse = true;
    }

    /// Sets whether other users keep flushing the same physical disk.
    pub fn share(&self, is_shared: bool) {
        self.state.lock().syncs_of_others = is_shared.then_some(0);
    }

    /// Enables discard. Discarded blocks read as a fill pattern.
    pub fn take_discards(&self) {
        self.state.lock().discarded = Some(Arc::new([0xdd; ALIGN]));
    }

    /// Starts recording operations. All earlier writes count as synced.
    pub fn record(&self) {
        let mut state = self.state.lock();
        let (durable, operations) = (state.visible.clone(), Vec::new());
        state.recording = Some(Recording { len: self.len, durable, operations });
    }

    /// The operations since `record`.
    pub fn recording(&self) -> Option<Recording> {
        self.state.lock().recording.clone()
    }

    /// Number of recorded operations.
    pub fn recorded(&self) -> usize {
        self.state.lock().recording.as_ref().map_or(0, |recording| recording.operations.len())
    }

    /// Makes operation number `operation` fail with EIO, without effect.
    pub fn fail_at(&self, operation: u64) {
        self.state.lock().fail_at = Some(operation);
    }

    /// Makes reads of the 4 KiB block at this offset fail with EIO until it is written.
    pub fn fail_reads_of(&self, offset: u64) {
        self.state.lock().bad_blocks.insert(offset / ALIGN as u64);
    }

    /// Sets the latency of later syncs, in real time.
    pub fn set_sync_time(&self, time: Duration) {
        self.state.lock().sync_time = time;
    }

    /// Sets the latency of later writes, in real time.
    pub fn set_write_time(&self, time: Duration) {
        self.state.lock().write_time = time;
    }

    /// Sets the latency of later reads, in real time.
    pub fn set_read_time(&self, time: Duration) {
        self.state.lock().read_time = time;
    }

    /// The disk after a power loss: all synced data, plus each unsynced 4 KiB block for which
    /// `survives` returns true. It is called in write order.
    pub fn after_crash(&self, mut survives: impl FnMut() -> bool) -> Self {
        let state = self.state.lock();
        let mut durable = state.durable.clone();
        for (block, bytes) in &state.volatile {
            if survives() {
                durable.insert(*block, bytes.clone());
            }
        }
        let visible = durable.clone();
        let (is_sparse, discarded) = (state.is_sparse, state.discarded.clone());
        let bad_blocks = state.bad_blocks.clone();
        let state =
            State { durable, visible, is_sparse, discarded, bad_blocks, ..State::default() };
        Self::with_state(self.len, state)
    }

    /// The disk after a process kill: all writes, synced or not. Unreadable blocks are the only
    /// faults that persist.
    pub fn after_kill(&self) -> Self {
        let state = State {
            operations: 0,
            crash_at: None,
            fail_at: None,
            sync_time: Duration::ZERO,
            write_time: Duration::ZERO,
            read_time: Duration::ZERO,
            recording: None,
            ..self.state.lock().clone()
        };
        Self::with_state(self.len, state)
    }

    /// Offsets of the blocks with this content.
    pub fn find(&self, content: &[u8]) -> Vec<u64> {
        self.find_where(|block| block == content)
    }

    /// Offsets of the written blocks that match `wanted`.
    pub fn find_where(&self, wanted: impl Fn(&[u8]) -> bool) -> Vec<u64> {
        let state = self.state.lock();
        let found = state.visible.iter().filter(|(_, block)| wanted(&block[..]));
        found.map(|(number, _)| number * ALIGN as u64).collect()
    }

    /// Flips a bit of this text in each block that has it. There must be one.
    pub fn corrupt_text(&self, text: &[u8]) {
        let offset_in = |block: &[u8]| block.windows(text.len()).position(|bytes| bytes == text);
        let blocks = self.find_where(|block| offset_in(block).is_some());
        assert!(!blocks.is_empty(), "no block has the text");
        for block in blocks {
            let offset = offset_in(&self.peek(block, ALIGN)).expect("the block has the text");
            self.flip_bit(block + offset as u64, 1);
        }
    }

    /// Flips one bit, durably.
    pub fn flip_bit(&self, offset: u64, bit: u8) {
        let mut state = self.state.lock();
        let number = offset / ALIGN as u64;
        let State { durable, visible, .. } = &mut *state;
        for blocks in [durable, visible] {
            let block = blocks.entry(number).or_insert_with(zero_block);
            Arc::make_mut(block)[(offset % ALIGN as u64) as usize] ^= 1 << bit;
        }
    }

    /// A copy truncated or extended to `len`.
    pub fn with_len(&self, len: u64) -> Self {
        let mut copy = self.after_crash(|| true);
        let past = len / ALIGN as u64;
        let state = copy.state.get_mut();
        state.durable.retain(|block, _| *block < past);
        state.visible.retain(|block, _| *block < past);
        copy.len = len;
        copy
    }

    /// Reads bytes at any alignment.
    pub fn peek(&self, offset: u64, len: usize) -> Vec<u8> {
        let state = self.state.lock();
        let (first, skipped) = (offset / ALIGN as u64, (offset % ALIGN as u64) as usize);
        let mut blocks = vec![0; (skipped + len).next_multiple_of(ALIGN)];
        for (number, target) in (first..).zip(blocks.as_chunks_mut::<ALIGN>().0) {
            if let Some(block) = state.visible.get(&number) {
                target.copy_from_slice(&block[..]);
            }
        }
        blocks[skipped..skipped + len].to_vec()
    }

    fn check(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let aligned = offset.is_multiple_of(ALIGN as u64)
            && buf.len().is_multiple_of(ALIGN)
            && (buf.as_ptr() as usize).is_multiple_of(ALIGN);
        match aligned && offset + buf.len() as u64 <= self.len {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "misaligned or out of range: {} bytes at {offset} of {}",
                    buf.len(),
                    self.len
                ),
            )),
        }
    }
}

impl State {
    /// Counts an operation. Err if it fails without effect, Ok(true) if power is lost during it.
    fn begin(&mut self) -> io::Result<bool> {
        let number = self.operations;
        self.operations += 1;
        match self.crash_at {
            Some(at) if number > at => return Err(power_loss()),
            Some(at) if number == at => return Ok(true),
            _ => {}
        }
        match self.fail_at {
            Some(at) if number == at => Err(io::Error::from_raw_os_error(libc::EIO)),
            _ => Ok(false),
        }
    }

    fn put(&mut self, blocks: Vec<(u64, Block)>) {
        for (number, _) in &blocks {
            self.bad_blocks.remove(number);
        }
        self.visible.extend(blocks.iter().cloned());
        if let Some(recording) = &mut self.recording {
            recording.operations.push(Operation::Write(blocks.clone()));
        }
        self.volatile.extend(blocks);
    }
}

fn zero_block() -> Block {
    Arc::new([0; ALIGN])
}

fn power_loss() -> io::Error {
    io::Error::other("simulated power loss")
}

impl Disk for SimDisk {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.check(buf, offset)?;
        let read_time = self.state.lock().read_time;
        if !read_time.is_zero() {
            std::thread::sleep(read_time);
        }
        let mut state = self.state.lock();
        state.reads += 1;
        READS_OF_THREAD.set(READS_OF_THREAD.get() + 1);
        let first = offset / ALIGN as u64;
        for (number, target) in (first..).zip(buf.as_chunks_mut::<ALIGN>().0) {
            if state.bad_blocks.contains(&number) {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            match state.visible.get(&number) {
                Some(block) => target.copy_from_slice(&block[..]),
                None => target.fill(0),
            }
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.check(buf, offset)?;
        let write_time = self.state.lock().write_time;
        if !write_time.is_zero() {
            std::thread::sleep(write_time);
        }
        let mut state = self.state.lock();
        let crashed = state.begin()?;
        let first = offset / ALIGN as u64;
        // Formatting zeroes the whole WAL, so zero blocks share one allocation.
        let zero = zero_block();
        let block = |source: &[u8; ALIGN]| match *source == *zero {
            true => zero.clone(),
            false => Arc::new(*source),
        };
        state.put((first..).zip(buf.as_chunks::<ALIGN>().0.iter().map(block)).collect());
        if crashed { Err(power_loss()) } else { Ok(()) }
    }

    fn flush_count(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let syncs = state.syncs_of_others.as_mut()?;
        *syncs += 1000;
        Some(*syncs)
    }

    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        let state = self.state.lock();
        if !state.is_sparse {
            return Ok(None);
        }
        let (mut first, mut end) = (from / ALIGN as u64, self.len / ALIGN as u64);
        for (written, _) in state.visible.range(first..) {
            if *written > first {
                end = *written;
                break;
            }
            first += 1;
        }
        Ok((first < end).then_some(first * ALIGN as u64..end * ALIGN as u64))
    }

    fn takes_discards(&self) -> bool {
        self.state.lock().discarded.is_some()
    }

    /// Not counted as an operation, because its timing is not deterministic.
    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.crash_at.is_some_and(|at| state.operations > at) {
            return Err(power_loss());
        }
        let block = state.discarded.clone().ok_or(io::ErrorKind::Unsupported)?;
        let blocks = bytes.start / ALIGN as u64..bytes.end / ALIGN as u64;
        state.put(blocks.map(|number| (number, block.clone())).collect());
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        drop(self.sync_gate.lock());
        let sync_time = self.state.lock().sync_time;
        if !sync_time.is_zero() {
            std::thread::sleep(sync_time);
        }
        let mut state = self.state.lock();
        if state.begin()? {
            return Err(power_loss());
        }
        let volatile = std::mem::take(&mut state.volatile);
        state.durable.extend(volatile);
        if let Some(recording) = &mut state.recording {
            recording.operations.push(Operation::Sync);
        }
        Ok(())
    }
}
