//! The write cache over memory, through outages and restarts.

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use proptest::prelude::*;

use super::*;
use crate::memory::MemoryDevice;

const SIZE: u64 = 3 << 20;

/// A volume whose writes can wait or fail. It counts them.
struct Volume {
    memory: MemoryDevice,
    /// `None` makes writes wait.
    outcome: watch::Sender<Option<Result<(), BlockError>>>,
    writes: AtomicUsize,
}

#[async_trait]
impl BlockDevice for Volume {
    fn size(&self) -> u64 {
        self.memory.size()
    }

    fn read_only(&self) -> bool {
        false
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, BlockError> {
        self.memory.read(offset, len).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        let outcome = self.outcome.subscribe().wait_for(Option::is_some).await.unwrap().clone();
        outcome.unwrap()?;
        self.writes.fetch_add(1, Ordering::SeqCst);
        self.memory.write(offset, data).await
    }

    async fn flush(&self) -> Result<(), BlockError> {
        self.memory.flush().await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        self.memory.discard(offset, len).await
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        self.memory.write_zeroes(offset, len).await
    }

    async fn allocated(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BlockError> {
        self.memory.allocated(offset, len).await
    }
}

fn start() -> (Arc<Volume>, WriteCache) {
    let (memory, outcome) = (MemoryDevice::new(SIZE), watch::Sender::new(Some(Ok(()))));
    let volume = Arc::new(Volume { memory, outcome, writes: AtomicUsize::new(0) });
    (volume.clone(), WriteCache::new(volume, Box::new(|| false)).unwrap())
}

fn restart(volume: &Arc<Volume>, cache: &WriteCache) -> WriteCache {
    let spool = cache.spool().unwrap();
    cache.leave();
    WriteCache::resume(volume.clone(), Box::new(|| false), spool).unwrap()
}

fn filled(byte: u8, len: usize) -> Bytes {
    vec![byte; len].into()
}

#[derive(Clone, Debug)]
enum Step {
    Write(u64, usize),
    Zero(u64, usize),
    Flush,
    Restart,
    /// Batches are closed, but not stored.
    Outage,
    Pause,
    WriteThrough(bool),
}

fn step() -> impl Strategy<Value = Step> {
    // Around the boundary between two pieces.
    let range = || ((1 << 20) - 20_000..(1 << 20) + 20_000_u64, 1..30_000_usize);
    prop_oneof![
        8 => range().prop_map(|(at, len)| Step::Write(at, len)),
        1 => range().prop_map(|(at, len)| Step::Zero(at, len)),
        1 => Just(Step::Flush),
        2 => Just(Step::Restart),
        2 => Just(Step::Outage),
        2 => Just(Step::Pause),
        1 => any::<bool>().prop_map(Step::WriteThrough),
    ]
}

async fn follow(steps: Vec<Step>) {
    let ((volume, mut cache), mut model) = (start(), vec![0; SIZE as usize]);
    for (byte, step) in (1..).zip(steps.into_iter().chain([Step::Flush])) {
        let is_cached = !cache.shared.state.lock().is_write_through;
        if !matches!(step, Step::Write(..) | Step::Restart | Step::Pause) || !is_cached {
            volume.outcome.send_replace(Some(Ok(())));
        }
        match step {
            Step::Write(at, len) => {
                cache.write(at, filled(byte, len)).await.unwrap();
                model[at as usize..][..len].fill(byte);
            }
            Step::Zero(at, len) => {
                cache.write_zeroes(at, len as u64).await.unwrap();
                model[at as usize..][..len].fill(0);
            }
            Step::Flush => {
                cache.flush().await.unwrap();
                assert!(volume.memory.contents() == model, "a flush has left writes behind");
                assert!(!WriteCache::has_writes(&cache.spool().unwrap()).unwrap());
            }
            Step::Restart => cache = restart(&volume, &cache),
            Step::Outage => drop(volume.outcome.send_replace(None)),
            Step::Pause => sleep(2 * LINGER).await,
            Step::WriteThrough(is_on) => cache.set_write_through(is_on),
        }
        let (at, len) = ((1 << 20) - 30_000, 90_000);
        assert!(cache.read(at, len).await.unwrap() == model[at as usize..][..len as usize]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn reads_see_all_writes_and_a_flush_stores_them(steps in prop::collection::vec(step(), 1..40)) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(follow(steps));
    }
}

#[tokio::test(start_paused = true)]
async fn adjacent_writes_are_merged_and_stored_without_a_flush() {
    let (volume, cache) = start();
    for block in (0..512).rev() {
        cache.write(block * 4096, filled(1, 4096)).await.unwrap();
    }
    sleep(2 * LINGER).await;
    assert_eq!(volume.writes.load(Ordering::SeqCst), 2);
    assert!(volume.memory.contents()[..2 << 20] == filled(1, 2 << 20));
}

#[tokio::test(start_paused = true)]
async fn an_outage_stops_writes_once_both_batches_are_full() {
    let (volume, cache) = start();
    volume.outcome.send_replace(None);
    let mut mebibytes = 0;
    while timeout(RETRY_DELAY, cache.write(0, filled(mebibytes, 1 << 20))).await.is_ok() {
        mebibytes += 1;
        assert!(mebibytes <= 32, "the cache is unbounded");
    }
    assert_eq!(mebibytes, 30);
    assert!(cache.flush().now_or_never().is_none());
    volume.outcome.send_replace(Some(Ok(())));
    cache.write(0, filled(99, 1)).await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(volume.memory.contents()[..2], [99, 29]);
}

#[tokio::test(start_paused = true)]
async fn flushes_fail_for_as_long_as_a_write_cannot_be_stored() {
    let (volume, cache) = start();
    volume.outcome.send_replace(Some(Err(BlockError::NoSpace)));
    cache.write(0, filled(1, 512)).await.unwrap();
    for _ in 0..3 {
        assert_eq!(cache.flush().await, Err(BlockError::NoSpace));
    }
    volume.outcome.send_replace(Some(Ok(())));
    cache.flush().await.unwrap();
    assert_eq!(volume.memory.contents()[511..513], [1, 0]);

    let beyond = cache.write(SIZE - 1, filled(1, 2)).await;
    assert_eq!(beyond, Err(BlockError::OutOfRange { offset: SIZE - 1, len: 2, size: SIZE }));
    volume.memory.fenced.store(true, Ordering::SeqCst);
    assert_eq!(cache.write(0, filled(2, 512)).await, Err(BlockError::Fenced));
}

/// Batch 5 is closed and batch 6 is open.
#[tokio::test(start_paused = true)]
async fn a_spool_of_version_1_is_resumed() {
    let half = |fields: [u64; 5], data: &[u8]| {
        [fields.map(u64::to_le_bytes).as_flattened(), data].concat()
    };
    let spool = Arc::new(tempfile::tempfile().unwrap());
    spool.write_all_at(&half([1, 6, 18, 101, 2], b"XY"), 0).unwrap();
    spool.write_all_at(&half([1, 5, 20, 100, 4], b"abcd"), 16 << 20).unwrap();
    let (volume, _) = start();
    let cache = WriteCache::resume(volume.clone(), Box::new(|| false), spool.clone()).unwrap();
    cache.flush().await.unwrap();
    assert_eq!(&volume.memory.contents()[100..104], b"aXYd");

    spool.write_all_at(&[2], 0).unwrap();
    assert!(WriteCache::has_writes(&spool).unwrap_err().to_string().contains("version 2"));
}

#[tokio::test]
async fn only_failures_that_reach_a_caller_count_as_failed_writes() {
    let (volume, cache) = start();
    let reported = Arc::new(AtomicUsize::new(0));
    let count = reported.clone();
    let hook = FailureHook(Arc::new(move || _ = count.fetch_add(1, Ordering::SeqCst)));
    let cache = cache.with_failure_hook(hook);
    let failures = || (cache.failed_writes(), reported.load(Ordering::SeqCst));
    let outage = Some(Err(BlockError::Unavailable { last: "deadline".to_owned() }));
    volume.outcome.send_replace(outage.clone());
    cache.write(0, filled(1, 512)).await.unwrap();
    cache.drain().await.unwrap_err();
    volume.outcome.send_replace(Some(Ok(())));
    cache.flush().await.unwrap();
    assert_eq!(failures(), (0, 0));
    volume.outcome.send_replace(outage);
    cache.write(0, filled(2, 512)).await.unwrap();
    cache.flush().await.unwrap_err();
    assert_eq!(failures(), (1, 1));
}
