//! Clients that write and read one volume, each fencing the one before it. The first of them also
//! takes snapshots, makes the volume larger, moves it to other pools or hosts, and in the end
//! reads, compares and deletes everything.

mod ending;
pub mod moves;
pub mod pool_moves;
mod resizes;
mod snapshots;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use curve_client::pattern::{Checksums, examine, fill_with};
use curve_client::{
    AttachOptions, BlockDevice, CreateVolume, MdsClient, Session, Volume, VolumeOptions,
};
use curve_testbed::network::{self, Name};
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use curve_wire::follower_read;
use futures::future::OptionFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::blocks::CHUNKSERVERS;
use crate::cluster::{POOL, volume_request};
use crate::history::{History, Kind};
use crate::local;
use crate::tally::Tally;

const LOCAL_POOL: &str = "local";
const VOLUME: &str = "volume";
const NODE: &str = "sim";
/// Initial and maximum chunks of the volume, which lie in different copysets, and blocks used per
/// chunk. Small, so that operations conflict.
const CHUNKS: u64 = 3;
const CHUNKS_MAX: u64 = 5;
const BLOCKS: u64 = 6;
/// Blocks from this index on are also discarded.
const DISCARDED_FROM: u64 = 4;
/// One in `LONG_ONE_IN` reads and writes spans `LONG` blocks, because large payloads take a
/// different path to the disk.
const LONG: u64 = 9;
const LONG_ONE_IN: u32 = 25;
/// Blocks of each chunk that may have been written.
const BLOCKS_USED: u64 = BLOCKS + LONG;
/// Concurrent operations per client.
const WORKERS: usize = 3;
const DISCARDS: &str = "discards";
/// One attachment in this many only reads, so that no failed write tells it of its fence.
const READER_ONE_IN: u32 = 4;
/// The followers' lease on the slowest clock.
const FENCED_READS_FOR: Duration = follower_read::LEASE.saturating_add(Duration::from_millis(100));
/// Every nth seed writes blocks with distinct checksums, and the others with equal ones.
const DISTINCT_CHECKSUMS_EVERY: u64 = 3;
const RETRY: Duration = Duration::from_millis(200);

/// Counter names of client operations other than reads and writes.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    snapshots::KINDS.into_iter().chain(resizes::KINDS).chain([DISCARDS])
}

/// State shared by all clients.
#[derive(Clone, Default)]
pub struct Shared {
    pub history: History,
    pub tally: Tally,
    inner: Rc<RefCell<Inner>>,
}

#[derive(Default)]
struct Inner {
    checksums: Checksums,
    is_made: bool,
    stopping: bool,
    finished: bool,
    /// When each attachment was acknowledged, by epoch.
    attached_at: BTreeMap<u64, Duration>,
    /// The source and the target of the local volume's latest move.
    last_move: Option<[Name; 2]>,
}

impl Shared {
    pub fn new(tally: Tally) -> Self {
        Self { tally, ..Self::default() }
    }

    /// Chunks that the volume is known to have.
    fn chunks(&self) -> u64 {
        self.history.size() / CHUNK_SIZE
    }

    fn fill(&self, first: u64, count: u64, version: u64) -> Bytes {
        fill_with(first, count, version, self.inner.borrow().checksums)
    }

    fn fenced_for(&self, epoch: u64) -> Duration {
        let since = self.inner.borrow().attached_at.range(epoch + 1..).map(|(_, at)| *at).min();
        since.map_or(Duration::ZERO, |since| network::now() - since)
    }

    pub fn last_move(&self) -> Option<[Name; 2]> {
        self.inner.borrow().last_move
    }

    pub fn has_written(&self) -> bool {
        self.tally.counted("writes") > 0
    }

    pub fn is_made(&self) -> bool {
        self.inner.borrow().is_made
    }

    /// Asks the clients to stop; one of them reads everything once more.
    pub fn stop(&self) {
        self.inner.borrow_mut().stopping = true;
    }

    fn is_stopping(&self) -> bool {
        self.inner.borrow().stopping
    }

    /// Whether the final checks have finished.
    pub fn is_finished(&self) -> bool {
        self.inner.borrow().finished
    }
}

/// Retries `what` until it succeeds.
async fn retry(step: &str, what: impl AsyncFn() -> Result<()>) {
    while let Err(error) = what().await {
        tracing::debug!(%error, step, "step failed; retrying");
        tokio::time::sleep(RETRY).await;
    }
}

