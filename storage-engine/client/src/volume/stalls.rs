//! Counts the requests of a volume that hang. Renewals report the cause to the MDS, and the operator
//! shows it on the pods.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A request hangs once it has waited this long. Elections and snapshots delay it for much less.
pub(super) const STALL_AFTER: Duration = Duration::from_secs(20);

/// The number of requests that wait for one cause.
#[derive(Default)]
pub(super) struct Waiters(AtomicU64);

impl Waiters {
    /// Counts a request until the result is dropped.
    pub fn enter(&self) -> Waiter<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Waiter(self)
    }

    pub fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

pub(super) struct Waiter<'a>(&'a Waiters);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
