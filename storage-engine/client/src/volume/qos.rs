//! Keeps a volume's requests to its limits: they wait here, in the order in which they came, before
//! they take memory, a range or a number that others wait for.
//!
//! Not `governor`, which refuses what costs more than a bucket holds and keeps no order, nor
//! `leaky-bucket`, whose rate is fixed; neither takes from several buckets at once.

mod buckets;

pub(super) use buckets::Direction;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use curve_types::VolumeLimits;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::buckets::{Buckets, Verdict};

/// How often requests had to wait for limits, and how long in all.
#[derive(Clone, Default)]
pub(super) struct ThrottleMetrics {
    pub operations: Counter,
    pub seconds: Counter<f64, AtomicU64>,
}

/// Who waits is bounded by what front ends accept: nothing is stored here but their places.
pub(super) struct Throttle {
    /// False while there are no limits and nobody is inside: then a request costs one load.
    engaged: AtomicBool,
    began: Instant,
    state: Mutex<State>,
    /// By direction.
    queues: [Queue; 2],
    metrics: ThrottleMetrics,
}

#[derive(Default)]
struct State {
    buckets: Buckets,
    /// Requests that have come and not yet gone on.
    waiters: usize,
}

#[derive(Default)]
struct Queue {
    /// First come, first served; held by the request at the head.
    head: tokio::sync::Mutex<()>,
    /// Something changed that the head may wait for.
    changed: Notify,
}

/// A request that may go on. While it is held no later one of its direction passes, so that who
/// holds it can keep the order.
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

    /// Takes effect at once, for those who wait too.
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

    /// Waits until a request that transfers `bytes` may go on. Its place is taken at the first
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

    /// Not while someone waits: a later request must not pass by.
    fn disengage_if_empty(&self, state: &State) {
        if state.waiters == 0 && state.buckets.is_unlimited() {
            self.engaged.store(false, Ordering::Release);
        }
    }
}

/// Counts a request, from when it comes until it goes on or is given up.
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

/// The head of a line, until it has passed or is given up.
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
