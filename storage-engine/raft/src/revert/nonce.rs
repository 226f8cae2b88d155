//! Adds a random number to each entry from which on a leader may be reusing entry ids. A leader
//! whose disk was reverted can win a term for the second time, and one that was reverted with its
//! memory continues its term. The two logs then differ in a nonce; see `divergence`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use curve_store::{Group, LogEntry};
use curve_types::DeviceId;
use openraft::EntryPayload;

use crate::types::history::Nonce;
use crate::types::{Entry, raft_vote};

impl Nonce {
    const LEN: usize = size_of::<u32>();

    fn random() -> Self {
        // A revert of the memory also repeats the generator's output.
        let nanos = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.subsec_nanos());
        Self(rand::random::<u32>() ^ nanos)
    }
}

/// Decides which of a leader's entries get a nonce.
#[derive(Default)]
pub(crate) struct Nonces {
    is_requested: AtomicBool,
}

impl Nonces {
    /// Asks for a nonce in the leader's next entry. The first entry of a term always has one.
    pub fn request(&self) {
        self.is_requested.store(true, Ordering::Release);
    }

    /// Must be called for each entry that `device` appends to its log of `group`.
    pub fn assign(&self, entry: &mut Entry, device: DeviceId, group: &Group) {
        let leader = entry.log_id.leader_id;
        if leader.node_id.0 != device || !self.is_wanted(entry) {
            return;
        }
        // A later leader may be returning an entry that this replica once proposed.
        if group.vote().is_some_and(|vote| raft_vote(vote).leader_id == leader) {
            self.is_requested.store(false, Ordering::Release);
            entry.nonce = Some(Nonce::random());
        }
    }

    fn is_wanted(&self, entry: &Entry) -> bool {
        let len = match &entry.payload {
            EntryPayload::Blank => return true,
            EntryPayload::Normal(command) => command.header.len() + command.payload.len(),
            EntryPayload::Membership(_) => 0,
        };
        self.is_requested.load(Ordering::Acquire) && len + Nonce::LEN <= LogEntry::BYTES_MAX
    }
}
