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
    /// The delegated inode of each upload, by sequence number.
    running: BTreeMap<u64, Ino>,
    next: u64,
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
    /// `delegation` may be `ANY`. Returns `None` if too many uploads are running.
    pub fn begin(self: &Arc<Self>, delegation: Ino) -> Option<QueuedUpload> {
        let mut state = self.state.lock();
        if state.running.len() >= UPLOADS_MAX {
            return None;
        }
        let number = state.next;
        state.next += 1;
        state.running.insert(number, delegation);
        Some(QueuedUpload { uploads: self.clone(), number })
    }

    /// Waits for the uploads that are running now under the delegations of these inodes.
    pub async fn wait_for(&self, inos: &[Ino]) {
        self.wait_for_matching(|delegation| delegation == ANY || inos.contains(&delegation)).await;
    }

    /// Waits for all uploads that are running now.
    pub async fn wait_for_all(&self) {
        self.wait_for_matching(|_| true).await;
    }

    async fn wait_for_matching(&self, is_awaited: impl Fn(Ino) -> bool) {
        let next = self.state.lock().next;
        let have_ended = || !self.state.lock().running.range(..next).any(|(_, it)| is_awaited(*it));
        wait_until(&self.ended, have_ended).await;
    }
}