pub async fn make(mds: &MdsClient, name: &str, size: u64) -> Result<()> {
    make_in(mds, POOL, name, size).await
}

async fn make_in(mds: &MdsClient, pool: &str, name: &str, size: u64) -> Result<()> {
    let volume = CreateVolume { pool: pool.to_owned(), ..volume_request(name, size) };
    mds.create_volume(volume).await?;
    Ok(())
}

/// Runs client `number` until it is asked to stop.
pub async fn run(number: u64, seed: u64, mds: MdsClient, shared: Shared) {
    if seed.is_multiple_of(DISTINCT_CHECKSUMS_EVERY) {
        shared.inner.borrow_mut().checksums = Checksums::Distinct;
    }
    // A restarted client makes different random choices.
    let mut rng = StdRng::seed_from_u64(seed ^ (number << 32) ^ shared.history.next_version());
    if number > 0 {
        while !shared.is_made() {
            tokio::time::sleep(RETRY).await;
        }
        return use_volume(rng, &mds, &shared).await;
    }
    let is_local = local::is_local(seed);
    if !shared.is_made() {
        let asked = shared.history.now();
        let pool = if is_local { moves::make_pool(&mds, LOCAL_POOL, 1).await } else { POOL };
        let make = async || make_in(&mds, pool, VOLUME, CHUNKS * CHUNK_SIZE).await;
        retry("make the volume", make).await;
        shared.history.sized(asked, CHUNKS * CHUNK_SIZE);
        shared.inner.borrow_mut().is_made = true;
    }
    let snapshots = snapshots::run(StdRng::from_rng(&mut rng), &mds, &shared);
    let resizes = resizes::run(StdRng::from_rng(&mut rng), &mds, &shared);
    let (move_rng, pool_rng) = (
        is_local.then(|| StdRng::from_rng(&mut rng)),
        StdRng::seed_from_u64(seed ^ shared.history.now()),
    );
    let moves = OptionFuture::from(move_rng.map(|rng| moves::run(rng, &mds, &shared)));
    let pool_moves = async {
        let pools = match is_local {
            _ if !pool_moves::has_moves(seed) => return,
            true => [LOCAL_POOL, POOL],
            false => [POOL, moves::make_pool(&mds, "other", 3).await],
        };
        pool_moves::run(pool_rng, pools, &mds, &shared).await;
    };
    tokio::join!(use_volume(rng, &mds, &shared), snapshots, resizes, moves, pool_moves);
    ending::run(&mds, &shared).await;
    shared.inner.borrow_mut().finished = true;
}

/// Attaches the volume again and again.
async fn use_volume(mut rng: StdRng, mds: &MdsClient, shared: &Shared) {
    while !shared.is_stopping() {
        let time = Duration::from_millis(rng.random_range(500..6000));
        match attach(mds, shared).await {
            Ok((volume, epoch)) => {
                let only_reads = shared.has_written() && rng.random_ratio(1, READER_ONE_IN);
                let seeds: Vec<u64> = (0..WORKERS).map(|_| rng.random()).collect();
                let workers =
                    seeds.into_iter().map(|seed| work(seed, only_reads, &volume, epoch, shared));
                let _ = tokio::time::timeout(time, futures::future::join_all(workers)).await;
            }
            Err(error) => tracing::debug!(%error, "failed to attach the volume"),
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1500))).await;
    }
}

async fn attach(mds: &MdsClient, shared: &Shared) -> Result<(Volume, u64)> {
    let asked = shared.history.now();
    // Mostly a chunkserver's node, whose replicas then serve the reads.
    let node = CHUNKSERVERS.get(asked as usize % (CHUNKSERVERS.len() + 1)).unwrap_or(&NODE);
    let options = AttachOptions { node: (*node).to_owned(), force: true, ..Default::default() };
    let session = mds.attach(VOLUME, &options).await?;
    shared.history.sized(asked, session.size);
    let epoch = session.epoch.0;
    shared.history.attached(epoch);
    shared.inner.borrow_mut().attached_at.insert(epoch, network::now());
    shared.tally.count("attachments");
    Ok((open(mds, session).await?, epoch))
}

async fn open(mds: &MdsClient, session: Session) -> Result<Volume> {
    let options = VolumeOptions { io_deadline: Duration::from_secs(20), ..Default::default() };
    Ok(Volume::open_with(mds.clone(), session, options).await?)
}

