//! The threads that may still be handling a reply of one exclusive mount. The next process must wait
//! for them, because they can still start the timeout of a directory entry in the kernel.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::{PAGE_LEN, next_data, punch_hole};

const TABLES_OFFSET: u64 = 1 << 59;
/// Linux has at most 2^22 threads, and a thread has a slot for this process and for earlier ones.
const TABLE_LEN: u64 = 1 << 30;
const SLOT_LEN: usize = 4;

/// One mount's table in the spool: thread IDs, with zero in free slots.
pub struct CallerTable {
    file: Arc<File>,
    offset: u64,
    /// The slots of this process's callers, by thread.
    own: HashMap<u32, u64>,
    /// The slots of the callers of earlier processes.
    inherited: Vec<u64>,
    free: Vec<u64>,
    /// Slots from here on have never been used.
    end: u64,
}

impl CallerTable {
    pub(crate) fn new(file: Arc<File>, mount: u16) -> Self {
        Self::at(file, TABLES_OFFSET + u64::from(mount) * TABLE_LEN)
    }

    fn at(file: Arc<File>, offset: u64) -> Self {
        Self { file, offset, own: HashMap::new(), inherited: Vec::new(), free: Vec::new(), end: 0 }
    }

    /// Returns the callers of earlier processes, which stay in the table until `remove_inherited`.
    pub fn inherit(&mut self) -> io::Result<Vec<u32>> {
        assert_eq!(self.end, 0, "the table is already in use");
        let mut threads = Vec::new();
        let mut page = [0; PAGE_LEN as usize];
        // Slots are first used in order, so the table ends at the first hole.
        while next_data(&self.file, self.position(self.end))? == Some(self.position(self.end)) {
            self.file.read_exact_at(&mut page, self.position(self.end))?;
            for raw in page.as_chunks::<SLOT_LEN>().0 {
                match u32::from_le_bytes(*raw) {
                    0 => self.free.push(self.end),
                    thread => {
                        threads.push(thread);
                        self.inherited.push(self.end);
                    }
                }
                self.end += 1;
            }
        }
        Ok(threads)
    }

    pub fn remove_inherited(&mut self) {
        for slot in std::mem::take(&mut self.inherited) {
            self.release(slot);
        }
    }

    /// Returns whether the thread is new.
    pub fn insert(&mut self, thread: u32) -> io::Result<bool> {
        if self.own.contains_key(&thread) {
            return Ok(false);
        }
        let slot = self.free.last().copied().unwrap_or(self.end);
        self.write(slot, thread)?;
        if self.free.pop().is_none() {
            self.end += 1;
        }
        self.own.insert(thread, slot);
        Ok(true)
    }

    /// Removes the other callers of this process.
    pub fn retain(&mut self, is_kept: impl Fn(u32) -> bool) {
        let removed = Vec::from_iter(self.own.extract_if(|thread, _| !is_kept(*thread)));
        for (_, slot) in removed {
            self.release(slot);
        }
    }

    /// Frees the memory of the table of a mount that has ended.
    pub fn clear(&mut self) -> io::Result<()> {
        *self = Self::at(self.file.clone(), self.offset);
        punch_hole(&self.file, self.offset, TABLE_LEN)
    }

    fn release(&mut self, slot: u64) {
        // A thread that stays in the table costs the next process only a look at it.
        let _ = self.write(slot, 0);
        self.free.push(slot);
    }

    fn write(&self, slot: u64, thread: u32) -> io::Result<()> {
        self.file.write_all_at(&thread.to_le_bytes(), self.position(slot))
    }

    fn position(&self, slot: u64) -> u64 {
        self.offset + slot * SLOT_LEN as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::Spool;

    #[test]
    fn callers_are_inherited_by_their_own_mount_until_they_are_removed() -> io::Result<()> {
        let file = Spool::new()?.descriptor();
        let table = |mount| CallerTable::new(file.clone(), mount);
        let mut first = table(u16::MAX);
        for thread in 1..=3000 {
            assert!(first.insert(thread)?);
        }
        assert!(!first.insert(7)?);
        first.retain(|thread| thread == 2500);
        assert_eq!(table(u16::MAX - 1).inherit()?, [0; 0]);
        assert!(Spool::resume(file.clone(), 1)?.1.is_empty());

        let mut second = table(u16::MAX);
        assert_eq!(second.inherit()?, [2500]);
        second.insert(9)?;
        second.retain(|thread| thread == 9);
        assert_eq!(table(u16::MAX).inherit()?, [2500, 9]);
        second.remove_inherited();
        assert_eq!(table(u16::MAX).inherit()?, [9]);
        second.clear()?;
        assert_eq!(table(u16::MAX).inherit()?, [0; 0]);
        Ok(())
    }
}
