//! Forwards Raft events to the invariant checkers, and counts events that only replicas can
//! observe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use curve_raft::witness::{ReplicaId, Term, Witness};
use curve_store::{LogPosition, Vote};
use curve_testbed::network::{self, Name};
use curve_types::{CopysetId, DeviceId, Epoch, SessionId};
use curve_wire::chunk::{Command, decode_reply};
use parking_lot::{Mutex, MutexGuard};

use crate::invariants::{Leaders, Promises};

const MEMBERS_CHANGED: &str = "members changed";
const LEADER_MOVED: &str = "leader moved by order";
/// The write was retried because its reply was lost or late.
const WRITTEN_TWICE: &str = "write carried out twice";

const SENT_WHOLE: &str = "replica sent whole";
const SENT_CHANGES: &str = "replica sent what changed";

pub const KINDS: [&str; 5] =
    [MEMBERS_CHANGED, LEADER_MOVED, WRITTEN_TWICE, SENT_WHOLE, SENT_CHANGES];

#[derive(Clone, Default)]
pub struct Witnesses {
    pub promises: Promises,
    pub leaders: Leaders,
    events: Arc<Mutex<Events>>,
}

#[derive(Default)]
struct Events {
    counts: BTreeMap<&'static str, u64>,
    /// Each group's latest voters, and the log index of that configuration.
    voters: BTreeMap<CopysetId, (u64, BTreeSet<DeviceId>)>,
    /// Applied writes, by session, epoch and sequence number.
    writes: BTreeSet<(SessionId, Epoch, u64)>,
    /// The server that last answered a write for the first time, until `take_answerer`.
    answerer: Option<Name>,
    /// Copysets created by splits.
    left: BTreeSet<CopysetId>,
    local_configurations: u64,
}

impl Witnesses {
    fn lock(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }

    pub fn violations(&self) -> Vec<String> {
        [self.promises.violations(), self.leaders.violations()].concat()
    }

    /// Counts of the `KINDS` that occurred.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().counts.clone()
    }

    /// A server that has answered a new write since the last call.
    pub fn take_answerer(&self) -> Option<Name> {
        self.lock().answerer.take()
    }

    /// How often a replica has applied a configuration with one voter.
    pub fn local_configurations(&self) -> u64 {
        self.lock().local_configurations
    }

    /// Number of splits applied, at least on their leaders.
    pub fn splits(&self) -> u64 {
        self.lock().left.len() as u64
    }
}

impl Events {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

impl Witness for Witnesses {
    fn started(&self, replica: ReplicaId, vote: Option<Vote>, last: Option<LogPosition>) {
        self.leaders.started(replica);
        self.promises.started(replica, vote, last);
    }

    fn voted(&self, replica: ReplicaId, term: Term) {
        self.promises.voted(replica, term);
    }

    fn acknowledged(&self, replica: ReplicaId, term: Term, last: LogPosition) {
        self.promises.acknowledged(replica, term, last);
    }

    fn installed(&self, is_full: bool) {
        self.lock().count(if is_full { SENT_WHOLE } else { SENT_CHANGES });
    }

    fn dropped(&self, replica: ReplicaId) {
        self.promises.dropped(replica);
    }

    fn leads(&self, replica: ReplicaId, term: Term) {
        self.leaders.leads(replica, term);
    }

    fn handed_over(&self, replica: ReplicaId) {
        tracing::debug!(?replica, "handed over");
        self.lock().count(LEADER_MOVED);
    }

    fn configured(&self, group: CopysetId, index: u64, voters: BTreeSet<DeviceId>) {
        let mut events = self.lock();
        events.local_configurations += u64::from(voters.len() == 1);
        let newest = events.voters.entry(group).or_insert_with(|| (index, voters.clone()));
        if newest.0 < index && std::mem::replace(newest, (index, voters.clone())).1 != voters {
            tracing::debug!(%group, index, ?voters, "members changed");
            events.count(MEMBERS_CHANGED);
        }
    }

    fn answered(&self, header: &Bytes, payload: &Bytes, answer: &Bytes) {
        // The MDS's own commands do not match the cases below.
        let command = Command::decode_parts(header, payload.clone());
        // A rejected command changed nothing.
        if !matches!(decode_reply(answer), Ok(Ok(_))) {
            return;
        }
        let mut events = self.lock();
        match command {
            Ok(Command::Write { writer, .. }) => {
                let is_first = events.writes.insert((writer.session, writer.epoch, writer.seq));
                if is_first {
                    events.answerer = Some(network::host());
                } else {
                    events.count(WRITTEN_TWICE);
                }
            }
            Ok(Command::Split { to, .. }) => {
                events.left.insert(to);
            }
            _ => {}
        }
    }
}
