//! Splits a group: one log entry moves some of its chunks to a new group. The next checkpoint makes
//! both groups durable atomically. After an earlier crash the old group is intact, and replaying
//! the entry splits it again.

use bytes::Bytes;
use curve_types::{ChunkKey, CopysetId};

use crate::engine::group_state::{Child, GroupInner};
use crate::wal::index::LogIndex;
use crate::{Apply, Done, LogPosition, StoreError, Vote};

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
