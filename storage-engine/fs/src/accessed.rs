//! When files were read last. A mount shows that at once and tells the metaservers some seconds later, of many
//! files together, much as Linux does with `lazytime`: no read waits for a log.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use curve_types::Ino;
use curve_wire::file::{TOGETHER_MAX, now_ns};
use curve_wire::proto::{FileAttributes, NoteAccess, mutation};
use futures::{StreamExt, stream};

use crate::FileSystem;

/// Reads of further files leave no trace: the metaservers are away, or cannot keep up.
const UNTOLD_MAX: usize = 1 << 15;
/// With `relatime`, so old a time is renewed even if nothing has changed.
const DAY_NS: i64 = 86_400_000_000_000;

/// What the metaservers do not know yet.
#[derive(Default)]
pub struct Accessed(Mutex<HashMap<u64, NoteAccess>>);

impl Accessed {
    fn untold(&self) -> MutexGuard<'_, HashMap<u64, NoteAccess>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the cluster knows, as this mount has to see it.
    pub fn seen(&self, known: FileAttributes) -> FileAttributes {
        match self.untold().get(&known.ino).filter(|note| note.before_ns == known.accessed_ns) {
            Some(note) => FileAttributes { accessed_ns: note.accessed_ns, ..known },
            None => known,
        }
    }

    pub fn forget(&self, ino: Ino) {
        self.untold().remove(&ino.0);
    }

    fn told(&self, told: NoteAccess) {
        let mut untold = self.untold();
        // It may have been read again meanwhile.
        if let Some(newer) = untold.remove(&told.ino).filter(|note| *note != told) {
            untold.insert(told.ino, NoteAccess { before_ns: told.accessed_ns, ..newer });
        }
    }

    fn note(&self, seen: &FileAttributes, now: i64) {
        let (mut untold, ino) = (self.untold(), seen.ino);
        let earlier = untold.get(&ino).filter(|note| note.accessed_ns == seen.accessed_ns);
        let before_ns = earlier.map_or(seen.accessed_ns, |note| note.before_ns);
        if untold.len() < UNTOLD_MAX {
            untold.insert(ino, NoteAccess { ino, before_ns, accessed_ns: now });
        }
    }
}

impl FileSystem {
    /// An inode is being read. Unless `is_strict`, only the first time after a change counts, and one each day.
    pub async fn note_access(&self, ino: Ino, is_strict: bool) {
        // The read itself tells what is wrong.
        let Ok(seen) = self.attributes(ino).await else { return };
        let now = now_ns();
        if is_strict || seen.accessed_ns <= seen.modified_ns.max(seen.changed_ns).max(now - DAY_NS)
        {
            self.shared.accessed.note(&seen, now);
        }
    }

    pub(crate) async fn tell_accessed(&self, partition: u16) {
        let mut untold: Vec<u64> = self.shared.accessed.untold().keys().copied().collect();
        untold.retain(|ino| Ino(*ino).partition() == partition);
        let tell = |ino| async move {
            let Some(note) = self.shared.accessed.untold().get(&ino).copied() else { return };
            // It may be gone, or somebody has set the time.
            let _ = self.change(Ino(ino), mutation::Kind::NoteAccess(note)).await;
            self.shared.accessed.told(note);
        };
        stream::iter(untold).for_each_concurrent(TOGETHER_MAX, tell).await;
    }
}
