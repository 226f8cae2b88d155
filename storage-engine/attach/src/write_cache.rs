//! A volatile write cache in front of a volume. A write returns once it is in the spool, and a flush
//! once all earlier writes are in the volume.
//!
//! Writes collect in the *open* batch. A task closes that, merges its adjacent writes and stores
//! them, while the next batch collects. Only one batch is stored at a time, so overlapping writes
//! keep their order. As with a disk's cache, the volume has any subset of the writes since the last
//! flush, so its snapshots are crash-consistent.

mod extents;
mod spool;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_client::{BlockDevice, BlockError, FailureHook};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::extents::{Extents, pieces};
use self::spool::Spool;

/// How long a batch stays open if nothing waits for it.
const LINGER: Duration = Duration::from_millis(5);
/// As many as the kernel's queue would send without a cache.
const WRITES_IN_FLIGHT: usize = 128;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Says whether writes must bypass the cache for now.
pub type ShouldBypass = Box<dyn Fn() -> bool + Send + Sync>;

pub struct WriteCache {
    shared: Arc<Shared>,
    should_bypass: ShouldBypass,
    task: AbortHandle,
    failed_writes: AtomicU64,
    on_failed_write: Option<FailureHook>,
}

struct Shared {
    volume: Arc<dyn BlockDevice>,
    state: Mutex<State>,
    /// The open batch has got its first write.
    opened: Notify,
    /// A request waits for the open batch.
    awaited: Notify,
    progress: watch::Sender<Progress>,
}

struct State {
    /// `None` once it is left to another process.
    spool: Option<Spool>,
    /// The number of the open batch.
    number: u64,
    open: Extents,
    /// The previous batch, until it is stored.
    closed: Arc<Extents>,
    is_write_through: bool,
}

#[derive(Clone)]
struct Progress {
    /// All batches with a lower number are in the volume.
    stored: u64,
    failures: u64,
    last_error: Option<BlockError>,
}

/// What has become of a write.
enum Added {
    Cached,
    /// The open batch is full.
    NoRoom,
    Bypassed,
}

impl WriteCache {
    pub fn new(volume: Arc<dyn BlockDevice>, should_bypass: ShouldBypass) -> io::Result<Self> {
        Self::resume(volume, should_bypass, spool::create()?)
    }

    /// Takes over the writes in the spool of a previous process, whose requests to the volume must
    /// have been fenced.
    pub fn resume(
        volume: Arc<dyn BlockDevice>,
        should_bypass: ShouldBypass,
        spool: Arc<File>,
    ) -> io::Result<Self> {
        let (spool, number, [closed, open]) = Spool::load(spool)?;
        let stored = if closed.is_empty() { number } else { number - 1 };
        let (spool, closed) = (Some(spool), Arc::new(closed));
        let shared = Arc::new(Shared {
            volume,
            state: Mutex::new(State { spool, number, open, closed, is_write_through: false }),
            opened: Notify::new(),
            awaited: Notify::new(),
            progress: watch::Sender::new(Progress { stored, failures: 0, last_error: None }),
        });
        let task = tokio::spawn(shared.clone().store_batches()).abort_handle();
        Ok(Self { shared, should_bypass, task, failed_writes: 0.into(), on_failed_write: None })
    }

    /// Calls `hook` for each request that [`Self::failed_writes`] counts.
    pub fn with_failure_hook(mut self, hook: FailureHook) -> Self {
        self.on_failed_write = Some(hook);
        self
    }

    /// The number of writes that have failed for their callers, and of flushes that have left
    /// writes behind. A failed attempt to store a batch does not count, because it is repeated.
    pub fn failed_writes(&self) -> u64 {
        self.failed_writes.load(Ordering::Relaxed)
    }

    fn count_failure(&self) {
        self.failed_writes.fetch_add(1, Ordering::Relaxed);
        self.on_failed_write.iter().for_each(|FailureHook(hook)| hook());
    }

