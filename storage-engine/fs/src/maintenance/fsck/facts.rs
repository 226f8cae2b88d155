//! What a scan learns about an inode, and the encoding that sorts these facts by inode.

use curve_types::Ino;

use super::sort::Row;

/// `kind` is a mode's file type bits.
#[derive(Clone, Copy)]
pub enum Fact {
    Inode(Inode),
    Orphan,
    Listed(Listed),
    /// A directory entry that refers to the inode. Sorts after the other facts.
    Entry {
        directory: Ino,
        cookie: u64,
        kind: u32,
    },
}

#[derive(Clone, Copy)]
pub struct Inode {
    pub kind: u32,
    pub links: u32,
    pub size: u64,
    pub changed_ns: i64,
}

/// The totals of a directory's listing.
#[derive(Clone, Copy, Default)]
pub struct Listed {
    /// The parent that the directory records; 0 if the directory no longer exists.
    pub parent: u64,
    pub entries: u64,
    /// Entries that have the file type of a directory.
    pub directories: u32,
}

const INODE: u64 = 0;
const ORPHAN: u64 = 1;
const LISTED: u64 = 2;
const ENTRY: u64 = 3;

impl Fact {
    /// The second word has the variant (16 bits), the file type (16) and a count (32).
    pub fn encode(self, ino: Ino) -> Row {
        let (variant, kind, count, third, fourth) = match self {
            Self::Inode(it) => (INODE, it.kind, it.links, it.size, it.changed_ns as u64),
            Self::Orphan => (ORPHAN, 0, 0, 0, 0),
            Self::Listed(it) => (LISTED, 0, it.directories, it.parent, it.entries),
            Self::Entry { directory, cookie, kind } => (ENTRY, kind, 0, directory.0, cookie),
        };
        [ino.0, variant << 48 | u64::from(kind) << 32 | u64::from(count), third, fourth]
    }

    pub fn decode([ino, packed, third, fourth]: Row) -> (Ino, Self) {
        let (kind, count) = (u32::from((packed >> 32) as u16), packed as u32);
        let fact = match packed >> 48 {
            INODE => {
                Self::Inode(Inode { kind, links: count, size: third, changed_ns: fourth as i64 })
            }
            ORPHAN => Self::Orphan,
            LISTED => Self::Listed(Listed { parent: third, entries: fourth, directories: count }),
            _ => Self::Entry { directory: Ino(third), cookie: fourth, kind },
        };
        (Ino(ino), fact)
    }
}
