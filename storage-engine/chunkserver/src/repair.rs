//! Repairs corrupt blocks: fetches them from a peer and lets the store verify that they are the
//! right version.

mod lost_blocks;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use curve_raft::{GroupHandle, WeakHost, in_thread};
use curve_store::{ChunkView, Group, Repair, StoreError};
use curve_types::DeviceId;
use curve_wire::chunk::{ChunkError, KIND_PEER_READ, PeerBlock, PeerRead, decode_reply};
use curve_wire::with_causes;
use tokio::sync::Mutex;

use self::lost_blocks::LostBlocks;
use crate::metrics::Metrics;

/// Applies first to waiting for the repair lock, then to the repair. Clients retry a read after 4
/// s.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that takes longer is retried after the others.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before retrying a lagging or unresponsive peer, and before offering a peer's block to the
/// store again while this replica lags.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Repair attempts for a block of a view before it counts as lost; a peer may just be lagging.
/// Together with `TIMEOUT` this stays below the 30 s timeout of a Raft snapshot's receiver.
const FETCH_TRIES: usize = 5;

/// Repairs the corrupt blocks found by reads, scrubs and snapshot transfers.
pub(crate) struct Repairer {
    device: DeviceId,
    metrics: Metrics,
    /// Serializes repairs, since many readers may hit the same block.
    serial: Mutex<()>,
    pub lost: LostBlocks,
}

/// The operation that detected a corrupt block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FoundBy {
    Read,
    Scrub,
    /// Sending a Raft snapshot.
    Snapshot,
}

impl FoundBy {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Scrub => "scrub",
            Self::Snapshot => "snapshot",
        }
    }
}

/// How a repair ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// Contains the block's data.
    Repaired(Bytes),
    /// The block became readable, or was overwritten or deleted, before the repair finished.
    Superseded,
    /// No peer has a valid copy.
    Lost,
    /// Timed out; a peer may still have a valid copy.
    Unfinished,
}

impl Outcome {
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Repaired(_) => "repaired",
            Self::Superseded => "superseded",
            Self::Lost => "lost",
            Self::Unfinished => "unfinished",
        }
    }
}

enum PeerReply {
    Block(PeerBlock),
    /// Permanent: a retry would not return the block either.
    Refused,
    Retry,
}

impl Repairer {
    pub fn new(device: DeviceId, metrics: Metrics) -> Self {
        Self { device, metrics, serial: Mutex::default(), lost: LostBlocks::default() }
    }

    pub async fn repair(
        &self,
        handle: &GroupHandle,
        group: &Group,
        corrupt: PeerRead,
        found_by: FoundBy,
    ) -> Result<Outcome, StoreError> {
        self.run_serialized(group, corrupt, found_by, async {
            match blocking(group, move |group| corrupt_view(group, corrupt)).await? {
                Some(view) => self.repair_in(&view, handle, group, corrupt, handle.members()).await,
                None => Ok(Outcome::Superseded),
            }
        })
        .await
    }

    /// Repairs a block that is corrupt in `view` and returns its data as of `view`. Returns `None` if
    /// no peer supplies it in time, or if it has been overwritten since. `receiver` is that of a Raft
    /// snapshot, which is not asked; a scrub has none.
    pub async fn fetch(
        &self,
        view: &ChunkView,
        handle: &GroupHandle,
        group: &Group,
        corrupt: PeerRead,
        receiver: Option<DeviceId>,
    ) -> Result<Option<Bytes>, StoreError> {
        let found_by = if receiver.is_some() { FoundBy::Snapshot } else { FoundBy::Scrub };
        for _ in 0..FETCH_TRIES {
            let mut others = handle.members();
            others.retain(|peer| Some(*peer) != receiver);
            let repair = self.repair_in(view, handle, group, corrupt, others);
            match self.run_serialized(group, corrupt, found_by, repair).await? {
                Outcome::Repaired(data) => return Ok(Some(data)),
                Outcome::Superseded => {
                    let view = view.clone();
                    return blocking(group, move |group| repaired_since(group, &view, corrupt))
                        .await;
                }
                Outcome::Lost => return Ok(None),
                Outcome::Unfinished => {}
            }
        }
        Ok(None)
    }

    async fn run_serialized(
        &self,
        group: &Group,
        corrupt: PeerRead,
        found_by: FoundBy,
        repair: impl Future<Output = Result<Outcome, StoreError>>,
    ) -> Result<Outcome, StoreError> {
        let outcome = match tokio::time::timeout(TIMEOUT, self.serial.lock()).await {
            Ok(_serial) => {
                tokio::time::timeout(TIMEOUT, repair).await.unwrap_or(Ok(Outcome::Unfinished))?
            }
            Err(_) => Outcome::Unfinished,
        };
        self.metrics.repair(found_by, &outcome);
        if outcome == Outcome::Lost {
            self.lost.insert(group.id(), corrupt);
        }
        let PeerRead { key, block } = corrupt;
        tracing::warn!(
            copyset = %group.id(), chunk = %key, block, found_by = found_by.as_str(),
            outcome = outcome.as_str(), "corrupt block detected"
        );
        Ok(outcome)
    }

