//! Gives directory entries to the kernel of an exclusive mount, and watches their callers for
//! [`super::late_callers`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_client::clock::now;
use curve_fs::{FileSystem, FsError, View};
use curve_types::Ino;
use curve_wire::proto::FileAttributes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::caller::Caller;
use super::late_callers::{Entry, Granted, LateCallers};
use super::thread_state::{ThreadState, cpu_time};
use crate::fuse::{Operation, Ttl};

/// Several checks fit into the term of a grant.
const CHECK_PERIOD: Duration = Duration::from_millis(30);
const OPEN_POLL: Duration = Duration::from_millis(5);

/// The state of one mount.
#[derive(Default)]
pub struct EntryGrants {
    callers: Mutex<LateCallers>,
    /// Set once `/proc` has shown a caller, and so is that of the mount's PID namespace.
    sees_callers: AtomicBool,
    granted: Notify,
}

/// Collects the entries of one reply.
pub(super) struct ReplyGrants<'a> {
    grants: &'a EntryGrants,
    fs: &'a FileSystem,
    thread: u32,
    granted: Granted,
}

impl EntryGrants {
    /// `None` for a caller that cannot be watched, such as one in another PID namespace.
    pub(super) fn for_reply<'a>(
        &'a self,
        fs: &'a FileSystem,
        caller: &Caller,
        directory: Ino,
    ) -> Option<ReplyGrants<'a>> {
        let thread = Some(caller.pid).filter(|thread| *thread != 0)?;
        if !self.sees_callers.load(Ordering::Relaxed) {
            cpu_time(thread)?;
            self.sees_callers.store(true, Ordering::Relaxed);
        }
        let granted =
            Granted { request: caller.request, directory, entries: Vec::new(), at: now() };
        Some(ReplyGrants { grants: self, fs, thread, granted })
    }

    /// A thread that sends a request has handled its last reply.
    pub(super) fn on_request(&self, fs: &FileSystem, thread: u32, operation: &Operation) {
        use Operation::*;
        // The kernel may have queued these in the background, before that reply.
        if matches!(operation, Read(_) | Write { .. } | Release(_) | Releasedir(_)) {
            return;
        }
        let stale = self.callers.lock().on_handled(now(), thread);
        stale.into_iter().for_each(|ino| fs.invalidate_in_kernel(ino));
    }

    pub(super) fn on_sent(&self, thread: u32, request: u64) {
        self.callers.lock().on_sent(thread, request);
    }

    pub(super) fn on_rename(&self, from: Ino, to: Ino) {
        let mut callers = self.callers.lock();
        callers.on_rename(from, to);
        callers.on_rename(to, from);
    }

    /// Whether the kernel must not get these attributes now.
    pub(super) fn is_closed(&self, found: &FileAttributes) -> bool {
        found.mode & libc::S_IFMT == libc::S_IFDIR
            && self.callers.lock().is_closed(now(), Ino(found.ino))
    }

    /// An inode's attributes, once the kernel may get them.
    pub(super) async fn view_when_open(&self, fs: &FileSystem, ino: Ino) -> Result<View, FsError> {
        loop {
            let view = fs.view(ino).await?;
            if !self.is_closed(&view.attributes) {
                return Ok(view);
            }
            sleep(OPEN_POLL).await;
        }
    }

    /// Runs for as long as the mount exists, and sleeps while no reply is tracked.
    pub(super) async fn watch(self: Arc<Self>, fs: FileSystem) {
        loop {
            sleep(CHECK_PERIOD).await;
            let due = self.callers.lock().due(now(), CHECK_PERIOD);
            let Some(due) = due else {
                self.granted.notified().await;
                continue;
            };
            if !due.is_empty() {
                let (this, fs) = (self.clone(), fs.clone());
                let check = move || due.into_iter().for_each(|reply| this.check(&fs, reply));
                let _ = spawn_blocking(check).await;
            }
        }
    }

    fn check(&self, fs: &FileSystem, (thread, request): (u32, u64)) {
        let renew = |directory: Ino, entry: &Entry| {
            let ttl = fs.grant_entry(directory, &entry.name, &entry.found);
            !(ttl.name.is_zero() || entry.has_attribute_grant && ttl.attributes.is_zero())
        };
        let caller = ThreadState::of(thread);
        let stale = self.callers.lock().on_seen(now(), (thread, request), caller, renew);
        stale.into_iter().for_each(|ino| fs.invalidate_in_kernel(ino));
    }
}

impl ReplyGrants<'_> {
    /// The timeouts of an entry with these committed attributes.
    pub(super) fn grant(&mut self, name: &Bytes, found: &FileAttributes) -> Ttl {
        let mut ttl = self.fs.grant_entry(self.granted.directory, name, found);
        if self.grants.is_closed(found) {
            ttl.attributes = Duration::ZERO;
        }
        if !ttl.name.is_zero() {
            let has_attribute_grant = !ttl.attributes.is_zero();
            let entry = Entry { name: name.clone(), found: *found, has_attribute_grant };
            self.granted.entries.push(entry);
        }
        Ttl { name: ttl.name, attributes: ttl.attributes }
    }

    /// Call before the reply is sent.
    pub(super) fn track(self) {
        if !self.granted.entries.is_empty() {
            self.grants.callers.lock().on_granted(self.thread, self.granted);
            self.grants.granted.notify_one();
        }
    }
}
