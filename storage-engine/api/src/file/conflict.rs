//! The conflicts that keep a partition from serving a query or a mutation for the moment.

use std::fmt;

use curve_types::Ino;

/// Identifies a two-phase commit. It has the form of an inode number in the coordinating partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct IntentId(pub u64);

impl IntentId {
    /// The partition that decides the outcome.
    pub fn coordinator(self) -> u16 {
        Ino(self.0).partition()
    }
}

impl fmt::Display for IntentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Why a request had no effect and must be sent again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Conflict {
    /// This inode is delegated to another session, from which it must be recalled.
    Delegated(Ino),
    /// This intent has locked a record, or it is the request's own and was aborted.
    Locked(IntentId),
}

impl Conflict {
    /// From the fields `delegated` and `locked_by` of a reply.
    pub(super) fn decode(delegated: u64, locked_by: u64) -> Option<Self> {
        match (delegated, locked_by) {
            (0, 0) => None,
            (0, intent) => Some(Self::Locked(IntentId(intent))),
            (ino, _) => Some(Self::Delegated(Ino(ino))),
        }
    }

    /// The fields `delegated` and `locked_by` of a reply.
    pub(super) fn encode(self) -> (u64, u64) {
        match self {
            Self::Delegated(ino) => (ino.0, 0),
            Self::Locked(intent) => (0, intent.0),
        }
    }
}
