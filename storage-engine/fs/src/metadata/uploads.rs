//! The commits of files that were closed before their upload had finished. Another mount can reach
//! such a file only through a delegation of this one, which is therefore returned after the commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_types::Ino;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cache::ANY;
use crate::tasks::wait_until;

/// Each occupies one of the kernel's slots for background requests, which read-ahead needs too.
const UPLOADS_MAX: usize = 16;

#[derive(Default)]
pub struct Uploads {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// By sequence number.
    running: BTreeMap<u64, Upload>,
    next: u64,
}

#[derive(Clone, Copy)]
pub struct Upload {
    pub file: Ino,
    /// The delegated inode. `ANY` for the upload of a previous process.
    pub delegation: Ino,
}

impl Upload {
    /// Whether the delegation of an inode may be what covers the file.
    pub fn is_under(self, ino: Ino) -> bool {
        self.delegation == ino || self.delegation == ANY && self.file.partition() == ino.partition()
    }

    /// Whether a mutation that affects these inodes may affect the file.
    pub fn is_among(self, inos: &[Ino]) -> bool {
        inos.contains(&self.file)
            || inos.contains(&ANY) && inos.iter().any(|ino| self.is_under(*ino))
    }
}

/// An upload that lasts until this is dropped.
pub struct QueuedUpload {
    uploads: Arc<Uploads>,
    number: u64,
}

impl Drop for QueuedUpload {
    fn drop(&mut self) {
        self.uploads.state.lock().running.remove(&self.number);
        self.uploads.ended.notify_waiters();
    }
}

impl Uploads {
    /// Returns `None` if too many uploads are running.
    pub fn begin(self: &Arc<Self>, upload: Upload) -> Option<QueuedUpload> {
        let mut state = self.state.lock();
        if state.running.len() >= UPLOADS_MAX {
            return None;
        }
        let number = state.next;
        state.next += 1;
        state.running.insert(number, upload);
        Some(QueuedUpload { uploads: self.clone(), number })
    }

    pub fn any(&self, matches: impl Fn(Upload) -> bool) -> bool {
        self.state.lock().running.values().any(|upload| matches(*upload))
    }

    /// How many uploads have ended so far.
    pub fn ended_count(&self) -> u64 {
        let state = self.state.lock();
        state.next - state.running.len() as u64
    }

    /// Waits for the matching uploads that are running now.
    pub async fn wait_for(&self, matches: impl Fn(Upload) -> bool) {
        let next = self.state.lock().next;
        let have_ended = || !self.state.lock().running.range(..next).any(|(_, it)| matches(*it));
        wait_until(&self.ended, have_ended).await;
    }
}
