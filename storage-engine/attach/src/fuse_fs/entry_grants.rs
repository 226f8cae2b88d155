//! Gives directory entries to the kernel of an exclusive mount, and watches their callers for
//! [`super::late_callers`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_client::clock::now;
use curve_fs::{CallerTable, FileSystem, FsError, View, is_directory};
use curve_types::Ino;
use curve_wire::proto::FileAttributes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::caller::Caller;
use super::late_callers::{Entry, Granted, LateCallers};
use super::predecessor;
use super::thread_state::{ThreadState, can_watch};
use crate::fuse::{Operation, Ttl};

/// Several checks fit into the term of a grant.
pub(super) const CHECK_PERIOD: Duration = Duration::from_millis(30);
const OPEN_POLL: Duration = Duration::from_millis(5);

/// The state of one mount.
pub struct EntryGrants {
    callers: Mutex<LateCallers>,
    /// Has every thread of `callers`, for the next process. Locked after `callers`.
    table: Mutex<CallerTable>,
    /// Set once `/proc` has shown a caller, and so is that of the mount's PID namespace.
    sees_callers: AtomicBool,
    /// Whether the kernel may still use entries of a previous process.
    waits_for_predecessor: AtomicBool,
    /// Wakes `watch` when the table gets a thread.
    has_caller: Notify,
}

/// Collects the entries of one reply.
pub(super) struct ReplyGrants<'a> {
    grants: &'a EntryGrants,
    /// Held until the reply is tracked, so that no other reply grants anything in conflict with it.
    callers: MutexGuard<'a, LateCallers>,
    fs: &'a FileSystem,
    thread: u32,
    allows_names: bool,
    granted: Granted,
}

fn as_directory(found: &FileAttributes) -> Option<Ino> {
    is_directory(found.mode).then_some(Ino(found.ino))
}

impl EntryGrants {
    pub fn new(fs: &FileSystem, mount: u16) -> Arc<Self> {
        Arc::new(Self {
            callers: Mutex::default(),
            table: Mutex::new(fs.caller_table(mount)),
            sees_callers: AtomicBool::new(false),
            waits_for_predecessor: AtomicBool::new(false),
            has_caller: Notify::new(),
        })
    }

    /// Closes all directories until the entries of the previous process have expired.
    pub(super) fn on_resume(self: &Arc<Self>) -> io::Result<()> {
        let callers = self.table.lock().inherit()?;
        self.waits_for_predecessor.store(true, Ordering::SeqCst);
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            predecessor::wait_for_entries_to_expire(callers).await;
            if let Some(this) = this.upgrade() {
                this.table.lock().remove_inherited();
                this.waits_for_predecessor.store(false, Ordering::SeqCst);
            }
        });
        Ok(())
    }

    /// Call when the kernel has closed the mount's connection.
    pub(super) fn on_closed(&self) {
        if let Err(error) = self.table.lock().clear() {
            tracing::warn!(%error, "failed to free the caller table of a mount");
        }
    }

    fn waits_for_predecessor(&self) -> bool {
        self.waits_for_predecessor.load(Ordering::SeqCst)
    }

    /// Adds a thread to the table, where it stays at least until the returned lock is released.
    /// `None` for a caller that cannot be watched, such as one in another PID namespace.
    fn record(&self, thread: u32) -> Option<MutexGuard<'_, LateCallers>> {
        if !can_watch(thread) {
            return None;
        }
        self.sees_callers.store(true, Ordering::Relaxed);
        let callers = self.callers.lock();
        if self.table.lock().insert(thread).ok()? {
            self.has_caller.notify_one();
        }
        Some(callers)
    }

    /// `None` for a caller that cannot be watched.
    pub(super) fn for_reply<'a>(
        &'a self,
        fs: &'a FileSystem,
        caller: &Caller,
        directory: Ino,
    ) -> Option<ReplyGrants<'a>> {
        let thread = caller.pid;
        let callers = self.record(thread)?;
        let allows_names = callers.allows_names(directory);
        let granted =
            Granted { request: caller.request, directory, entries: Vec::new(), at: now() };
        Some(ReplyGrants { grants: self, callers, fs, thread, allows_names, granted })
    }

    /// The timeout of committed attributes that the kernel gets without a granted entry.
    pub(super) fn grant_attributes(
        &self,
        fs: &FileSystem,
        caller: &Caller,
        found: &FileAttributes,
    ) -> Duration {
        let Some(directory) = as_directory(found) else { return fs.grant_to_kernel(found) };
        if self.waits_for_predecessor() {
            return Duration::ZERO;
        }
        let Some(mut callers) = self.record(caller.pid) else {
            // An untracked reply is safe only in a mount that grants no names at all.
            let grants_names = self.sees_callers.load(Ordering::Relaxed);
            return if grants_names { Duration::ZERO } else { fs.grant_to_kernel(found) };
        };
        if !callers.allows_attributes(now(), directory) {
            return Duration::ZERO;
        }
        let ttl = fs.grant_to_kernel(found);
        if !ttl.is_zero() {
            callers.on_attributes_granted(now(), (caller.pid, caller.request), directory);
        }
        ttl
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

    pub(super) fn on_rename(&self, fs: &FileSystem, from: Ino, to: Ino) {
        let mut callers = self.callers.lock();
        callers.on_rename(from, to);
        callers.on_rename(to, from);
        // After an invalidation, the kernel discards the attributes in all earlier replies.
        for directory in [from, to] {
            if callers.has_names_in(directory) && !callers.allows_names(directory) {
                fs.invalidate_in_kernel(directory);
            }
        }
    }

    /// Whether the kernel must not get these attributes now.
    fn is_closed(&self, found: &FileAttributes) -> bool {
        as_directory(found).is_some_and(|directory| {
            self.waits_for_predecessor() || self.callers.lock().is_closed(now(), directory)
        })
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
            let Some(due) = self.due() else {
                self.has_caller.notified().await;
                continue;
            };
            if !due.is_empty() {
                let (this, fs) = (self.clone(), fs.clone());
                let check = move || due.into_iter().for_each(|reply| this.check(&fs, reply));
                let _ = spawn_blocking(check).await;
            }
        }
    }

    /// The replies to check. `None` if nothing is tracked, and the table is empty.
    fn due(&self) -> Option<Vec<(u32, u64)>> {
        let mut callers = self.callers.lock();
        self.table.lock().retain(|thread| callers.is_tracked(thread));
        callers.due(now(), CHECK_PERIOD)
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
        if !self.allows_names {
            return Ttl { name: Duration::ZERO, attributes: Duration::ZERO };
        }
        let mut ttl = self.fs.grant_entry(self.granted.directory, name, found);
        let withholds = |directory| {
            self.grants.waits_for_predecessor() || !self.callers.allows_attributes(now(), directory)
        };
        if as_directory(found).is_some_and(withholds) {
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
    pub(super) fn track(mut self) {
        if !self.granted.entries.is_empty() {
            self.callers.on_granted(self.thread, self.granted);
        }
    }
}
