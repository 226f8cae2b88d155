//! Orders the changes of a log and the installs of snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Makes an append that follows a snapshot wait until the snapshot is installed. openraft handles
/// the two on different tasks.
pub(crate) struct InstallGate {
    exclusive: tokio::sync::Mutex<()>,
    /// Number of snapshots passed to openraft that are not yet installed, rejected or failed.
    pending: AtomicUsize,
    /// An install failed; the replica is about to stop.
    failed: AtomicBool,
}

impl InstallGate {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            exclusive: tokio::sync::Mutex::default(),
            pending: AtomicUsize::new(0),
            failed: AtomicBool::new(false),
        })
    }

    /// Marks a snapshot as pending until the returned guard is dropped.
    pub fn announce(self: &Arc<Self>) -> Announced {
        self.pending.fetch_add(1, Ordering::AcqRel);
        Announced(self.clone())
    }

    /// False while the chunks and the state machine may be from different positions.
    pub fn is_idle(&self) -> bool {
        self.pending.load(Ordering::Acquire) == 0 && !self.failed.load(Ordering::Acquire)
    }

    pub fn has_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire) > 0
    }

    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    pub fn fail(&self) {
        self.failed.store(true, Ordering::Release);
    }

    /// Locks the log for a modification or a snapshot install.
    pub async fn exclusive(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.exclusive.lock().await
    }
}

pub(crate) struct Announced(Arc<InstallGate>);

impl Drop for Announced {
    fn drop(&mut self) {
        let pending = self.0.pending.fetch_sub(1, Ordering::AcqRel);
        assert!(pending > 0, "more snapshots ended than were announced");
    }
}
