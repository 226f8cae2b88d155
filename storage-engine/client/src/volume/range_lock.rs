//! Serializes overlapping writes in FIFO order. A waiting range also blocks later ranges that
//! overlap it, so none starves and writes take effect in call order.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Locks over byte ranges.
#[derive(Debug, Default)]
pub(super) struct RangeLock(Arc<Mutex<State>>);

/// Entries are in order of arrival. The volume bounds in-flight bytes and few ranges stay locked
/// longer (see `sequence`), so the list is short and a linear scan is cheapest.
#[derive(Debug, Default)]
struct State {
    next_id: u64,
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    range: Range<u64>,
    /// Present while the range waits.
    waiter: Option<oneshot::Sender<()>>,
}

/// A locked range, released on drop.
#[derive(Debug)]
pub(super) struct RangeGuard {
    state: Arc<Mutex<State>>,
    id: u64,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl RangeLock {
    /// Waits until no earlier range overlaps this one. The range is queued at the call, not at the
    /// first poll.
    pub fn lock(&self, range: Range<u64>) -> impl Future<Output = RangeGuard> + use<> {
        let (guard, granted) = self.enqueue(range);
        async move {
            if let Some(granted) = granted {
                // The sender is only dropped with its entry, which the guard keeps alive.
                let _ = granted.await;
            }
            guard
        }
    }

    fn enqueue(&self, range: Range<u64>) -> (RangeGuard, Option<oneshot::Receiver<()>>) {
        let mut state = self.0.lock();
        let id = state.next_id;
        state.next_id += 1;
        let blocked = state.entries.iter().any(|entry| overlap(&entry.range, &range));
        let (waiter, granted) = match blocked {
            true => {
                let (sender, receiver) = oneshot::channel();
                (Some(sender), Some(receiver))
            }
            false => (None, None),
        };
        state.entries.push(Entry { id, range, waiter });
        (RangeGuard { state: self.0.clone(), id }, granted)
    }
}

impl Drop for RangeGuard {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let Some(at) = state.entries.iter().position(|entry| entry.id == self.id) else { return };
        state.entries.remove(at);
        for at in at..state.entries.len() {
            let (earlier, rest) = state.entries.split_at_mut(at);
            let entry = &mut rest[0];
            if entry.waiter.is_some() && !earlier.iter().any(|e| overlap(&e.range, &entry.range)) {
                let waiter = entry.waiter.take().expect("checked above");
                // A cancelled waiter drops its guard, which releases the range again.
                let _ = waiter.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn overlapping_ranges_are_held_one_after_the_other_in_order() {
        let lock = RangeLock::default();
        let first = lock.lock(0..10).await;
        let mut second = Box::pin(lock.lock(5..15));
        assert!(second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(lock.lock(12..20));
        assert!(third.as_mut().now_or_never().is_none(), "waits behind the second");
        let apart = lock.lock(20..30).now_or_never().expect("overlaps nothing");
        drop(first);
        let second = second.await;
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        drop((third.await, apart));
        assert!(lock.0.lock().entries.is_empty());
    }

    #[tokio::test]
    async fn a_range_is_queued_at_the_call_not_at_the_first_poll() {
        let lock = RangeLock::default();
        let first = lock.lock(0..10);
        let mut second = Box::pin(lock.lock(5..15));
        assert!(second.as_mut().now_or_never().is_none(), "the first was called earlier");
        drop(first);
        drop(second.now_or_never().expect("nothing overlaps any more"));
        assert!(lock.0.lock().entries.is_empty());
    }

    #[tokio::test]
    async fn a_waiter_that_gives_up_lets_the_next_through() {
        let lock = RangeLock::default();
        let first = lock.lock(0..10).await;
        let mut second = Box::pin(lock.lock(0..20));
        assert!(second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(lock.lock(15..20));
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        let third = third.now_or_never().expect("nothing overlaps any more");
        drop((first, third));
        assert!(lock.0.lock().entries.is_empty());
    }
}
