//! Scrubs replicas as ordered by the MDS. Reads every block, so that corruption is found and
//! repaired while other replicas still have the data, then has all replicas compute a digest for
//! comparison.
//!
//! The digest of the content reads the blocks a second time. The first pass may take hours, and a view
//! of one log index would keep all blocks that are overwritten meanwhile.

mod progress;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::{ScrubOrder, ScrubReport};
use curve_raft::{GroupHandle, RaftHost, block_in_place, in_thread};
use curve_store::{ChunkView, ContentDigest, Group, Store, StoreError};
use curve_types::{BLOCK_SIZE, CopysetId};
use curve_wire::chunk::{Command, PeerRead};
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Instrument;

use self::progress::{Findings, Progress, Step, Visit};
use crate::admission::needs_pinned_blocks;
use crate::digest::{Captured, PendingDigest};
use crate::metrics::Metrics;
use crate::repair::{FoundBy, Outcome, Repairer, blocking};
use crate::service::{Replica, Replicas};

/// Blocks per read (256 KiB). Bounds the delay for a client's read, and is large enough for nearly
/// full disk throughput.
const WINDOW: u16 = 64;
/// Maximum pause between reads, so that the scrub of a nearly empty device finishes soon.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// After each read and its repairs, the scrubber idles for this multiple of the time they took. It
/// thus uses at most a quarter of the time of a slow or busy disk.
const IDLE_FACTOR: u32 = 3;

/// Pause after a failed step, and before retrying a repair that no peer answered.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How often to check for pending digests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for all replicas to report a digest, or that they compute one, before the leader
/// proposes another.
const DIGEST_RETRY_AFTER: Duration = Duration::from_secs(10);
/// A proposal that has not committed by then is retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Scrub orders and their progress, shared by the heartbeat task and the scrubber.
#[derive(Clone, Default)]
pub(crate) struct Scrubs(Arc<(Mutex<Progress>, Notify)>);

impl Scrubs {
    fn with<T>(&self, work: impl FnOnce(&mut Progress) -> T) -> T {
        work(&mut self.0.0.lock())
    }

    /// Replaces the current orders.
    pub fn order(&self, orders: Vec<ScrubOrder>) {
        self.with(|progress| progress.on_orders(orders));
        self.0.1.notify_one();
    }

    pub fn set_feature_level(&self, level: u32) {
        self.with(|progress| progress.on_feature_level(level));
    }

    /// Progress by copyset. The caller fills in the digests.
    pub fn reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        self.with(|progress| progress.reports())
    }

    async fn changed(&self) {
        self.0.1.notified().await;
    }
}

/// Scrubs one device, a copyset at a time, as the MDS orders.
pub(crate) struct Scrubber {
    pub host: RaftHost,
    pub replicas: Replicas,
    pub store: Store,
    pub repairer: Arc<Repairer>,
    pub metrics: Metrics,
    pub scrubs: Scrubs,
}

impl Scrubber {
    /// Scrubs until dropped.
    pub async fn run(&self) {
        tokio::join!(self.walk(), self.compute_digests());
    }

