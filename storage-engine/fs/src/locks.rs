//! Locks that all mounts honour. Whoever has one sees what was written under the last.

use std::collections::{HashMap, btree_map};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use curve_client::BlockError;
use curve_types::Ino;
use curve_wire::proto::{KeepLocks, LockFile, mutation, query};
use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::spool::{Entry, Kind};
use crate::{FileSystem, FsError};

/// How soon a lock that somebody else has is asked for again, at first and at last.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(250);

/// Who has locks of a file: inode, number, and whether they are of the whole file.
type Owner = (u64, u64, bool);

/// What each owner asks for is asked one after the other: the kernel gives the number of one that has gone
/// to another while its locks are still being released. With what each has yet to release.
#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<Owner, Arc<Turn>>>);

type Turn = tokio::sync::Mutex<Vec<LockFile>>;

impl Turns {
    fn all(&self) -> MutexGuard<'_, HashMap<Owner, Arc<Turn>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, owner: Owner) -> Arc<Turn> {
        self.all().entry(owner).or_default().clone()
    }

    fn owners(&self) -> Vec<Owner> {
        self.all().keys().copied().collect()
    }

    /// Forgets who neither asks nor owes anything.
    fn tidy(&self) {
        let owes = |turn: &Turn| turn.try_lock().is_ok_and(|owed| !owed.is_empty());
        self.all().retain(|_, turn| Arc::strong_count(turn) > 1 || owes(turn));
    }
}

/// Of all that an owner has of one kind.
fn releasing(ino: Ino, owner: u64, whole: bool) -> LockFile {
    let last = i64::MAX as u64;
    LockFile { ino: ino.0, owner, whole, last, release: true, ..LockFile::default() }
}

impl FileSystem {
    /// To be called before a lock is asked for through a handle. The kernel says when a process closes that, but not
    /// when an open file description ends that has locks of its own (`F_OFD_SETLK`), and both look the same: so owners
    /// that are left when the handle goes are of that kind.
    pub fn note_locker(&self, handle: u64, asked: &LockFile) -> Result<(), FsError> {
        if !asked.whole
            && !asked.release
            && let btree_map::Entry::Vacant(new) = self.open().lockers.entry((handle, asked.owner))
        {
            let note = Entry::note(Kind::Locker, Ino(asked.ino), handle);
            new.insert(self.shared.spool.put(Entry { at: asked.owner, ..note }, &[])?);
        }
        Ok(())
    }

    /// An owner closes a handle, and with that loses all its ranges of the file.
    pub async fn release_ranges(&self, ino: Ino, handle: u64, owner: u64) -> Result<(), FsError> {
        if !self.opened(ino).is_some_and(|file| file.is_locked()) {
            return Ok(());
        }
        let released = self.lock(releasing(ino, owner, false)).await;
        self.forget_locker(handle, owner).and(released)
    }

    fn forget_locker(&self, handle: u64, owner: u64) -> Result<(), FsError> {
        let note = self.open().lockers.remove(&(handle, owner));
        Ok(note.map_or(Ok(()), |note| self.shared.spool.remove(note))?)
    }

    /// The ranges of an open file description that has ended.
    pub async fn release_description(&self, handle: u64) -> Result<(), FsError> {
        let left: Vec<Entry> = {
            let open = self.open();
            let notes = open.lockers.range((handle, 0)..=(handle, u64::MAX));
            notes.map(|(_, note)| note.entry).collect()
        };
        let released = left.into_iter().map(|Entry { ino, at: owner, .. }| async move {
            // The kernel may say so late, when another description has got the number, and locks by it.
            let is_next = |note: &Entry| (note.ino, note.at) == (ino, owner) && note.id != handle;
            let is_in_use = self.open().lockers.values().any(|note| is_next(&note.entry));
            match is_in_use {
                true => self.forget_locker(handle, owner),
                false => self.release_ranges(ino, handle, owner).await,
            }
        });
        join_all(released).await.into_iter().collect()
    }

    /// The lock of a whole file.
    pub async fn release_whole(&self, ino: Ino, owner: u64) -> Result<(), FsError> {
        self.lock(releasing(ino, owner, true)).await
    }

    /// What is in the way of a lock, if anything is.
    pub async fn find_lock(&self, asked: LockFile) -> Result<Option<LockFile>, FsError> {
        Ok(self.ask(Ino(asked.ino), query::Kind::Lock(asked)).await?.lock)
    }

