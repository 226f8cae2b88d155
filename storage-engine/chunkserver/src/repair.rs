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
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// A peer that is behind, or that does not answer, is asked again after this; what it gave is
/// offered again after as long while this replica is behind.
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// A block of a snapshot that is under way is tried so often before it is sent as lost: a peer may
/// just be behind. With `TIMEOUT` this stays below the 30 s that the receiver waits.
const SNAPSHOT_TRIES: usize = 5;

/// Repairs what reads, the scrub and snapshots find damaged.
pub(crate) struct Repairer {
    device: DeviceId,
    metrics: Metrics,
    /// One repair at a time: many readers may find the same block.
    turn: Mutex<()>,
}

/// Who found a block damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Finder {
    Read,
    Scrub,
    /// The sender of a snapshot.
    Snapshot,
}

impl Finder {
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
enum Answer {
    Block(PeerBlock),
    /// It will not have the block later either.
    Never,
    NotNow,
}

impl Repairer {
    pub fn new(device: DeviceId, metrics: Metrics) -> Self {
        Self { device, metrics, turn: Mutex::default() }
    }

    pub async fn repair(
        &self,
        handle: &GroupHandle,
        group: &Group,
        damaged: PeerRead,
        finder: Finder,
    ) -> Result<Outcome, StoreError> {
        self.in_turn(group, damaged, finder, async {
            match blocking(group, move |group| damaged_view(group, damaged)).await? {
                Some(view) => self.repair_in(&view, handle, group, damaged, handle.members()).await,
                None => Ok(Outcome::Superseded),
            }
        })
        .await
    }

    async fn in_turn(
        &self,
        group: &Group,
        damaged: PeerRead,
        finder: Finder,
        repair: impl Future<Output = Result<Outcome, StoreError>>,
    ) -> Result<Outcome, StoreError> {
        let outcome = match tokio::time::timeout(TIMEOUT, self.turn.lock()).await {
            Ok(_turn) => {
                tokio::time::timeout(TIMEOUT, repair).await.unwrap_or(Ok(Outcome::Unfinished))?
            }
            Err(_) => Outcome::Unfinished,
        };
        self.metrics.repair(finder, &outcome);
        let PeerRead { key, block } = damaged;
        tracing::warn!(
            copyset = %group.id(), chunk = %key, block, found_by = finder.as_str(),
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
        damaged: PeerRead,
        mut peers: BTreeSet<DeviceId>,
    ) -> Result<Outcome, StoreError> {
        let PeerRead { key, block } = damaged;
        peers.remove(&self.device);
        while !peers.is_empty() {
            for peer in peers.clone() {
                let PeerBlock { applied, data } = match ask(handle, peer, damaged).await {
                    Answer::Block(block) => block,
                    Answer::NotNow => continue,
                    Answer::Never => {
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
                    tokio::time::sleep(ASK_AGAIN).await;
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
            tokio::time::sleep(ASK_AGAIN).await;
        }
        Ok(Outcome::Lost)
    }
}

/// Gets for the sender of a snapshot what it cannot read.
#[derive(Clone)]
pub(crate) struct Mender {
    pub repairer: Arc<Repairer>,
    pub group: Group,
    /// Set once it runs, which nobody leads before.
    pub host: Arc<OnceLock<WeakHost>>,
}

impl Mender {
    /// A block that is damaged in `view`, as it is there, repaired on the way. None if nobody but
    /// `receiver` has it in time, or if it has changed since: then the log brings what it is now.
    pub async fn fetch(
        &self,
        view: &ChunkView,
        damaged: PeerRead,
        receiver: DeviceId,
    ) -> Result<Option<Bytes>, StoreError> {
        let (repairer, group) = (&self.repairer, &self.group);
        let handle = self.host.get().and_then(|host| host.group(group.id()));
        let handle = handle.ok_or_else(stopping)?;
        for _ in 0..SNAPSHOT_TRIES {
            let mut others = handle.members();
            others.remove(&receiver);
            let repair = repairer.repair_in(view, &handle, group, damaged, others);
            match repairer.in_turn(group, damaged, Finder::Snapshot, repair).await? {
                Outcome::Repaired(data) => return Ok(Some(data)),
                Outcome::Superseded => {
                    let view = view.clone();
                    return blocking(group, move |group| repaired_since(group, &view, damaged))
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

async fn ask(handle: &GroupHandle, peer: DeviceId, wanted: PeerRead) -> Answer {
    let asked = async {
        let connection = handle.dial(peer).await.map_err(|error| with_causes(&error))?;
        let request = wanted.encode();
        let answer = connection.call(KIND_PEER_READ, handle.id().0, request, Bytes::new());
        answer.await.map_err(|error| with_causes(&error))
    };
    let frame = match tokio::time::timeout(ASK_TIMEOUT, asked).await {
        Ok(Ok(frame)) => frame,
        Ok(Err(error)) => {
            let (copyset, PeerRead { key, block }) = (handle.id(), wanted);
            tracing::debug!(
                %copyset, chunk = %key, block, %peer, error, "failed to fetch a block from a peer"
            );
            return Answer::NotNow;
        }
        Err(_) => return Answer::NotNow,
    };
    match decode_reply(&frame.body) {
        Ok(Ok(body)) => PeerBlock::decode(&body).map_or(Answer::Never, Answer::Block),
        // Forbidden: one of us does not know yet whether this replica is a member. Were it taken
        // for a no, a replica that is about to be dropped would call its blocks lost.
        Ok(Err(ChunkError::Unavailable | ChunkError::NoSuchCopyset | ChunkError::Forbidden)) => {
            Answer::NotNow
        }
        Ok(Err(_)) | Err(_) => Answer::Never,
    }
}

/// The group's state now, if the block is damaged in it.
fn damaged_view(group: &Group, damaged: PeerRead) -> Result<Option<ChunkView>, StoreError> {
    let view = group.view()?;
    match view.read(damaged.key, damaged.block..damaged.block + 1) {
        Ok(_) => Ok(None),
        Err(error) if error.unreadable_block().is_some() => Ok(Some(view)),
        Err(error) => Err(error),
    }
}

/// A peer's question answered.
pub(crate) async fn peer_block(group: &Group, wanted: PeerRead) -> Result<PeerBlock, StoreError> {
    let look = move |group: &Group| {
        let view = group.view()?;
        let data = view.read(wanted.key, wanted.block..wanted.block + 1)?;
        Ok(PeerBlock { applied: view.applied().map_or(0, |applied| applied.index), data })
    };
    blocking(group, look).await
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