    async fn walk(&self) {
        loop {
            let Some(step) = self.scrubs.with(|progress| progress.next()) else {
                self.scrubs.changed().await;
                continue;
            };
            let span = tracing::info_span!("scrub", copyset = %step.copyset, number = step.number);
            match self.execute(step).instrument(span.clone()).await {
                Ok(true) => {
                    self.metrics.scrub_walked();
                    tracing::info!(parent: &span, "scrub finished reading the replica");
                }
                Ok(false) => {}
                Err(error) => {
                    // The replica was removed, or the device has failed, which ends the process.
                    let error = with_causes(&error);
                    tracing::info!(parent: &span, error, "scrub of the replica failed; will retry");
                    self.scrubs.with(|progress| progress.on_failed(step));
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Executes a step. Returns true if it completed the copyset.
    async fn execute(&self, step: Step) -> Result<bool, StoreError> {
        let id = step.copyset;
        let (Some(handle), Some(replica)) = (self.host.group(id), self.replicas.get(id)) else {
            return Err(StoreError::NoGroup(id));
        };
        let Some(visit) = step.visit else {
            let keys = rotate_randomly(blocking(&replica.group, Group::chunk_keys).await?);
            return Ok(self.scrubs.with(|progress| progress.on_listed(step, keys)));
        };
        let mut all = Findings::default();
        let mut idle = if visit.tries > 0 { RETRY_PAUSE } else { Duration::ZERO };
        // A chunk that shares all its blocks needs no reads; a long run of such chunks must not
        // starve other tasks.
        tokio::task::yield_now().await;
        let blocks = blocking(&replica.group, move |group| group.table_blocks(visit.key)).await?;
        for window in blocks.chunk_by(|a, b| a / WINDOW == b / WINDOW) {
            let stored = self.store.usage().data_blocks_used;
            if !self.pause(step, pause(step.period, window.len(), stored).max(idle)).await {
                return Ok(false);
            }
            let began = Instant::now();
            let found = self.scrub_window(&handle, &replica, step, visit, window).await?;
            all.lost += found.lost;
            all.unrepaired += found.unrepaired;
            if found.unrepaired > 0 && !visit.is_last() {
                // Do not make client read repairs queue behind repairs that no peer answers.
                break;
            }
            idle = began.elapsed() * IDLE_FACTOR;
        }
        Ok(self.scrubs.with(|progress| progress.on_visited(step, all)))
    }

    /// Sleeps for `pause`. Returns false, possibly early, if `step` is no longer the next step.
    async fn pause(&self, step: Step, pause: Duration) -> bool {
        let deadline = Instant::now() + pause;
        loop {
            let wanted = self.scrubs.with(|progress| progress.next()) == Some(step);
            if !wanted || Instant::now() >= deadline {
                return wanted;
            }
            let _ = tokio::time::timeout_at(deadline, self.scrubs.changed()).await;
        }
    }

    /// Reads the blocks in `window` and repairs the unreadable ones.
    async fn scrub_window(
        &self,
        handle: &GroupHandle,
        replica: &Replica,
        step: Step,
        visit: Visit,
        window: &[u16],
    ) -> Result<Findings, StoreError> {
        let mut found = Findings::default();
        let (Some(first), Some(last)) = (window.first(), window.last()) else { return Ok(found) };
        let (key, mut from, end) = (visit.key, u32::from(*first), u32::from(*last) + 1);
        while from < end {
            let (offset, len) = (from * BLOCK_SIZE as u32, (end - from) * BLOCK_SIZE as u32);
            let read = blocking(&replica.group, move |group| group.read(key, offset, len)).await;
            let Err(error) = read else {
                from = end;
                break;
            };
            let Some((key, block)) = error.unreadable_block() else { return Err(error) };
            // The blocks before it were intact.
            from = block + 1;
            let corrupt = PeerRead { key, block };
            match self.repairer.repair(handle, &replica.group, corrupt, FoundBy::Scrub).await? {
                Outcome::Repaired(_) => found.repaired += 1,
                Outcome::Superseded => {}
                Outcome::Lost => found.lost += 1,
                Outcome::Unfinished => {
                    found.unrepaired += 1;
                    if !visit.is_last() {
                        break;
                    }
                }
            }
        }
        let read = window.iter().take_while(|index| u32::from(**index) < from).count();
        let bytes = read as u64 * BLOCK_SIZE;
        self.metrics.scrubbed(bytes);
        self.scrubs.with(|progress| progress.on_read(step, bytes, found.repaired));
        Ok(found)
    }

    /// Computes pending digests, and proposes `Digest` commands where the MDS has ordered them.
    async fn compute_digests(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for id in self.replicas.ids() {
                let Some(replica) = self.replicas.get(id) else { continue };
                let Some(pending) = replica.digest.take() else { continue };
                self.compute_digest(&replica, pending).await;
            }
            for (copyset, scrub) in self.scrubs.with(|progress| progress.digests_wanted()) {
                self.propose_digest(copyset, scrub).await;
            }
        }
    }

    async fn compute_digest(&self, replica: &Replica, pending: Arc<PendingDigest>) {
        let hashed = match &pending.captured {
            Captured::Content(view) => {
                self.hash_content(replica, pending.scrub, view).await.map(Some)
            }
            Captured::Flat { .. } | Captured::ByTable { .. } => {
                let pending = pending.clone();
                isolated(move || pending.captured.digest_of_checksums()).await
            }
        };
        match hashed {
            Ok(value) => replica.digest.finish(&pending, value),
            Err(Unhashed::Abandoned) => {}
            Err(Unhashed::Unreadable(error)) => {
                let (copyset, error) = (replica.group.id(), with_causes(&error));
                tracing::warn!(%copyset, error, "failed to compute the digest of a scrub");
                replica.digest.finish(&pending, None);
            }
        }
    }

    async fn hash_content(
        &self,
        replica: &Replica,
        scrub: u64,
        view: &ChunkView,
    ) -> Result<u64, Unhashed> {
        let (id, group) = (replica.group.id(), &replica.group);
        let handle = self.host.group(id).ok_or(Unhashed::Abandoned)?;
        let owned = view.clone();
        let mut digest = isolated(move || ContentDigest::begin(owned)).await??;
        // Learners have no order, and a restart may replay the command of a scrub that has ended.
        while self.scrubs.with(|it| it.is_ordered(id, scrub)) && !replica.digest.is_pending() {
            if needs_pinned_blocks(&self.store.usage()) {
                let what = "writes need the blocks that the digest has pinned".to_owned();
                return Err(StoreError::NoSpace { what }.into());
            }
            let began = Instant::now();
            let step;
            (step, digest) = isolated(move || (digest.step(), digest)).await?;
            match step {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => tokio::time::sleep(began.elapsed() * IDLE_FACTOR).await,
                Err(error @ StoreError::BadBlock { key, block, .. }) => {
                    let corrupt = PeerRead { key, block };
                    let fetched = self.repairer.fetch(view, &handle, group, corrupt, None).await?;
                    let data = fetched.ok_or(error)?;
                    block_in_place(|| digest.supply(key, block, &data))?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Unhashed::Abandoned)
    }

    async fn propose_digest(&self, copyset: CopysetId, scrub: u64) {
        let (Some(handle), Some(replica)) = (self.host.group(copyset), self.replicas.get(copyset))
        else {
            return;
        };
        if !handle.is_leader()
            || replica.digest.age(scrub).is_some_and(|age| age < DIGEST_RETRY_AFTER)
        {
            return;
        }
        let kind = self.scrubs.with(|progress| progress.digest_kind());
        let (header, payload) = Command::Digest { scrub, kind }.encode();
        match tokio::time::timeout(PROPOSE_TIMEOUT, handle.propose(header, payload)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                let error = with_causes(&error);
                tracing::info!(%copyset, scrub, error, "failed to propose a scrub digest");
            }
            Err(_) => tracing::info!(%copyset, scrub, "scrub digest proposal timed out"),
        }
    }
}

/// Why a digest has no value.
enum Unhashed {
    /// It is no longer wanted, or computing it has panicked. Nothing is reported.
    Abandoned,
    /// A block is lost, or writes have needed the space of the view.
    Unreadable(StoreError),
}

impl From<StoreError> for Unhashed {
    fn from(error: StoreError) -> Self {
        Self::Unreadable(error)
    }
}

/// Runs blocking work and contains its panic, which would otherwise end all replicas at once, since
/// they hash the same state.
async fn isolated<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Unhashed> {
    tokio::spawn(in_thread(work)).await.map_err(|_| Unhashed::Abandoned)
}

/// Rotates the list to a random start, so that a process that restarts often does not always miss
/// the same chunks.
fn rotate_randomly<T>(mut list: Vec<T>) -> Vec<T> {
    if !list.is_empty() {
        let first = rand::random_range(0..list.len());
        list.rotate_left(first);
    }
    list
}

/// The share of `period` that corresponds to `blocks` out of `stored` blocks.
fn pause(period: Duration, blocks: usize, stored: u64) -> Duration {
    let part = blocks as f64 / stored.max(1) as f64;
    period.mul_f64(part.min(1.0)).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

    #[test]
    fn the_pauses_of_a_walk_add_up_to_the_period() {
        // 1 TiB, in full windows and in single-block windows.
        let stored = 1u64 << 28;
        for blocks in [64, 1] {
            let walk = pause(WEEK, blocks, stored).mul_f64((stored / blocks as u64) as f64);
            assert!(walk.abs_diff(WEEK) < WEEK / 100, "{walk:?} with windows of {blocks}");
        }
        assert_eq!(pause(Duration::from_secs(8), 1, 4), Duration::from_secs(2));
    }

    #[test]
    fn pauses_are_capped() {
        assert_eq!(pause(WEEK, 1, 0), PAUSE_MAX);
        assert_eq!(pause(WEEK, 64, 100), PAUSE_MAX);
        // Blocks were freed after they were listed.
        assert_eq!(pause(Duration::from_secs(8), 64, 1), Duration::from_secs(8));
    }

    #[test]
    fn a_random_start_skips_no_chunk() {
        for _ in 0..20 {
            let mut list = rotate_randomly((0..7).collect());
            list.sort_unstable();
            assert_eq!(list, (0..7).collect::<Vec<_>>());
        }
        assert!(rotate_randomly(Vec::<u8>::new()).is_empty());
    }
}
