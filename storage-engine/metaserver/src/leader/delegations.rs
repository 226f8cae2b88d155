//! The delegated inodes of a copyset, which a snapshot must recall. No record lists them, so each
//! replica notes them in memory as it applies mutations.

use std::collections::BTreeSet;

use curve_types::{Ino, SessionId, VolumeId};
use parking_lot::Mutex;
use prost::Message;

use crate::Key;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, WriteSet};
use crate::record::{Delegated, Inode};
use crate::snapshots::scope;
use crate::table::Table;

/// Inodes per reply.
const LISTED_MAX: usize = 1024;

#[derive(Default)]
pub struct Delegations(Mutex<State>);

#[derive(Default)]
struct State {
    inos: BTreeSet<(VolumeId, Ino)>,
    /// The replica has applied every mutation since its table was empty.
    is_complete: bool,
}

impl Delegations {
    /// Call when the records were replaced. `is_empty` says that there are none.
    pub fn reset(&self, is_empty: bool) {
        *self.0.lock() = State { inos: BTreeSet::new(), is_complete: is_empty };
    }

    pub fn is_complete(&self) -> bool {
        self.0.lock().is_complete
    }

    pub fn on_write(&self, volume: VolumeId, written: &WriteSet) {
        for (key, record) in written {
            let Key::Inode(ino) = *key else { continue };
            let owner = record.as_deref().and_then(|record| Delegated::decode(record).ok());
            if owner.is_some_and(|owner| owner.session != 0) {
                self.0.lock().inos.insert((volume, ino));
            } else {
                self.0.lock().inos.remove(&(volume, ino));
            }
        }
    }

    pub fn on_delete(&self, volume: VolumeId) {
        self.0.lock().inos.retain(|(other, _)| *other != volume);
    }

    /// Some inodes in the tree of a quota directory whose owners may still write back.
    pub fn within(
        &self,
        table: &Table,
        (volume, partition): (VolumeId, u16),
        directory: Ino,
    ) -> Result<Vec<Ino>, Abort> {
        let records = table.partition(volume, partition);
        let all = (volume, Ino::new(partition, 0))..=(volume, Ino::new(partition, Ino::NUMBER_MAX));
        let known = Vec::from_iter(self.0.lock().inos.range(all).map(|(_, ino)| *ino));
        let (t, mut found) = (Transaction::new(&records), Vec::new());
        for ino in known {
            let is_wanted = match t.get::<Inode>(Key::Inode(ino))? {
                Some(inode) if inode.delegated != 0 => {
                    table.has_session(volume, SessionId(inode.delegated))
                        && scope::includes(&scope::of(&t, &inode)?, directory.0)
                }
                // It was delegated after the records were read.
                _ => true,
            };
            found.extend(is_wanted.then_some(ino));
            if found.len() == LISTED_MAX {
                break;
            }
        }
        Ok(found)
    }
}
