//! Hooks that report votes, acknowledgements and group events to the simulator, which checks
//! invariants on them.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use bytes::Bytes;
use curve_store::{LogPosition, Vote};
use curve_types::{CopysetId, DeviceId};

use crate::types::LeaderId;

/// One replica of one group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReplicaId {
    pub device: DeviceId,
    pub group: CopysetId,
}

/// An openraft term, which belongs to one candidate. For equal numbers, the higher id wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term {
    pub number: u64,
    pub candidate: DeviceId,
}

impl From<LeaderId> for Term {
    fn from(id: LeaderId) -> Self {
        Self { number: id.term, candidate: id.node_id.0 }
    }
}

pub trait Witness: Send + Sync + 'static {
    /// The replica started with this vote. Its log reached `last`, including any entries since lost
    /// to corruption.
    fn started(&self, replica: ReplicaId, vote: Option<Vote>, last: Option<LogPosition>);
    /// The replica persisted a vote and is about to announce it.
    fn voted(&self, replica: ReplicaId, term: Term);
    /// The replica acknowledged all entries up to `last` to the leader of `term`.
    fn acknowledged(&self, replica: ReplicaId, term: Term, last: LogPosition);
    /// A replica installed a full or incremental snapshot.
    fn installed(&self, is_full: bool);
    /// The replica was deleted, which voids its votes and acknowledgements.
    fn dropped(&self, replica: ReplicaId);
    /// The replica is the leader of `term`. May be reported more than once.
    fn leads(&self, replica: ReplicaId, term: Term);
    /// The replica completed a requested leadership transfer.
    fn handed_over(&self, replica: ReplicaId);
    /// The group has these voters from `index` on. Reported by every replica.
    fn configured(&self, group: CopysetId, index: u64, voters: BTreeSet<DeviceId>);
    /// A group applied a command and returned this reply.
    fn answered(&self, header: &Bytes, payload: &Bytes, answer: &Bytes);
}

static WITNESS: OnceLock<Box<dyn Witness>> = OnceLock::new();

/// Installs `witness` permanently for all replicas in this process. Returns false if one is already
/// installed.
pub fn observe(witness: Box<dyn Witness>) -> bool {
    WITNESS.set(witness).is_ok()
}

pub(crate) fn notify(what: impl FnOnce(&dyn Witness)) {
    if let Some(witness) = WITNESS.get() {
        what(&**witness);
    }
}
