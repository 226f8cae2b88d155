//! Record types, generated from `proto/record.proto`, and their accessors. `key` names a record,
//! and `access` is the interface through which operations read and write it.

pub mod access;
pub mod key;

use std::collections::BTreeMap;

use curve_api::proto::FileAttributes;
use curve_types::Ino;

include!(concat!(env!("OUT_DIR"), "/curve.metaserver.v0.rs"));

/// The file type bits of a mode.
pub const TYPE: u32 = libc::S_IFMT;
/// The permission bits of a mode.
pub const PERMISSIONS: u32 = !TYPE & 0o7777;

impl Inode {
    pub fn is_directory(&self) -> bool {
        self.mode & TYPE == libc::S_IFDIR
    }

    pub fn attributes(&self, ino: Ino) -> FileAttributes {
        FileAttributes {
            ino: ino.0,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            links: self.links,
            size: self.size,
            accessed_ns: self.accessed_ns,
            modified_ns: self.modified_ns,
            changed_ns: self.changed_ns,
            device: self.device,
            has_xattrs: self.has_xattrs,
            has_quota: self.quota == ino.0,
            born_ns: self.born_ns,
            data_len: self.data_len,
            moved_len: self.moved_len,
            flags: self.flags,
            quota: self.quota,
        }
    }
}

impl Part {
    pub fn inline_len(&self) -> u64 {
        self.slices.iter().map(|slice| slice.data.len() as u64).sum()
    }

    /// Its blocks, except imported ones, each with the length that it needs of them.
    pub fn block_lens(&self) -> BTreeMap<u64, u32> {
        let mut lens = BTreeMap::new();
        for slice in self.slices.iter().filter(|it| it.data.is_empty() && it.source.is_empty()) {
            let len = lens.entry(slice.block).or_default();
            *len = slice.offset.saturating_add(slice.len).max(*len);
        }
        lens
    }
}

impl Xattr {
    /// The length of the name and the value.
    pub fn size(&self) -> usize {
        self.name.len() + self.value.len()
    }
}

impl Entry {
    pub fn is_directory(&self) -> bool {
        self.mode == libc::S_IFDIR
    }

    pub fn ino(&self) -> Ino {
        Ino(self.ino)
    }
}
