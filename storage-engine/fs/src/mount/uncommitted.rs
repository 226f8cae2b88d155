//! State that the write-back of data and of names share: the spool that holds acknowledged changes
//! until they are committed, and a count of those that were lost, to report when the mount ends.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use curve_types::Ino;
use parking_lot::Mutex;

use crate::error::FsError;
use crate::spool::{Entry, Kind, Spool, Spooled};

pub struct Uncommitted {
    pub spool: Spool,
    /// Set by `detach` before its final flush.
    is_detaching: AtomicBool,
    /// Creates, renames and unlinks that the metaserver rejected after the call had returned.
    lost_names: AtomicU64,
    /// Files that have lost writes.
    lost_files: AtomicU64,
    /// The mounts that have lost a change, also in a previous process, each with its spool entry.
    lossy_mounts: Mutex<BTreeMap<u16, Option<Spooled>>>,
}

/// The spool entry that says that a mount has lost a change. No file has inode 0, so a process of
/// an earlier version just removes it.
pub fn mount_loss(mount: u16) -> Entry {
    Entry { batch: mount.into(), ..Entry::marker(Kind::Lost, Ino(0), libc::EIO as u64) }
}

pub fn is_mount_loss(entry: &Entry) -> bool {
    (entry.kind, entry.ino) == (Kind::Lost, Ino(0))
}

impl Uncommitted {
    pub fn new(spool: Spool, lost_names: u64, mount_losses: Vec<Spooled>) -> Self {
        let lossy = mount_losses.into_iter().map(|loss| (loss.entry.batch as u16, Some(loss)));
        Self {
            spool,
            is_detaching: AtomicBool::new(false),
            lost_names: AtomicU64::new(lost_names),
            lost_files: AtomicU64::new(0),
            lossy_mounts: Mutex::new(lossy.collect()),
        }
    }

    pub fn begin_detach(&self) {
        self.is_detaching.store(true, Ordering::SeqCst);
    }

    /// Refuses a change that would be acknowledged before it is committed, once `detach` has begun:
    /// processes can still use a lazily unmounted file system. Callers hold the lock of the buffer
    /// that they add to, so `detach` either flushes the change or the change is refused.
    pub fn check_may_buffer(&self) -> io::Result<()> {
        match self.is_detaching.load(Ordering::SeqCst) {
            true => Err(io::Error::from_raw_os_error(libc::ENOTCONN)),
            false => Ok(()),
        }
    }

    pub fn add_lost_name(&self, mount: u16) {
        self.lost_names.fetch_add(1, Ordering::Relaxed);
        self.mark_lossy(mount);
    }

    pub fn add_lost_file(&self, mounts: impl IntoIterator<Item = u16>) {
        self.lost_files.fetch_add(1, Ordering::Relaxed);
        mounts.into_iter().for_each(|mount| self.mark_lossy(mount));
    }

    fn mark_lossy(&self, mount: u16) {
        let spool = || self.spool.put(mount_loss(mount), &[]);
        let log = |error: &io::Error| tracing::warn!(%error, "spool write failed");
        self.lossy_mounts.lock().entry(mount).or_insert_with(|| spool().inspect_err(log).ok());
    }

    pub fn has_lost(&self, mount: u16) -> bool {
        self.lossy_mounts.lock().contains_key(&mount)
    }

    /// For a mount that has ended, and whose number may be used again.
    pub fn forget_loss(&self, mount: u16) -> io::Result<()> {
        let marker = self.lossy_mounts.lock().remove(&mount).flatten();
        marker.map_or(Ok(()), |marker| self.spool.remove(marker))
    }

    /// `open` counts the files that have lost writes and are not closed yet.
    pub fn check_losses(&self, open: u64) -> Result<(), FsError> {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        match [load(&self.lost_names), load(&self.lost_files) + open] {
            [0, 0] => Ok(()),
            [names, files] => Err(FsError::Lost { names, files }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn successor(before: &Uncommitted) -> io::Result<Uncommitted> {
        let (spool, entries) = Spool::resume(before.spool.descriptor(), 1)?;
        assert!(entries.iter().all(|spooled| is_mount_loss(&spooled.entry)));
        Ok(Uncommitted::new(spool, 0, entries))
    }

    #[test]
    fn the_loss_of_a_mount_survives_restarts_until_it_is_forgotten() -> io::Result<()> {
        let first = Uncommitted::new(Spool::new()?, 0, Vec::new());
        first.add_lost_file([7]);
        first.add_lost_name(7);
        let mut raw = [0; 48];
        std::os::unix::fs::FileExt::read_exact_at(&*first.spool.descriptor(), &mut raw, 0)?;
        assert_eq!(raw, [5, 0, 5, 7, 0, 0].map(u64::to_le_bytes).as_flattened());
        let second = successor(&first)?;
        assert!(second.has_lost(7) && !second.has_lost(0));
        second.forget_loss(7)?;
        assert!(!successor(&second)?.has_lost(7));
        Ok(())
    }
}