    /// Takes or releases a lock. Refused with `EAGAIN` if somebody else has it.
    pub async fn lock(&self, asked: LockFile) -> Result<(), FsError> {
        let ino = Ino(asked.ino);
        if !asked.release {
            self.opened(ino).inspect(|file| file.note_lock());
            self.partition(ino.partition()).has_locked.store(true, Ordering::Relaxed);
        }
        let outcome = {
            let turn = self.shared.turns.of((asked.ino, asked.owner, asked.whole));
            // Before anything else that waits: turns are taken in the order in which the kernel asks.
            let mut owed = turn.lock().await;
            self.settle(ino).await;
            match asked.release {
                true => self.release(asked, &mut owed).await,
                false => match self.release_owed(&mut owed).await {
                    Ok(()) => self.change(ino, mutation::Kind::Lock(asked)).await.map(|_| ()),
                    error => error,
                },
            }
        };
        self.shared.turns.tidy();
        outcome
    }

    async fn release(&self, asked: LockFile, owed: &mut Vec<LockFile>) -> Result<(), FsError> {
        match self.change(Ino(asked.ino), mutation::Kind::Lock(asked)).await {
            // It was taken from this mount.
            Err(FsError::Refused(libc::ESTALE) | FsError::Block(BlockError::Fenced)) => Ok(()),
            Err(error @ FsError::Block(BlockError::Unavailable { .. })) => {
                owed.push(asked);
                Err(error)
            }
            done => done.map(|_| ()),
        }
    }

    async fn release_owed(&self, owed: &mut Vec<LockFile>) -> Result<(), FsError> {
        while let Some(asked) = owed.pop() {
            // Which puts back what it cannot release.
            self.release(asked, owed).await?;
        }
        Ok(())
    }

    /// Releases what could not be released while the metaservers were away: whoever had it has gone. An
    /// agent that ends before forgets them.
    pub(crate) async fn release_left(&self, partition: u16) -> Result<(), FsError> {
        let mut owners = self.shared.turns.owners();
        owners.retain(|(ino, ..)| Ino(*ino).partition() == partition);
        for owner in owners {
            let turn = self.shared.turns.of(owner);
            // Who is at work there does it as well.
            if let Ok(mut owed) = turn.try_lock() {
                self.release_owed(&mut owed).await?;
            }
        }
        self.shared.turns.tidy();
        Ok(())
    }

    /// Takes a lock as soon as it is free.
    pub async fn wait_for_lock(
        &self,
        asked: LockFile,
        interrupted: &CancellationToken,
    ) -> Result<(), FsError> {
        let mut pause = RETRY_MIN;
        let mut may_have_shared = asked.whole;
        loop {
            match self.lock(asked).await {
                Err(FsError::Refused(libc::EAGAIN)) => {}
                done => return done,
            }
            // As in Linux: two who have the lock together, and both want it alone, would wait for each other.
            if std::mem::take(&mut may_have_shared) {
                self.lock(LockFile { release: true, ..asked }).await?;
            }
            tokio::select! {
                () = interrupted.cancelled() => return Err(FsError::Refused(libc::EINTR)),
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(RETRY_MAX),
            }
        }
    }

    /// Says that this mount is alive, if it may have locks that depend on it. One that a lock was taken
    /// from can change nothing any more, so it ends.
    pub(crate) async fn keep_locks(&self, partition: u16) -> Result<(), FsError> {
        if !self.partition(partition).has_locked.load(Ordering::Relaxed) {
            return Ok(());
        }
        let keep = mutation::Kind::KeepLocks(KeepLocks {});
        let kept = self.change(Ino::new(partition, 0), keep).await;
        if matches!(kept, Err(FsError::Refused(libc::ESTALE))) {
            self.shared.files.fence();
        }
        kept.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_owes_a_release_is_not_forgotten() {
        let turns = Turns::default();
        turns.of((1, 1, true)).try_lock().expect("free").push(LockFile::default());
        let busy = turns.of((1, 2, true));
        drop(turns.of((1, 3, true)));
        turns.tidy();
        let mut left = turns.owners();
        left.sort_unstable();
        assert_eq!(left, [(1, 1, true), (1, 2, true)]);
        drop(busy);
        turns.of((1, 1, true)).try_lock().expect("free").clear();
        turns.tidy();
        assert_eq!(turns.owners(), []);
    }
}
