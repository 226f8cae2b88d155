//! The restored inodes that have several names, by their number in the backup.
//!
//! A tree can have a hundred million of them, so this is a hash table with linear probing that moves
//! to a temporary file when it is large.

use std::io::{self, Read, Seek, SeekFrom, Write};

use curve_types::Ino;
use tempfile::SpooledTempFile;

use crate::format::short_hash;

const IN_MEMORY_LEN_MAX: usize = 16 << 20;
/// Keeps the offsets of a table from overflowing, whatever a manifest says.
const COUNT_MAX: u64 = 1 << 40;

/// The number in the backup, the new inode, and its flags. The new inode of a free slot is 0.
type Slot = [u64; 3];
const SLOT_LEN: u64 = size_of::<Slot>() as u64;

pub struct Links {
    file: SpooledTempFile,
    /// The table stays at most half full.
    slot_count: u64,
    used: u64,
    has_flags: bool,
}

impl Links {
    pub fn new(count: u64) -> io::Result<Self> {
        let slot_count = 2 * count.min(COUNT_MAX) + 1;
        let mut file = SpooledTempFile::new(IN_MEMORY_LEN_MAX);
        file.set_len(slot_count * SLOT_LEN)?;
        Ok(Self { file, slot_count, used: 0, has_flags: false })
    }

    fn read(&mut self, position: u64) -> io::Result<Slot> {
        let mut raw = [[0; 8]; 3];
        self.file.seek(SeekFrom::Start(position * SLOT_LEN))?;
        self.file.read_exact(raw.as_flattened_mut())?;
        Ok(raw.map(u64::from_le_bytes))
    }

    /// The position of an inode's slot or of the free one for it, and the new inode in it.
    fn find(&mut self, old: u64) -> io::Result<(u64, u64)> {
        let mut position = short_hash(&old.to_string()) % self.slot_count;
        loop {
            match self.read(position)? {
                [found, new, _] if new == 0 || found == old => return Ok((position, new)),
                _ => position = (position + 1) % self.slot_count,
            }
        }
    }

    pub fn get(&mut self, old: u64) -> io::Result<Option<Ino>> {
        Ok(Some(Ino(self.find(old)?.1)).filter(|new| new.0 != 0))
    }

    pub fn insert(&mut self, old: u64, new: Ino, flags: u32) -> io::Result<()> {
        self.used += 1;
        if self.used > self.slot_count / 2 {
            return Err(io::Error::other("the backup has more of them than its manifest says"));
        }
        let (position, _) = self.find(old)?;
        self.has_flags |= flags != 0;
        self.file.seek(SeekFrom::Start(position * SLOT_LEN))?;
        self.file.write_all([old, new.0, flags.into()].map(u64::to_le_bytes).as_flattened())
    }

    /// The new inodes that have flags, with those.
    pub fn flagged(&mut self) -> impl Iterator<Item = io::Result<(Ino, u32)>> {
        let end = if self.has_flags { self.slot_count } else { 0 };
        let all = (0..end).map(|position| self.read(position));
        let all = all.map(|slot| slot.map(|[_, new, flags]| (Ino(new), flags as u32)));
        all.filter(|slot| !matches!(slot, Ok((_, 0))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_table_moves_to_a_file_and_a_full_one_refuses() {
        for (count, is_rolled) in [(1000, false), (100_000_000, true)] {
            let mut links = Links::new(count).expect("created");
            (1..=1000).for_each(|old| links.insert(old << 12, Ino(old), 0).expect("has room"));
            assert!((1..=1000).all(|old| links.get(old << 12).expect("read") == Some(Ino(old))));
            assert_eq!(links.get(7).expect("read"), None);
            assert_eq!(links.file.is_rolled(), is_rolled);
            assert_eq!(links.insert(7, Ino(7), 0).is_ok(), is_rolled);
        }
    }
}
