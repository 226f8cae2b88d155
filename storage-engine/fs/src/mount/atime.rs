//! Access times. A mount reports a new atime at once but sends it to the metaservers some seconds
//! later, in batches, much like Linux's `lazytime`. No read waits for a Raft commit.

use std::collections::HashMap;

use curve_api::file::{BATCH_MUTATIONS_MAX, mutation, now_ns};
use curve_api::proto::{FileAttributes, NoteAccess};
use curve_types::Ino;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use crate::metadata::MetadataSession;
use crate::request::Request;

/// Beyond this many, updates are dropped: the metaservers are down or cannot keep up.
const PENDING_MAX: usize = 1 << 15;
/// With `relatime`, an atime this old is updated even if the file has not changed.
const DAY_NS: i64 = 86_400_000_000_000;

/// Updates that have not been sent yet, by inode.
#[derive(Default)]
pub struct AccessTimes(Mutex<HashMap<u64, NoteAccess>>);

impl AccessTimes {
    /// Applies a pending update, unless the committed atime has changed since it was recorded.
    pub fn overlay(&self, committed: FileAttributes) -> FileAttributes {
        let pending = self.0.lock();
        match pending.get(&committed.ino).filter(|update| update.before_ns == committed.accessed_ns)
        {
            Some(update) => FileAttributes { accessed_ns: update.accessed_ns, ..committed },
            None => committed,
        }
    }

    pub fn discard(&self, ino: Ino) {
        self.0.lock().remove(&ino.0);
    }

    /// Records a read of an inode whose attributes, after [`Self::overlay`], are `current`. Unless
    /// `is_strict`, only the first read after a change counts, and one per day, or per tenth of
    /// `rule_secs`, so that no lifecycle rule takes a file in use for an old one.
    pub fn on_read(&self, current: &FileAttributes, is_strict: bool, rule_secs: Option<u64>) {
        let period_ns = rule_secs.map_or(DAY_NS, |secs| DAY_NS.min(secs as i64 * 100_000_000));
        let now = now_ns();
        let threshold = current.modified_ns.max(current.changed_ns).max(now - period_ns);
        if !is_strict && current.accessed_ns > threshold {
            return;
        }
        let (mut pending, ino) = (self.0.lock(), current.ino);
        let earlier = pending.get(&ino).filter(|update| update.accessed_ns == current.accessed_ns);
        let before_ns = earlier.map_or(current.accessed_ns, |update| update.before_ns);
        if pending.len() < PENDING_MAX {
            pending.insert(ino, NoteAccess { ino, before_ns, accessed_ns: now });
        }
    }

    /// Sends the pending updates of one partition.
    pub async fn flush(&self, session: &MetadataSession, partition: u16) {
        let mut inos: Vec<u64> = self.0.lock().keys().copied().collect();
        inos.retain(|ino| Ino(*ino).partition() == partition);
        let send = |ino| async move {
            let Some(update) = self.0.lock().get(&ino).copied() else { return };
            // Errors are expected: the inode may be gone, or its atime may have been set.
            let kind = mutation::NoteAccess(update);
            let _ = session.mutate(Request::INTERNAL, Ino(ino), kind).await;
            self.on_sent(update);
        };
        stream::iter(inos).for_each_concurrent(BATCH_MUTATIONS_MAX, send).await;
    }

    fn on_sent(&self, sent: NoteAccess) {
        let mut pending = self.0.lock();
        // The file may have been read again in the meantime.
        if let Some(newer) = pending.remove(&sent.ino).filter(|update| *update != sent) {
            pending.insert(sent.ino, NoteAccess { before_ns: sent.accessed_ns, ..newer });
        }
    }
}
