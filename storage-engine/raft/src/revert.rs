//! The defence against reverted disks. Raft assumes that no replica forgets a synced write, which is
//! false of a disk or a virtual machine that is restored from an older copy. `RevertGuard` owns the
//! state of the defence for one replica.
//!
//! * Prevention: `comparison` asks all reachable members for their logs, before an election
//!   (`deferral`) and before a leader sends over a restored connection (`reconnect_gate`).
//! * Detection: `fork` finds that this replica has lost its own entries, and `divergence` that a leader
//!   contradicts it. `history_check` asks the leader for its history, in which a `nonce` tells apart
//!   entries with the same id. A replica that finds either fault stops its process.
//!
//! The history itself is applied state, so its type is in `types::history`.

mod comparison;
mod deferral;
mod divergence;
mod fork;
mod history_check;
pub(crate) mod messages;
mod nonce;
mod reconnect_gate;

use std::sync::Arc;

use tokio::sync::watch;

pub(crate) use self::comparison::ReplyWait;
pub(crate) use self::deferral::CANDIDATE;
use self::deferral::Deferral;
use self::fork::{ChecksumCache, LostEntry, TailCheck};
pub(crate) use self::history_check::HistoryCheck;
pub(crate) use self::nonce::Nonces;
pub(crate) use self::reconnect_gate::{
    Held, ReconnectGate, compare_after_reconnects, vote_to_adopt,
};
use crate::codec::message::Refusal;
use crate::core::GroupCore;
use crate::types::Vote;

/// Guards one running replica. Elections ask `has_latest_log` and `may_support`, and the inbox asks
/// `check_history` and `check_snapshot`. The host waits in `until_reverted`.
pub(crate) struct RevertGuard {
    core: Arc<GroupCore>,
    /// Shared with the replica's network, which openraft needs before `core` can exist.
    gate: Arc<ReconnectGate>,
    /// Shared with the replica's log, for the same reason.
    nonces: Arc<Nonces>,
    deferral: Deferral,
    checksum_cache: ChecksumCache,
    /// Set once a comparison has found that this replica was reverted.
    lost_entry: watch::Sender<Option<LostEntry>>,
}

impl RevertGuard {
    pub fn new(core: Arc<GroupCore>, gate: Arc<ReconnectGate>, nonces: Arc<Nonces>) -> Arc<Self> {
        Arc::new(Self {
            core,
            gate,
            nonces,
            deferral: Deferral::default(),
            checksum_cache: ChecksumCache::default(),
            lost_entry: watch::Sender::default(),
        })
    }
}

/// The checks of an append that may have to ask the leader. The task that passes appends to Raft owns
/// their state, so it needs no lock.
#[derive(Default)]
pub(crate) struct AppendChecks {
    tail: TailCheck,
    history: HistoryCheck,
    wait: ReplyWait,
}

impl AppendChecks {
    /// Whether an append with `vote` may be passed to Raft.
    pub async fn admit(&mut self, guard: &Arc<RevertGuard>, vote: Vote) -> Result<(), Refusal> {
        self.tail.admit(guard, vote, &mut self.wait).await?;
        self.history.admit(guard, vote, &mut self.wait).await
    }
}