/// Writes and reads until the volume fails.
async fn work(seed: u64, only_reads: bool, volume: &Volume, epoch: u64, shared: &Shared) {
    let mut rng = StdRng::seed_from_u64(seed);
    while !shared.is_stopping() {
        let chunk = rng.random_range(0..shared.chunks());
        let kind = match rng.random_range(0..100) {
            _ if only_reads => Kind::Read,
            0..57 => Kind::Write,
            57..60 => Kind::Discard,
            _ => Kind::Read,
        };
        let from = if kind == Kind::Discard { DISCARDED_FROM } else { 0 };
        let first = rng.random_range(from..BLOCKS);
        let count = match kind != Kind::Discard && rng.random_ratio(1, LONG_ONE_IN) {
            true => LONG,
            false => rng.random_range(1..=(BLOCKS - first).min(3)),
        };
        let first = chunk * (CHUNK_SIZE / BLOCK_SIZE) + first;
        let done = async {
            if volume.size() <= chunk * CHUNK_SIZE {
                resizes::learn(volume, shared).await?;
            }
            match kind {
                Kind::Write => write(volume, first, count, epoch, shared).await,
                Kind::Discard => discard(volume, first, count, epoch, shared).await,
                Kind::Read => read(volume, first, count, epoch, shared).await,
            }
        };
        let done = done.await;
        if kind == Kind::Write && done.is_ok() && chunk >= CHUNKS {
            shared.tally.count("writes behind the old end");
        }
        if let Err(error) = done {
            tracing::debug!(%error, epoch, "an operation failed");
            shared.tally.count("failed operations");
            if volume.is_ended() {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..40))).await;
    }
}

async fn write(volume: &Volume, first: u64, count: u64, epoch: u64, shared: &Shared) -> Result<()> {
    let history = &shared.history;
    let version = history.next_version();
    let begin = |block| history.begin(Kind::Write, block, version, epoch);
    let pending: Vec<_> = (first..first + count).map(begin).collect();
    volume.write(first * BLOCK_SIZE, shared.fill(first, count, version)).await?;
    pending.iter().for_each(|op| history.end(op, version));
    shared.tally.count("writes");
    Ok(())
}

async fn discard(
    volume: &Volume,
    first: u64,
    count: u64,
    epoch: u64,
    shared: &Shared,
) -> Result<()> {
    let history = &shared.history;
    let begin = |block| history.begin(Kind::Discard, block, 0, epoch);
    let pending: Vec<_> = (first..first + count).map(begin).collect();
    volume.discard(first * BLOCK_SIZE, count * BLOCK_SIZE).await?;
    pending.iter().for_each(|op| history.end(op, 0));
    shared.tally.count(DISCARDS);
    Ok(())
}

async fn read(volume: &Volume, first: u64, count: u64, epoch: u64, shared: &Shared) -> Result<()> {
    let history = &shared.history;
    let pending: Vec<_> =
        (first..first + count).map(|block| history.begin(Kind::Read, block, 0, epoch)).collect();
    let fenced_for = shared.fenced_for(epoch);
    let found = versions(volume, first, count, shared).await?;
    shared.tally.add("reads after a fence", (!fenced_for.is_zero()).into());
    if fenced_for > FENCED_READS_FOR {
        shared
            .tally
            .violate(format!("fencing: epoch {epoch} could read {fenced_for:?} after its fence"));
    }
    for (op, version) in pending.iter().zip(found) {
        version.into_iter().for_each(|version| history.end(op, version));
    }
    shared.tally.count("reads");
    Ok(())
}

/// Reads the versions of blocks; `None` for a torn or misplaced block.
async fn versions(
    volume: &Volume,
    first: u64,
    count: u64,
    shared: &Shared,
) -> Result<Vec<Option<u64>>> {
    let data = volume.read(first * BLOCK_SIZE, (count * BLOCK_SIZE) as u32).await?;
    let blocks = (first..).zip(data.as_chunks::<{ BLOCK_SIZE as usize }>().0);
    let version = |(block, bytes): (u64, &[u8; _])| match examine(block, bytes) {
        Ok(stamp) => Some(stamp.version),
        Err(error) => {
            shared.tally.violate(format!("data: {error}"));
            None
        }
    };
    Ok(blocks.map(version).collect())
}