    /// Waits until the volume has all earlier writes, or an attempt to store them has failed.
    pub async fn drain(&self) -> Result<(), BlockError> {
        self.write_back(0, u64::MAX).await
    }

    /// Whether a spool has writes that may be missing from the volume. Fails if its headers are
    /// unreadable.
    pub fn has_writes(spool: &File) -> io::Result<bool> {
        spool::has_writes(spool)
    }

    /// Whether the volume has all writes.
    pub fn is_empty(&self) -> bool {
        let state = self.shared.state.lock();
        state.open.is_empty() && state.closed.is_empty()
    }

    /// The cached writes survive for as long as any process has this file open. `None` after `leave`.
    pub fn spool(&self) -> Option<Arc<File>> {
        self.shared.state.lock().spool.as_ref().map(Spool::descriptor)
    }

    /// With write-through, further writes return only once they are in the volume.
    pub fn set_write_through(&self, is_write_through: bool) {
        self.shared.state.lock().is_write_through = is_write_through;
    }

    /// Leaves the spool to another process. Further writes wait, because the kernel would take an
    /// error for a lost disk. It resends them to that process.
    pub fn leave(&self) {
        self.shared.state.lock().spool = None;
        self.task.abort();
    }

    /// Waits until the cache has no earlier writes in a range.
    async fn write_back(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        self.shared.write_back(offset..offset.saturating_add(len)).await
    }

    async fn write_pieces(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        let (len, size) = (data.len() as u64, self.size());
        if offset.checked_add(len).is_none_or(|end| end > size) {
            return Err(BlockError::OutOfRange { offset, len, size });
        }
        // A volume has nothing to flush, but fails if it is fenced.
        self.shared.volume.flush().await?;
        for (at, piece) in pieces(offset, data) {
            self.write_piece(at, piece).await?;
        }
        Ok(())
    }

    async fn write_piece(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        loop {
            let progress = self.shared.progress.subscribe();
            let should_bypass = (self.should_bypass)();
            match self.shared.add(offset, &data, should_bypass) {
                Added::Cached => return Ok(()),
                Added::NoRoom => self.shared.wait_for_room(progress).await?,
                Added::Bypassed => {
                    self.write_back(offset, data.len() as u64).await?;
                    return self.shared.volume.write(offset, data).await;
                }
            }
        }
    }
}

impl Drop for WriteCache {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    fn add(&self, offset: u64, data: &Bytes, should_bypass: bool) -> Added {
        let state = &mut *self.state.lock();
        let Some(spool) = &mut state.spool else { return Added::NoRoom };
        if should_bypass || state.is_write_through {
            return Added::Bypassed;
        }
        if !spool.has_room(data.len()) {
            return Added::NoRoom;
        }
        if let Err(error) = spool.append(offset, data) {
            tracing::warn!(%error, "spool write failed; writing through");
            return Added::Bypassed;
        }
        if state.open.is_empty() {
            self.opened.notify_one();
        }
        state.open.insert(offset, data.clone());
        Added::Cached
    }

    /// Waits for the next progress after `progress` was subscribed to.
    async fn wait_for_room(
        &self,
        mut progress: watch::Receiver<Progress>,
    ) -> Result<(), BlockError> {
        self.awaited.notify_one();
        let _ = progress.changed().await;
        let error = progress.borrow().last_error.clone();
        error.map_or(Ok(()), Err)
    }

    /// Waits for the cached writes in a range. Fails if an attempt to store them fails meanwhile.
    async fn write_back(&self, range: Range<u64>) -> Result<(), BlockError> {
        let mut progress = self.progress.subscribe();
        let failures = progress.borrow().failures;
        let awaited = {
            let state = self.state.lock();
            if state.open.overlaps(&range) {
                self.awaited.notify_one();
                state.number
            } else if state.closed.overlaps(&range) {
                state.number - 1
            } else {
                return Ok(());
            }
        };
        let reached = progress.wait_for(|it| it.stored > awaited || it.failures > failures).await;
        let reached = reached.expect("`self` has the sender");
        match &reached.last_error {
            _ if reached.stored > awaited => Ok(()),
            error => Err(error.clone().unwrap_or(BlockError::Closed)),
        }
    }