    /// Repairs a block that is corrupt in `view` from one of `peers`, unless it has changed since.
    async fn repair_in(
        &self,
        view: &ChunkView,
        handle: &GroupHandle,
        group: &Group,
        corrupt: PeerRead,
        mut peers: BTreeSet<DeviceId>,
    ) -> Result<Outcome, StoreError> {
        let PeerRead { key, block } = corrupt;
        peers.remove(&self.device);
        while !peers.is_empty() {
            for peer in peers.clone() {
                let PeerBlock { applied, data } = match fetch_from_peer(handle, peer, corrupt).await
                {
                    PeerReply::Block(block) => block,
                    PeerReply::Retry => continue,
                    PeerReply::Refused => {
                        peers.remove(&peer);
                        continue;
                    }
                };
                let offer = || {
                    let (view, data) = (view.clone(), data.clone());
                    blocking(group, move |group| group.repair(&view, key, block, applied, data))
                };
                let mut repair = offer().await?;
                // Wait for this replica to catch up. Fetching again would not help: a leader under
                // write load is always ahead.
                while repair == Repair::TooNew {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    repair = offer().await?;
                }
                match repair {
                    Repair::Done => return Ok(Outcome::Repaired(data)),
                    Repair::Superseded => return Ok(Outcome::Superseded),
                    Repair::TooOld | Repair::TooNew => {}
                    Repair::Differs => {
                        self.metrics.replicas_differ();
                        tracing::error!(
                            copyset = %group.id(), chunk = %key, block, %peer, applied,
                            "replicas diverge: the peer's block does not match the local checksum"
                        );
                        peers.remove(&peer);
                    }
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(Outcome::Lost)
    }
}

/// Repairs the blocks that a snapshot sender cannot read.
#[derive(Clone)]
pub(crate) struct SnapshotRepairer {
    pub repairer: Arc<Repairer>,
    pub group: Group,
    /// Set once the host has started; no replica leads before then.
    pub host: Arc<OnceLock<WeakHost>>,
}

impl SnapshotRepairer {
    /// See `Repairer::fetch`. If the block has been overwritten since `view`, log replay gives the
    /// receiver the new data.
    pub async fn fetch(
        &self,
        view: &ChunkView,
        corrupt: PeerRead,
        receiver: DeviceId,
    ) -> Result<Option<Bytes>, StoreError> {
        let handle = self.host.get().and_then(|host| host.group(self.group.id()));
        let handle = handle.ok_or_else(stopping)?;
        self.repairer.fetch(view, &handle, &self.group, corrupt, Some(receiver)).await
    }
}

/// The block's data as of `view`, if only a repair has changed it since.
fn repaired_since(
    group: &Group,
    view: &ChunkView,
    PeerRead { key, block }: PeerRead,
) -> Result<Option<Bytes>, StoreError> {
    let now = group.view()?;
    let since = view.applied().map(|applied| applied.index);
    if !now.delta(key, since)?.head.keep.keeps(block as u16) {
        return Ok(None);
    }
    match now.read(key, block..block + 1) {
        Ok(data) => Ok(Some(data)),
        Err(error) if error.unreadable_block().is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

async fn fetch_from_peer(handle: &GroupHandle, peer: DeviceId, wanted: PeerRead) -> PeerReply {
    let call = async {
        let connection = handle.dial(peer).await.map_err(|error| with_causes(&error))?;
        let request = wanted.encode();
        let answer = connection.call(KIND_PEER_READ, handle.id().0, request, Bytes::new());
        answer.await.map_err(|error| with_causes(&error))
    };
    let frame = match tokio::time::timeout(PEER_TIMEOUT, call).await {
        Ok(Ok(frame)) => frame,
        Ok(Err(error)) => {
            let (copyset, PeerRead { key, block }) = (handle.id(), wanted);
            tracing::debug!(
                %copyset, chunk = %key, block, %peer, error, "failed to fetch a block from a peer"
            );
            return PeerReply::Retry;
        }
        Err(_) => return PeerReply::Retry,
    };
    match decode_reply(&frame.body) {
        Ok(Ok(body)) => PeerBlock::decode(&body).map_or(PeerReply::Refused, PeerReply::Block),
        // `Forbidden` can mean that one side's membership is stale. If it were treated as
        // permanent, a replica that is about to be removed would report its blocks as lost.
        Ok(Err(ChunkError::Unavailable | ChunkError::NoSuchCopyset | ChunkError::Forbidden)) => {
            PeerReply::Retry
        }
        Ok(Err(_)) | Err(_) => PeerReply::Refused,
    }
}

/// A view of the group's current state, if the block is still corrupt in it.
fn corrupt_view(group: &Group, corrupt: PeerRead) -> Result<Option<ChunkView>, StoreError> {
    let view = group.view()?;
    match view.read(corrupt.key, corrupt.block..corrupt.block + 1) {
        Ok(_) => Ok(None),
        Err(error) if error.unreadable_block().is_some() => Ok(Some(view)),
        Err(error) => Err(error),
    }
}

/// Reads a block on behalf of a peer, along with the applied index.
pub(crate) async fn peer_block(group: &Group, wanted: PeerRead) -> Result<PeerBlock, StoreError> {
    let read = move |group: &Group| {
        let view = group.view()?;
        let data = view.read(wanted.key, wanted.block..wanted.block + 1)?;
        Ok(PeerBlock { applied: view.applied().map_or(0, |applied| applied.index), data })
    };
    blocking(group, read).await
}

/// Runs `work`, which may wait for the disk, on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    group: &Group,
    work: impl FnOnce(&Group) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let group = group.clone();
    in_thread(move || work(&group)).await
}

pub(crate) fn stopping() -> StoreError {
    StoreError::Failed { reason: "the chunkserver is shutting down".into() }
}
