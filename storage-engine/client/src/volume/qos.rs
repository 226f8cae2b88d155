//! Enforces a volume's rate limits. Requests wait here in FIFO order, before they take memory, a
//! range lock or a sequence number.

mod buckets;

pub(super) use buckets::Direction;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use curve_types::VolumeLimits;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::buckets::{Buckets, Verdict};

/// Number of throttled requests and their total wait time.
#[derive(Clone, Default)]
pub(super) struct ThrottleMetrics {
    pub operations: Counter,
    pub seconds: Counter<f64, AtomicU64>,
}

/// Stores only queue positions. The front ends bound the number of waiters.
pub(super) struct Throttle {
    /// False while there are no limits and no waiters; a request then costs one atomic load.
    engaged: AtomicBool,
    began: Instant,
    state: Mutex<State>,
    /// Indexed by `Direction`.
    queues: [Queue; 2],
    metrics: ThrottleMetrics,
}

#[derive(Default)]
struct State {
    buckets: Buckets,
    /// Requests that are queued or still hold their `Admission`.
    waiters: usize,
}

#[derive(Default)]
struct Queue {
    /// A FIFO lock, held by the request at the head of the queue.
    head: tokio::sync::Mutex<()>,
    /// Wakes the head when the limits change or the other direction's head leaves.
    changed: Notify,
}

/// Permission for a request to proceed. Later requests of the same direction wait until it is
/// dropped, so that the caller can preserve their order.
pub(super) struct Admission<'a> {
    _held: Option<(tokio::sync::MutexGuard<'a, ()>, Waiter<'a>)>,
}

impl Throttle {
    pub fn new(limits: VolumeLimits, metrics: ThrottleMetrics) -> Self {
        let throttle = Self {
            engaged: AtomicBool::new(false),
            began: Instant::now(),
            state: Mutex::default(),
            queues: Default::default(),
            metrics,
        };
        throttle.set(limits);
        throttle
    }

    /// Takes effect immediately, also for queued requests.
    pub fn set(&self, limits: VolumeLimits) {
        let mut state = self.state.lock();
        if !state.buckets.set(limits, self.began.elapsed()) {
            return;
        }
        match state.buckets.is_unlimited() {
            true => self.disengage_if_empty(&state),
            false => self.engaged.store(true, Ordering::Release),
        }
        self.queues.iter().for_each(|queue| queue.changed.notify_one());
    }

    /// Waits until a request that transfers `bytes` may proceed. It joins the queue at the first
    /// poll.
    pub async fn admit(&self, direction: Direction, bytes: u64) -> Admission<'_> {
        if !self.engaged.load(Ordering::Acquire) {
            return Admission { _held: None };
        }
        let waiter = Waiter::enter(self);
        let (queue, arrived) = (&self.queues[direction as usize], Instant::now());
        let mut waited = false;
        let head = match queue.head.try_lock() {
            Ok(head) => head,
            Err(_) => {
                waited = true;
                queue.head.lock().await
            }
        };
        let queue_head = QueueHead::enter(self, direction, bytes);
        loop {
            let verdict = self.state.lock().buckets.ask(direction, self.began.elapsed());
            waited |= verdict != Verdict::Passes;
            match verdict {
                Verdict::Passes => break,
                Verdict::Behind => queue.changed.notified().await,
                Verdict::Wait(time) => {
                    let _ = tokio::time::timeout(time, queue.changed.notified()).await;
                }
            }
        }
        drop(queue_head);
        if waited {
            self.metrics.operations.inc();
            self.metrics.seconds.inc_by(arrived.elapsed().as_secs_f64());
        }
        Admission { _held: Some((head, waiter)) }
    }

    /// Enables the fast path only when there are no waiters, which later requests would overtake.
    fn disengage_if_empty(&self, state: &State) {
        if state.waiters == 0 && state.buckets.is_unlimited() {
            self.engaged.store(false, Ordering::Release);
        }
    }
}

/// Counts a request from its arrival until it proceeds or is cancelled.
struct Waiter<'a>(&'a Throttle);

impl<'a> Waiter<'a> {
    fn enter(throttle: &'a Throttle) -> Self {
        throttle.state.lock().waiters += 1;
        Self(throttle)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.waiters -= 1;
        self.0.disengage_if_empty(&state);
    }
}

/// Registers a request as the head of its queue until it passes or is cancelled.
struct QueueHead<'a> {
    throttle: &'a Throttle,
    direction: Direction,
}

impl<'a> QueueHead<'a> {
    fn enter(throttle: &'a Throttle, direction: Direction, bytes: u64) -> Self {
        throttle.state.lock().buckets.set_head(direction, bytes);
        Self { throttle, direction }
    }
}

impl Drop for QueueHead<'_> {
    fn drop(&mut self) {
        let mut state = self.throttle.state.lock();
        state.buckets.clear_head(self.direction);
        let other = self.direction.other();
        if state.buckets.is_behind(other) {
            self.throttle.queues[other as usize].changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
