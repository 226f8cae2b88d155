//! Splits a group: one log entry moves some of its chunks to a new group. The next checkpoint makes
//! both groups durable atomically. After an earlier crash the old group is intact, and replaying
//! the entry splits it again.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{ChunkKey, CopysetId};

use crate::engine::core::Core;
use crate::engine::queue::{Job, Queued};
use crate::engine::writer::WalGroup;
use crate::group::GroupInner;
use crate::wal::index::LogIndex;
use crate::{Apply, Done, LogPosition, LogState, StoreError, Vote};

/// The initial state of a group created by a split.
#[derive(Clone, Debug)]
pub struct NewGroup {
    pub id: CopysetId,
    pub vote: Vote,
    /// The split entry. The new group's log starts after it.
    pub applied: LogPosition,
    /// The new group's state blob.
    pub state: Bytes,
}

/// A split-off group that is in no durable checkpoint yet, and must not be used.
pub(crate) struct Child {
    pub group: Arc<GroupInner>,
    done: Done,
}

impl Apply<'_> {
    /// Moves the chunks selected by `moves` to a new group, which is durable and usable once `done`
    /// is called with Ok. If the device already has a group with that id, the chunks are dropped
    /// and that group gets the data from its peers. They are also dropped if this group is removed
    /// before the new one is durable.
    pub fn split(&self, new: NewGroup, moves: impl Fn(&ChunkKey) -> bool, done: Done) {
        let core = self.group().core();
        let space = match self.space().split(moves) {
            Ok(Some(space)) => core.add_space(space),
            Ok(None) => return done(Err(StoreError::NoGroup(self.group().id()))),
            // The group's map is incomplete, and must not reach a checkpoint.
            Err(error) => return done(Err(core.device.fail(error))),
        };
        core.maintenance.request_checkpoint();
        let NewGroup { id, vote, applied, state } = new;
        let mut groups = core.groups.write();
        if groups.contains_key(&id) {
            drop(groups);
            core.retire(&space);
            return done(Err(StoreError::invalid(format!("copyset {id} exists already"))));
        }
        let mut log = LogIndex::recovered(Some(vote), None, None);
        log.installed(applied);
        // No WAL record belongs to the new group yet.
        let group = GroupInner::new(id, u64::MAX, log, space, (Some(applied), state));
        groups.insert(id, group.clone());
        drop(groups);
        self.group().inner.children().push(Child { group, done });
    }
}

impl GroupInner {
    /// Takes the pending children, to be removed along with this group.
    pub fn abandon_children(&self) -> Vec<(CopysetId, Done)> {
        let children = std::mem::take(&mut *self.children());
        children.into_iter().map(|child| (child.group.id, child.done)).collect()
    }

    /// Turns the children contained in the durable checkpoint at `lsn` into ordinary groups.
    pub fn release_children(&self, core: &Core, lsn: u64) {
        let formed: Vec<Child> =
            self.children().extract_if(.., |child| child.group.first_lsn_is(lsn)).collect();
        for Child { group, done } in formed {
            let (vote, LogState { last_purged, .. }) = group.log().vote_and_state();
            let known = WalGroup { vote, last_purged, lost: None, first_lsn: lsn };
            let job = Job::Adopt { group: group.id, known };
            // All of the new group's records are queued after this job.
            core.queue.push([Queued { done: Some(done), ..Queued::new(job, 0) }], ());
        }
    }
}