    fn fail(&self, error: BlockError) {
        self.progress.send_modify(|progress| {
            progress.failures += 1;
            progress.last_error = Some(error);
        });
    }

    /// A batch is never dropped: after a failure it is stored again.
    async fn store_batches(self: Arc<Self>) {
        while self.state.lock().spool.is_some() {
            let closed = self.state.lock().closed.clone();
            let stored = match closed.is_empty() {
                true => self.close_batch().await,
                false => self.store(&closed).await,
            };
            if let Err(error) = stored {
                self.fail(error);
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn close_batch(&self) -> Result<(), BlockError> {
        while self.state.lock().open.is_empty() {
            self.opened.notified().await;
        }
        let _ = timeout(LINGER, self.awaited.notified()).await;
        let state = &mut *self.state.lock();
        let Some(spool) = &mut state.spool else { return Ok(()) };
        spool.begin_batch(state.number + 1).map_err(spool_failed)?;
        state.number += 1;
        state.closed = Arc::new(std::mem::take(&mut state.open));
        self.progress.send_modify(|progress| progress.last_error = None);
        Ok(())
    }

    async fn store(&self, closed: &Extents) -> Result<(), BlockError> {
        let writes = stream::iter(closed.merged()).map(|(at, data)| self.volume.write(at, data));
        // All must have ended before the batch is stored again.
        let results: Vec<_> = writes.buffer_unordered(WRITES_IN_FLIGHT).collect().await;
        Result::<(), _>::from_iter(results)?;
        self.volume.flush().await?;
        let state = &mut *self.state.lock();
        // Before any flush returns: a successor must not repeat these writes after later ones.
        let Some(spool) = &state.spool else { return Ok(()) };
        spool.drop_closed().map_err(spool_failed)?;
        state.closed = Arc::default();
        self.progress.send_modify(|progress| {
            assert_eq!(progress.stored + 1, state.number, "a batch was skipped");
            (progress.stored, progress.last_error) = (state.number, None);
        });
        Ok(())
    }
}

fn spool_failed(error: io::Error) -> BlockError {
    BlockError::Refused { why: format!("spool write failed: {error}") }
}

#[async_trait]
impl BlockDevice for WriteCache {
    fn size(&self) -> u64 {
        self.shared.volume.size()
    }

    fn read_only(&self) -> bool {
        false
    }

    fn has_volatile_cache(&self) -> bool {
        true
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, BlockError> {
        let range = offset..offset.saturating_add(len.into());
        // Before the volume is read, because the cache may drop these writes meanwhile.
        let cached = {
            let state = self.shared.state.lock();
            Vec::from_iter(state.closed.within(&range).chain(state.open.within(&range)))
        };
        let stored = self.shared.volume.read(offset, len).await?;
        if cached.is_empty() {
            return Ok(stored);
        }
        let mut data = Vec::from(stored);
        for (at, piece) in cached {
            data[(at - offset) as usize..][..piece.len()].copy_from_slice(&piece);
        }
        Ok(data.into())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        self.write_pieces(offset, data).await.inspect_err(|_| self.count_failure())
    }

    async fn flush(&self) -> Result<(), BlockError> {
        self.drain().await.inspect_err(|_| self.count_failure())?;
        self.shared.volume.flush().await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        self.write_back(offset, len).await?;
        self.shared.volume.discard(offset, len).await
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        let zero = async {
            self.write_back(offset, len).await?;
            self.shared.volume.write_zeroes(offset, len).await
        };
        zero.await.inspect_err(|_| self.count_failure())
    }

    async fn allocated(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BlockError> {
        self.write_back(offset, len).await?;
        self.shared.volume.allocated(offset, len).await
    }
}

#[cfg(test)]
mod tests;
