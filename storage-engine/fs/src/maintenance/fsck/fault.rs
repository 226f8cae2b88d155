//! The inconsistencies that fsck reports, and their descriptions.

use std::fmt;

use bytes::Bytes;
use curve_api::file::mutation;
use curve_types::Ino;

/// What is wrong with a directory entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    NoInode,
    WrongType,
    /// Includes the ctime, because a directory that keeps moving can appear twice in both scans.
    ExtraLink {
        changed_ns: i64,
    },
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum Problem {
    Entry { directory: Ino, name: Bytes, ino: Ino, flaw: Flaw },
    Parent { ino: Ino, parent: Ino },
    Names { ino: Ino, names: u32, is_orphan: bool },
    Links { ino: Ino, links: u32, expected: u32 },
    Entries { directory: Ino, entries: u64, counted: u64 },
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry { directory, name, ino, flaw } => {
                let name = String::from_utf8_lossy(name);
                let flaw = match flaw {
                    Flaw::NoInode => "refers to missing inode",
                    Flaw::WrongType => "has a different file type than inode",
                    Flaw::ExtraLink { .. } => "is an extra link to directory",
                };
                write!(f, "{name:?} in directory {directory} {flaw} {ino}")
            }
            Self::Parent { ino, parent } => {
                write!(
                    f,
                    "directory {ino} is in directory {parent}, but records a different parent"
                )
            }
            Self::Names { ino, names, is_orphan } => {
                let is = if *is_orphan { "is" } else { "is not" };
                write!(f, "inode {ino} has {names} directory entries, but {is} on the orphan list")
            }
            Self::Links { ino, links, expected } => {
                write!(f, "inode {ino} has link count {links}, expected {expected}")
            }
            Self::Entries { directory, entries, counted } => {
                write!(
                    f,
                    "directory {directory} has {entries} entries, but its entry count is {counted}"
                )
            }
        }
    }
}

impl Problem {
    /// The inode whose facts show the problem.
    pub fn subject(&self) -> Ino {
        match self {
            Self::Entry { ino, .. }
            | Self::Names { ino, .. }
            | Self::Links { ino, .. }
            | Self::Parent { ino, .. }
            | Self::Entries { directory: ino, .. } => *ino,
        }
    }

    /// The inode whose records are wrong.
    pub fn ino(&self) -> Ino {
        match self {
            Self::Entry { directory, .. } => *directory,
            _ => self.subject(),
        }
    }

    /// Describes the repair.
    pub fn repaired(&self) -> String {
        match self {
            Self::Entry { flaw: Flaw::NoInode | Flaw::ExtraLink { .. }, .. } => {
                "removed the entry".to_owned()
            }
            Self::Names { ino, names: 0, .. } => format!("linked as /lost+found/inode-{ino}"),
            _ => "corrected".to_owned(),
        }
    }
}

/// An inconsistency, and the mutation that repairs it.
pub struct Fault {
    pub(super) problem: Problem,
    pub(super) repair: mutation::Kind,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem.fmt(f)
    }
}
