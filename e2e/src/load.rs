//! A load generator that writes self-describing blocks to a volume, and their verification.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::pattern::{self, Ledger};
use curve_client::{AttachOptions, BlockDevice, Volume};
use tokio::task::JoinHandle;

use crate::length::short_or_long;
use crate::playground::Playground;
use crate::wait;

/// The load uses at most this much of a volume.
const BYTES_MAX: u64 = 256 << 20;
/// Concurrent writes.
const WRITERS: u64 = 16;
/// Length in blocks of every 16th write on average; the others have at most 16 blocks.
const LONG: u64 = 96;
/// Between two writes of one writer of a paced load.
const PAUSE: Duration = Duration::from_millis(200);

/// Attaches the volume `data`.
pub async fn open(playground: &Playground) -> Result<Volume> {
    attach(playground, "data").await
}

pub async fn attach(playground: &Playground, name: &str) -> Result<Volume> {
    let mds = playground.mds()?;
    let options = AttachOptions { node: "test".to_owned(), ..AttachOptions::default() };
    let session = mds.attach(name, &options).await?;
    Ok(Volume::open(mds, session).await?)
}

/// The number of blocks that the load uses, a whole number of MiB.
fn blocks(volume: &Volume) -> u64 {
    (volume.size().min(BYTES_MAX) >> 20 << 20) / 4096
}

/// Writes self-describing blocks until told to stop.
pub struct Load {
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    /// Maximum write latency in microseconds since the last `take_slowest`.
    slowest: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// With `tolerant`, a writer stops silently at its first error. The outcome of that write is
    /// indeterminate.
    pub fn start(volume: &Volume, ledger: Arc<Ledger>, tolerant: bool) -> Self {
        Self::with_pause(volume, ledger, tolerant, Duration::ZERO)
    }

    /// For tests that mostly wait for the MDS: limits the rate of writes, except in the long run.
    pub fn start_paced(volume: &Volume, ledger: Arc<Ledger>) -> Self {
        Self::with_pause(volume, ledger, false, short_or_long(PAUSE, Duration::ZERO))
    }

    fn with_pause(volume: &Volume, ledger: Arc<Ledger>, tolerant: bool, pause: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (acknowledged, slowest) = <(Arc<AtomicU64>, Arc<AtomicU64>)>::default();
        let (share, seed) = (blocks(volume) / WRITERS, ledger.blocks().len() as u64);
        let writers = (0..WRITERS)
            .map(|writer| {
                let writer = Writer {
                    volume: volume.clone(),
                    ledger: ledger.clone(),
                    stop: stop.clone(),
                    acknowledged: acknowledged.clone(),
                    slowest: slowest.clone(),
                    random: writer * 7919 + 1 + seed,
                    first: writer * share,
                    share,
                };
                tokio::spawn(writer.run(tolerant, pause))
            })
            .collect();
        Self { ledger, stop, acknowledged, slowest, writers }
    }

    /// Waits for `more` further acknowledged writes. Fails if a writer has failed.
    pub async fn progress(&mut self, more: u64) -> Result<()> {
        let (goal, started) = (self.acknowledged.load(Ordering::SeqCst) + more, Instant::now());
        while self.acknowledged.load(Ordering::SeqCst) < goal {
            if let Some(ended) = self.writers.iter().position(JoinHandle::is_finished) {
                self.writers.swap_remove(ended).await.context("a writer")??;
            }
            ensure!(started.elapsed() < wait::deadline(), "writes have stalled");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns and resets the maximum latency of the writes acknowledged since the last call.
    pub fn take_slowest(&self) -> Duration {
        Duration::from_micros(self.slowest.swap(0, Ordering::SeqCst))
    }

    /// Stops the load and returns the maximum latency, including the writes that were in flight.
    pub async fn finish_slowest(self) -> Result<Duration> {
        let slowest = self.slowest.clone();
        self.finish().await?;
        Ok(Duration::from_micros(slowest.load(Ordering::SeqCst)))
    }

    /// Stops the load. Fails with the first error of a writer.
    pub async fn finish(self) -> Result<Arc<Ledger>> {
        self.stop.store(true, Ordering::SeqCst);
        for writer in self.writers {
            writer.await.context("a writer")??;
        }
        Ok(self.ledger)
    }
}

/// Each writer owns a range of the volume, so that a block's versions increase monotonically.
struct Writer {
    volume: Volume,
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    slowest: Arc<AtomicU64>,
    random: u64,
    first: u64,
    /// The length of its range, in blocks.
    share: u64,
}

impl Writer {
    async fn run(mut self, tolerant: bool, pause: Duration) -> Result<()> {
        while !self.stop.load(Ordering::SeqCst) {
            self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(11);
            // Large payloads take a different path to the disk.
            let is_long = (self.random >> 52).is_multiple_of(16);
            let blocks = if is_long { LONG } else { 1 + (self.random >> 60) };
            let first = self.first + (self.random >> 20) % (self.share - blocks);
            let version = self.ledger.sending(first, blocks);
            let data = pattern::fill(first, blocks, version);
            let began = Instant::now();
            match self.volume.write(first * 4096, data).await {
                Ok(()) => {
                    self.slowest.fetch_max(began.elapsed().as_micros() as u64, Ordering::SeqCst);
                    self.ledger.acknowledged(first, blocks, version);
                    self.acknowledged.fetch_add(1, Ordering::SeqCst);
                }
                Err(_) if tolerant => return Ok(()),
                Err(error) => return Err(error).context("a write failed"),
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    }
}

/// Checks every block that the load uses against the ledger.
pub async fn verify(volume: &Volume, ledger: &Ledger) -> Result<()> {
    const STEP: u64 = 256;
    for first in (0..blocks(volume)).step_by(STEP as usize) {
        let data = volume.read(first * 4096, (STEP * 4096) as u32).await?;
        ledger.check(first, &data)?;
    }
    Ok(())
}
