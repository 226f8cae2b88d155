//! The messages of a catalog; see `FORMAT.md`. Pure.

use std::ops::Range;

use bytes::Bytes;
use curve_api::proto::FileAttributes;
use curve_types::CHUNK_SIZE;
use prost::{Message, Oneof};

use crate::compression::expand;
use crate::format::{Key, sha256};

/// A chunk never crosses a multiple of this. It is the most that a change of one byte uploads.
pub const CHUNK_LEN_MAX: u64 = 1 << 20;
/// The unit in which a file system maps, reads and writes files.
pub const PART_LEN: u64 = CHUNK_SIZE;
/// A multiple of the largest offset in a pack. It keeps sums of offsets from overflowing.
const PACK_OFFSET_MAX: u64 = 1 << 32;
/// `NAME_MAX`.
const NAME_LEN_MAX: usize = 255;

#[derive(Clone, PartialEq, Message)]
pub struct PageList {
    #[prost(message, repeated, tag = "3")]
    pub pages: Vec<PageRef>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PageRef {
    #[prost(fixed64, tag = "1")]
    pub run: u64,
    #[prost(uint32, tag = "2")]
    pub number: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub sha256: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Page {
    /// The names of the directories above the first node, from the top down. With them, a restore
    /// goes on after a lost page.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub ancestors: Vec<Bytes>,
    #[prost(message, repeated, tag = "2")]
    pub records: Vec<StoredRecord>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StoredRecord {
    #[prost(oneof = "Record", tags = "1, 2")]
    pub record: Option<Record>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Record {
    #[prost(message, tag = "1")]
    Node(Node),
    /// Of the last node.
    #[prost(message, tag = "2")]
    Chunk(Chunk),
}

/// A name, and its inode.
#[derive(Clone, PartialEq, Message)]
pub struct Node {
    /// The top has 0.
    #[prost(uint32, tag = "1")]
    pub depth: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub name: Bytes,
    /// Ascending within a directory.
    #[prost(fixed64, tag = "3")]
    pub cookie: u64,
    #[prost(uint64, tag = "4")]
    pub ino: u64,
    /// An earlier node has the inode, so all later fields are absent.
    #[prost(bool, tag = "5")]
    pub is_link: bool,
    #[prost(uint32, tag = "6")]
    pub mode: u32,
    #[prost(uint32, tag = "7")]
    pub uid: u32,
    #[prost(uint32, tag = "8")]
    pub gid: u32,
    /// The inode is not a directory, and has further names.
    #[prost(bool, tag = "9")]
    pub has_links: bool,
    /// Of a regular file.
    #[prost(uint64, tag = "10")]
    pub size: u64,
    #[prost(sfixed64, tag = "11")]
    pub accessed_ns: i64,
    #[prost(sfixed64, tag = "12")]
    pub modified_ns: i64,
    #[prost(sfixed64, tag = "13")]
    pub changed_ns: i64,
    #[prost(uint64, tag = "14")]
    pub device: u64,
    #[prost(uint32, tag = "15")]
    pub flags: u32,
    #[prost(bytes = "bytes", tag = "16")]
    pub target: Bytes,
    #[prost(message, repeated, tag = "17")]
    pub xattrs: Vec<Xattr>,
    /// Of a directory below the top that has a quota. From version 1 of the tree.
    #[prost(message, optional, tag = "18")]
    pub quota: Option<Limits>,
}

/// 0 is unlimited.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Limits {
    #[prost(uint64, tag = "1")]
    pub bytes_max: u64,
    #[prost(uint64, tag = "2")]
    pub inodes_max: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Xattr {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// A range of a file, and where a pack has its data.
#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    #[prost(uint64, tag = "1")]
    pub at: u64,
    #[prost(uint32, tag = "2")]
    pub len: u32,
    #[prost(fixed64, tag = "3")]
    pub run: u64,
    #[prost(uint32, tag = "4")]
    pub pack: u32,
    #[prost(uint64, tag = "5")]
    pub offset: u64,
    /// Of the data before compression.
    #[prost(bytes = "bytes", tag = "6")]
    pub sha256: Bytes,
    /// 0 if it is not compressed.
    #[prost(uint32, tag = "7")]
    pub compressed_len: u32,
}

impl PageRef {
    pub fn key(&self) -> Key {
        Key::page(self.run, self.number.into())
    }
}

impl Record {
    /// Checks what does not depend on other records.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Node(node @ Node { depth: 0, .. }) => node.is_directory() && node.name.is_empty(),
            Self::Node(Node { name, size, .. }) => {
                (1..=NAME_LEN_MAX).contains(&name.len())
                    && !matches!(&name[..], b"." | b"..")
                    && !name.iter().any(|byte| matches!(byte, 0 | b'/'))
                    && i64::try_from(*size).is_ok()
            }
            Self::Chunk(Chunk { at, len, offset, compressed_len, .. }) => {
                compressed_len < len
                    && at % CHUNK_LEN_MAX + u64::from(*len) <= CHUNK_LEN_MAX
                    && i64::try_from(*at).is_ok()
                    && *offset < PACK_OFFSET_MAX
            }
        }
    }
}

impl Node {
    /// Without its place in the tree, its target, its extended attributes and its quota.
    pub fn of(inode: &FileAttributes) -> Self {
        let kind = inode.mode & libc::S_IFMT;
        Self {
            ino: inode.ino,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            has_links: kind != libc::S_IFDIR && inode.links > 1,
            size: if kind == libc::S_IFREG { inode.size } else { 0 },
            accessed_ns: inode.accessed_ns,
            modified_ns: inode.modified_ns,
            changed_ns: inode.changed_ns,
            device: inode.device,
            flags: inode.flags,
            ..Self::default()
        }
    }

    /// The file type bits, or 0 for a further name of an inode.
    pub fn kind(&self) -> u32 {
        if self.is_link { 0 } else { self.mode & libc::S_IFMT }
    }

    pub fn is_directory(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    /// Whether the data, the target and the extended attributes are those of `old`. Every change of
    /// them stores a new ctime, in nanoseconds. It can be an earlier one, so only equality counts.
    pub fn is_unchanged_since(&self, old: &Self) -> bool {
        let version = |it: &Self| (it.ino, it.kind(), it.size, it.modified_ns, it.changed_ns);
        version(self) == version(old)
    }
}

impl Chunk {
    /// Marks a part that the source could not read. No pack has its data, so every version takes the
    /// file for damaged, and reads the part again for the next backup.
    pub fn unreadable(at: u64) -> Self {
        Self { at, len: 1, ..Self::default() }
    }

    pub fn is_unreadable(&self) -> bool {
        *self == Self::unreadable(self.at)
    }

    pub fn key(&self) -> Key {
        Key::pack(self.run, self.pack.into())
    }

    /// Its range of the file.
    pub fn range(&self) -> Range<u64> {
        self.at..self.at + u64::from(self.len)
    }

    /// Its range of the pack.
    pub fn stored_range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.stored_len())
    }

    pub fn stored_len(&self) -> u32 {
        if self.compressed_len == 0 { self.len } else { self.compressed_len }
    }

    /// Its data, if `stored` is intact.
    pub fn open(&self, stored: Bytes) -> Option<Bytes> {
        let data = expand(stored, if self.compressed_len == 0 { 0 } else { self.len })?;
        (sha256(&data) == self.sha256).then_some(data)
    }
}
