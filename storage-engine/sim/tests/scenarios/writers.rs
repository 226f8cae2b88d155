//! A load that writes self-describing blocks to every chunk of a volume, and its verification.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use curve_client::pattern::{Ledger, fill};
use curve_client::{BlockDevice, Volume};
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

/// A volume of this size has a chunk in each of the first eight copysets.
pub const SIZE: u64 = CHUNKS * CHUNK_SIZE;
const CHUNKS: u64 = 8;
/// The writes go to this many blocks at the start of each chunk.
const BLOCKS: u64 = 128;
/// Large payloads take a different path to the disk.
const LONG_WRITE_BLOCKS: u64 = 96;
/// Between two writes to one chunk.
const PAUSE: Duration = Duration::from_millis(200);

/// One writer per chunk. A write that fails ends the test.
pub struct Writers {
    shared: Rc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    ledger: Ledger,
    is_stopping: Cell<bool>,
    /// By chunk.
    acknowledged: [Cell<u64>; CHUNKS as usize],
    slowest: Cell<Duration>,
}

/// The writes of a load that has finished.
pub struct Written(Rc<Shared>);

impl Writers {
    /// Returns once every chunk has data.
    pub async fn start(volume: &Volume) -> Self {
        Written(Rc::default()).resume(volume).await
    }

    /// Waits until every writer has begun and finished another write.
    pub async fn progress(&self) {
        let counts = || self.shared.acknowledged.iter().map(Cell::get);
        let before = Vec::from_iter(counts());
        let has_progressed = || counts().zip(&before).all(|(now, before)| now >= before + 2);
        script::until_true("writes to every chunk", has_progressed).await;
    }

    /// The longest latency since the last call, including that of the writes in flight.
    pub async fn take_slowest(&self) -> Duration {
        self.progress().await;
        self.shared.slowest.take()
    }

    pub async fn finish(self) -> Written {
        self.progress().await;
        self.shared.is_stopping.set(true);
        futures::future::join_all(self.tasks).await;
        Written(self.shared)
    }
}

impl Written {
    /// Continues the load, possibly on another attachment.
    pub async fn resume(self, volume: &Volume) -> Writers {
        self.0.is_stopping.set(false);
        let start = |chunk| spawn_local(write(volume.clone(), chunk, self.0.clone()));
        let tasks = (0..CHUNKS).map(start).collect();
        let writers = Writers { shared: self.0, tasks };
        writers.take_slowest().await;
        writers
    }

    /// Checks that `volume` has every acknowledged write.
    pub async fn verify(&self, volume: &Volume) -> Result<()> {
        for at in (0..SIZE).step_by(CHUNK_SIZE as usize) {
            let data = volume.read(at, (BLOCKS * BLOCK_SIZE) as u32).await?;
            self.0.ledger.check(at / BLOCK_SIZE, &data)?;
        }
        Ok(())
    }
}

async fn write(volume: Volume, chunk: u64, shared: Rc<Shared>) {
    // The writers take turns, so that a fault at any moment is likely to meet a write.
    sleep(PAUSE * chunk as u32 / CHUNKS as u32).await;
    while !shared.is_stopping.get() {
        let is_long = rand::random_ratio(1, 32);
        let blocks = if is_long { LONG_WRITE_BLOCKS } else { rand::random_range(1..4) };
        let first = chunk * CHUNK_SIZE / BLOCK_SIZE + rand::random_range(0..BLOCKS - blocks);
        let version = shared.ledger.sending(first, blocks);
        let began = Instant::now();
        let written = volume.write(first * BLOCK_SIZE, fill(first, blocks, version)).await;
        written.expect("no write fails");
        shared.ledger.acknowledged(first, blocks, version);
        shared.slowest.update(|slowest| slowest.max(began.elapsed()));
        shared.acknowledged[chunk as usize].update(|count| count + 1);
        sleep(PAUSE).await;
    }
}
