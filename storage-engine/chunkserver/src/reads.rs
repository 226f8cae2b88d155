//! Reaps completions of the store's asynchronous (io_uring) reads.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use curve_store::{AsyncReads, Store};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes reads as the disk finishes them. Dropping it waits for the reads in flight; later
/// reads use threads.
pub(crate) struct ReadReaper {
    reads: Arc<AsyncReads>,
    task: JoinHandle<()>,
}

impl ReadReaper {
    /// `None` if asynchronous reads are unavailable.
    pub fn start(store: &Store) -> Option<Self> {
        let reads = store.async_reads()?.clone();
        match poll(&reads) {
            Ok(event) => {
                // Weak, so that the device file closes with the store, not when this task exits.
                let task = tokio::spawn(reap(Arc::downgrade(&reads), event));
                Some(Self { reads, task })
            }
            Err(error) => {
                tracing::warn!(%error, "cannot poll io_uring; falling back to threaded reads");
                reads.close();
                None
            }
        }
    }
}

#[expect(unsafe_code, reason = "AsyncFd trusts its argument")]
fn poll(reads: &AsyncReads) -> io::Result<AsyncFd<OwnedFd>> {
    let event = reads.event().try_clone_to_owned()?;
    // SAFETY: an `OwnedFd` stays the same open descriptor until it is dropped.
    let registered = unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) };
    registered.map_err(io::Error::from)
}

async fn reap(reads: Weak<AsyncReads>, event: AsyncFd<OwnedFd>) {
    // The eventfd is never read: its counter keeps rising, and each completion is a new edge.
    loop {
        // Clear readiness before reaping, so that a completion during the reap wakes the task
        // again.
        let Ok(mut ready) = event.readable().await else { return };
        ready.clear_ready();
        let Some(reads) = reads.upgrade() else { return };
        reads.reap();
    }
}

impl Drop for ReadReaper {
    fn drop(&mut self) {
        self.task.abort();
        let (closing, closed) = mpsc::channel::<()>();
        let reads = self.reads.clone();
        let close = move || {
            reads.close();
            drop(closing);
        };
        if std::thread::Builder::new().name("curve-reads".into()).spawn(close).is_ok() {
            // A hung disk must not block process exit, which also ends the thread.
            let _ = closed.recv_timeout(CLOSE_TIMEOUT);
        }
    }
}
