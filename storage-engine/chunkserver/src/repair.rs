//! Damaged blocks get their bytes back from a peer: asks for them, and lets the store judge whether
//! they are the right ones.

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

use crate::metrics::Metrics;

/// A reader waits so long for its turn, and then so long for the repair. Clients wait 4 s for a
/// read before they ask again.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that takes longer is asked again after the others.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// A peer that is behind, or that does not answer, is asked again after this; what it gave is
/// offered again after as long while this replica is behind.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A block of a snapshot that is under way is tried so often before it is sent as lost: a peer may
/// just be behind. With `TIMEOUT` this stays below the 30 s that the receiver waits.
const SNAPSHOT_TRIES: usize = 5;

/// Repairs what reads, the scrub and snapshots find damaged.
pub(crate) struct Repairer {
    device: DeviceId,
    metrics: Metrics,
    /// One repair at a time: many readers may find the same block.
    serial: Mutex<()>,
}

/// Who found a block damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FoundBy {
    Read,
    Scrub,
    /// The sender of a snapshot.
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
    /// With these bytes.
    Repaired(Bytes),
    /// The block was read again, overwritten or dropped before its bytes came.
    Superseded,
    /// No peer has the bytes.
    Lost,
    /// A peer may have them, but none has given them in time.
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

/// What a peer said.
enum PeerReply {
    Block(PeerBlock),
    /// It will not have the block later either.
    Refused,
    Retry,
}

impl Repairer {
    pub fn new(device: DeviceId, metrics: Metrics) -> Self {
        Self { device, metrics, serial: Mutex::default() }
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
        let PeerRead { key, block } = corrupt;
        tracing::warn!(
            copyset = %group.id(), chunk = %key, block, found_by = found_by.as_str(),
            outcome = outcome.as_str(), "corrupt block detected"
        );
        Ok(outcome)
    }

    /// Repairs a block that is damaged in `view`, unless it has changed since, with what one of these
    /// members has.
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
                // A leader that is written to stays ahead: what it gave next would be as new.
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

/// Gets for the sender of a snapshot what it cannot read.
#[derive(Clone)]
pub(crate) struct SnapshotRepairer {
    pub repairer: Arc<Repairer>,
    pub group: Group,
    /// Set once it runs, which nobody leads before.
    pub host: Arc<OnceLock<WeakHost>>,
}

impl SnapshotRepairer {
    /// A block that is damaged in `view`, as it is there, repaired on the way. None if nobody but
    /// `receiver` has it in time, or if it has changed since: then the log brings what it is now.
    pub async fn fetch(
        &self,
        view: &ChunkView,
        corrupt: PeerRead,
        receiver: DeviceId,
    ) -> Result<Option<Bytes>, StoreError> {
        let (repairer, group) = (&self.repairer, &self.group);
        let handle = self.host.get().and_then(|host| host.group(group.id()));
        let handle = handle.ok_or_else(stopping)?;
        for _ in 0..SNAPSHOT_TRIES {
            let mut others = handle.members();
            others.remove(&receiver);
            let repair = repairer.repair_in(view, &handle, group, corrupt, others);
            match repairer.run_serialized(group, corrupt, FoundBy::Snapshot, repair).await? {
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
}

/// The block as it was to be in `view`, if only a repair has changed it since.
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
    let asked = async {
        let connection = handle.dial(peer).await.map_err(|error| with_causes(&error))?;
        let request = wanted.encode();
        let answer = connection.call(KIND_PEER_READ, handle.id().0, request, Bytes::new());
        answer.await.map_err(|error| with_causes(&error))
    };
    let frame = match tokio::time::timeout(PEER_TIMEOUT, asked).await {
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
        // Forbidden: one of us does not know yet whether this replica is a member. Were it taken
        // for a no, a replica that is about to be dropped would call its blocks lost.
        Ok(Err(ChunkError::Unavailable | ChunkError::NoSuchCopyset | ChunkError::Forbidden)) => {
            PeerReply::Retry
        }
        Ok(Err(_)) | Err(_) => PeerReply::Refused,
    }
}

/// The group's state now, if the block is damaged in it.
fn corrupt_view(group: &Group, corrupt: PeerRead) -> Result<Option<ChunkView>, StoreError> {
    let view = group.view()?;
    match view.read(corrupt.key, corrupt.block..corrupt.block + 1) {
        Ok(_) => Ok(None),
        Err(error) if error.unreadable_block().is_some() => Ok(Some(view)),
        Err(error) => Err(error),
    }
}

/// A peer's question answered.
pub(crate) async fn peer_block(group: &Group, wanted: PeerRead) -> Result<PeerBlock, StoreError> {
    let read = move |group: &Group| {
        let view = group.view()?;
        let data = view.read(wanted.key, wanted.block..wanted.block + 1)?;
        Ok(PeerBlock { applied: view.applied().map_or(0, |applied| applied.index), data })
    };
    blocking(group, read).await
}

/// Work that may wait for the disk.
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
