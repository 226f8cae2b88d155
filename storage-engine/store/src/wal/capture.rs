//! The state of each group that follows from the WAL records up to some position.

use std::collections::BTreeMap;

use curve_types::CopysetId;

use crate::log::{LogPosition, Vote};
use crate::wal::format::Record;

/// A group's state according to the WAL, as of some position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WalGroup {
    pub vote: Option<Vote>,
    pub last_purged: Option<LogPosition>,
    pub lost: Option<LogPosition>,
    /// The group's records before this position are obsolete.
    pub first_lsn: u64,
}

impl WalGroup {
    pub fn purge(&mut self, upto: LogPosition) {
        if self.last_purged.is_none_or(|purged| purged.index < upto.index) {
            self.last_purged = Some(upto);
        }
    }
}

/// The end of the durable WAL, and every group's state at that position.
#[derive(Clone, Debug, Default)]
pub(crate) struct Capture {
    pub lsn: u64,
    /// The position of the last batch; `lsn` if there is none after the root's tail.
    pub last_lsn: u64,
    pub seq: u64,
    pub generation: u64,
    pub groups: BTreeMap<CopysetId, WalGroup>,
}

impl Capture {
    /// Applies the record at `lsn` to the group states. Used by the writer and by recovery.
    pub fn remember(&mut self, group: CopysetId, record: &Record, lsn: u64) {
        match record {
            Record::CreateGroup => {
                let fresh = WalGroup { first_lsn: lsn, ..WalGroup::default() };
                self.groups.insert(group, fresh);
            }
            Record::RemoveGroup => {
                self.groups.remove(&group);
            }
            Record::Vote(vote) => {
                if let Some(known) = self.groups.get_mut(&group) {
                    known.vote = Some(*vote);
                }
            }
            Record::Purge(upto) => {
                if let Some(known) = self.groups.get_mut(&group) {
                    known.purge(*upto);
                }
            }
            Record::Lost { upto, purged } => {
                if let Some(known) = self.groups.get_mut(&group) {
                    known.lost = known.lost.max(Some(*upto));
                    known.last_purged = *purged;
                }
            }
            Record::Open { .. } | Record::Truncate(_) | Record::Committed(_) => {}
        }
    }
}
