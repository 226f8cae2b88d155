//! Fair sharing of a device between volumes: the requests of a lightly loaded volume must not queue
//! behind those of a heavily loaded one.
//!
//! A volume is *light* if it has few outstanding requests, or a fraction of the busiest volume's;
//! otherwise it is *heavy*. While both kinds are active, each heavy volume has an in-flight limit
//! (`adaptive_limit`), never lower than the load of the light ones. Its excess requests wait in
//! FIFO order for a bounded time. A limit below one request is enforced by idling after each
//! request. Equally heavy volumes are not throttled: they get equal shares anyway, and queue depth
//! is what makes commits cheap.

mod adaptive_limit;

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use curve_types::VolumeId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use self::adaptive_limit::{AdaptiveLimit, Kind};

/// Fixed cost of a request, in bytes, added to its length. A 4 KiB request takes about a quarter of
/// the time of a 64 KiB one.
const REQUEST_COST: u64 = 16 << 10;
/// Cost of a 4 KiB request.
const SMALL_COST: u64 = REQUEST_COST + (4 << 10);
/// A volume is light if its in-flight and queued cost is at most this.
const LIGHT_COST_MAX: u64 = 8 * SMALL_COST;
/// A volume is also light if its cost is at most the heaviest volume's divided by this.
const LIGHT_DIVISOR: u64 = 4;
/// How often volumes are reclassified. Long enough to see a few requests of each.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// A light volume is forgotten after this long without a request. One that commits five times per
/// second stays active.
const ACTIVE_FOR: Duration = Duration::from_millis(200);
/// The same for a heavy volume, whose sequential writes return to this device after a few chunks.
const HEAVY_FOR: Duration = Duration::from_secs(2);
/// Maximum queueing time, after which a request starts regardless of the limit. Clients time out
/// after a few seconds and retry, which would only add load.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A request in flight for this long stops counting towards the limit. It may be stuck in a copyset
/// without a quorum, which must not delay requests to other copysets.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// Maximum idle time after a request. A longer one would reflect a stall, not the request's cost.
/// The eight pieces of a large write together idle for less than `STUCK_AFTER`.
const IDLE_MAX: Duration = Duration::from_millis(40);
/// Timer lateness up to this much is compensated for.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// Heavy volumes idle only if `State::light_requests` is at least this: about 20 requests per
/// second.
const IDLE_MIN_REQUESTS: u64 = 4;

#[derive(Clone)]
pub(crate) struct Fairness {
    state: Arc<Mutex<State>>,
    held_back: Counter,
}

struct State {
    volumes: HashMap<VolumeId, Volume>,
    adaptive_limit: AdaptiveLimit,
    /// In-flight cost limit of each heavy volume; `u64::MAX` when no throttling is needed.
    limit: u64,
    /// Decaying count of the requests of all light volumes; each update drops a quarter.
    light_requests: u64,
    /// Average queue depth of the busiest light volume over the last update interval.
    light_depth: f64,
    updated: Instant,
    /// Number of the next request to start.
    number: u64,
}

#[derive(Default)]
struct Volume {
    heavy: bool,
    /// Start time and cost, by request number.
    in_flight: BTreeMap<u64, (Instant, u64)>,
    in_flight_cost: u64,
    queued_cost: u64,
    /// Peak of in-flight plus queued cost in the current update interval, and in the previous one.
    peak: u64,
    last_peak: u64,
    /// Sum of request latencies since the last update. Only tracked while the volume is light.
    busy: Duration,
    /// End of the idle time that a heavy volume owes for its completed requests.
    idle_until: Option<Instant>,
    last_request: Option<Instant>,
    waiting: VecDeque<(Request, oneshot::Sender<Permit>)>,
}

#[derive(Clone, Copy)]
struct Request {
    volume: VolumeId,
    kind: Kind,
    cost: u64,
}

/// Counts a request as in flight until dropped.
#[must_use]
pub(crate) struct Permit {
    fairness: Fairness,
    request: Request,
    number: u64,
    began: Instant,
}

impl Permit {
    /// Records the latency of a successful request, or of one piece of it, and idles if the volume
    /// is throttled. Rejected requests are not recorded: they are faster and would skew the
    /// samples.
    pub async fn complete(&mut self) {
        let until = self.fairness.state.lock().on_success(self.request, self.began, Instant::now());
        if let Some(until) = until {
            sleep_until(until).await;
        }
        self.began = Instant::now();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let now = Instant::now();
        let next = self.fairness.state.lock().end(self.request, self.number, now);
        for (request, number, waiting) in next {
            // If the waiter was just cancelled, dropping the permit releases it.
            drop(waiting.send(self.fairness.permit(request, number, now)));
        }
    }
}

impl Fairness {
    /// `held_back` counts the requests that had to wait.
    pub fn new(held_back: Counter) -> Self {
        Self { state: Arc::new(Mutex::new(State::new(Instant::now()))), held_back }
    }

    fn permit(&self, request: Request, number: u64, began: Instant) -> Permit {
        Permit { fairness: self.clone(), request, number, began }
    }

    /// Whether the volume is heavy while a light one is active.
    pub fn is_throttled(&self, volume: VolumeId) -> bool {
        let state = self.state.lock();
        state.limit < u64::MAX && state.volumes.get(&volume).is_some_and(|volume| volume.heavy)
    }

    /// Waits until the volume may start a read of `bytes`.
    pub async fn read(&self, volume: VolumeId, bytes: u64) -> Permit {
        self.acquire(Request { volume, kind: Kind::Read, cost: bytes + REQUEST_COST }).await
    }

    /// Waits until the volume may start a write. `bytes` is 0 for write-zeroes and discard.
    pub async fn write(&self, volume: VolumeId, bytes: u64) -> Permit {
        self.acquire(Request { volume, kind: Kind::Write, cost: bytes + REQUEST_COST }).await
    }

    async fn acquire(&self, request: Request) -> Permit {
        let now = Instant::now();
        let begun = self.state.lock().try_begin(request, now);
        let waiting = match begun {
            Ok(number) => return self.permit(request, number, now),
            Err(waiting) => waiting,
        };
        self.held_back.inc();
        match timeout(WAIT_MAX, waiting).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_)) | Err(_) => {
                let now = Instant::now();
                let number = self.state.lock().begin(request, now);
                self.permit(request, number, now)
            }
        }
    }
}

impl State {
    fn new(now: Instant) -> Self {
        let (volumes, adaptive_limit) = (HashMap::new(), AdaptiveLimit::new(now));
        Self {
            volumes,
            adaptive_limit,
            limit: u64::MAX,
            light_requests: 0,
            light_depth: 0.0,
            updated: now,
            number: 0,
        }
    }

    /// Starts the request and returns its number, or queues it.
    fn try_begin(
        &mut self,
        request: Request,
        now: Instant,
    ) -> Result<u64, oneshot::Receiver<Permit>> {
        self.update(now);
        let limit = self.limit;
        let volume = match self.volumes.entry(request.volume) {
            Entry::Occupied(volume) => volume.into_mut(),
            Entry::Vacant(place) => {
                let volume = place.insert(Volume::default());
                // Throttle heavy volumes for a new volume now, not at the next update.
                self.limit = self.limit.min(self.adaptive_limit.limit().max(request.cost));
                volume
            }
        };
        volume.last_request = Some(now);
        if volume.first_waiting().is_none() && volume.has_room(request.cost, limit, now) {
            return Ok(self.begin(request, now));
        }
        let (permit, waiting) = oneshot::channel();
        volume.waiting.push_back((request, permit));
        volume.queued_cost += request.cost;
        volume.note_peak();
        Err(waiting)
    }

    fn begin(&mut self, request: Request, now: Instant) -> u64 {
        let number = self.number;
        self.number += 1;
        self.volumes.entry(request.volume).or_default().begin(number, request.cost, now);
        number
    }

    /// Returns the time until which the volume must idle, if any.
    fn on_success(&mut self, request: Request, began: Instant, now: Instant) -> Option<Instant> {
        let volume = self.volumes.get_mut(&request.volume)?;
        let took = now.saturating_duration_since(began);
        if !volume.heavy {
            volume.busy += took;
            self.light_requests += 1;
            self.adaptive_limit.record(request.kind, took);
            return None;
        }
        let depth = self.light_depth.max(self.adaptive_limit.limit() as f64 / SMALL_COST as f64);
        if self.limit == u64::MAX || self.light_requests < IDLE_MIN_REQUESTS || depth >= 1.0 {
            return None;
        }
        let from = volume
            .idle_until
            .filter(|idle_until| *idle_until + TIMER_SLACK >= began)
            .unwrap_or(began);
        volume.idle_until = Some((from + took.div_f64(depth)).min(now + IDLE_MAX));
        volume.idle_until.filter(|idle_until| *idle_until > now)
    }

    /// Ends a request, and starts and returns the volume's queued requests that now fit.
    fn end(
        &mut self,
        request: Request,
        number: u64,
        now: Instant,
    ) -> Vec<(Request, u64, oneshot::Sender<Permit>)> {
        self.update(now);
        let Some(volume) = self.volumes.get_mut(&request.volume) else { return Vec::new() };
        volume.forget(number);
        let mut next = Vec::new();
        while let Some(request) = volume.first_waiting()
            && volume.has_room(request.cost, self.limit, now)
        {
            let permit = volume.take_waiting();
            volume.begin(self.number, request.cost, now);
            next.extend(permit.map(|permit| (request, self.number, permit)));
            self.number += 1;
        }
        next
    }

    /// Reclassifies volumes and recomputes the limit. Scans all volumes, so it runs at most once
    /// per `UPDATE_INTERVAL`.
    fn update(&mut self, now: Instant) {
        let ago = |then: Instant| now.saturating_duration_since(then);
        let interval = ago(self.updated);
        if interval < UPDATE_INTERVAL {
            return;
        }
        self.updated = now;
        (self.light_requests, self.light_depth) = (self.light_requests * 3 / 4, 0.0);
        let is_active = |volume: &Volume| {
            let active_for = if volume.heavy { HEAVY_FOR } else { ACTIVE_FOR };
            !volume.in_flight.is_empty()
                || !volume.waiting.is_empty()
                || volume.last_request.is_some_and(|at| ago(at) < active_for)
        };
        self.volumes.retain(|_, volume| is_active(volume));
        let heaviest = self.volumes.values().map(|volume| volume.peak).max().unwrap_or(0);
        let (mut light, mut has_heavy_load) = (None, false);
        for volume in self.volumes.values_mut() {
            debug_assert!(volume.costs_add_up(), "a volume's costs differ from its requests'");
            if volume.peak > 0 {
                volume.heavy = volume.peak > LIGHT_COST_MAX.max(heaviest / LIGHT_DIVISOR);
                has_heavy_load |= volume.heavy;
            }
            let depth = std::mem::take(&mut volume.busy).div_duration_f64(interval);
            if !volume.heavy {
                self.light_depth = self.light_depth.max(depth);
                light = light.max(Some(volume.peak.max(volume.last_peak)));
            }
            volume.last_peak = std::mem::take(&mut volume.peak);
            volume.note_peak();
        }
        self.limit = match light {
            Some(light) if self.volumes.values().any(|volume| volume.heavy) => {
                if has_heavy_load {
                    self.adaptive_limit.update(now)
                } else {
                    self.adaptive_limit.skip(interval)
                }
                self.adaptive_limit.limit().max(light)
            }
            _ => {
                self.adaptive_limit.pause(now);
                u64::MAX
            }
        };
    }
}

impl Volume {
    fn costs_add_up(&self) -> bool {
        let in_flight: u64 = self.in_flight.values().map(|(_, cost)| cost).sum();
        let queued: u64 = self.waiting.iter().map(|(request, _)| request.cost).sum();
        in_flight == self.in_flight_cost && queued == self.queued_cost
    }

    fn note_peak(&mut self) {
        self.peak = self.peak.max(self.in_flight_cost + self.queued_cost);
    }

    fn begin(&mut self, number: u64, cost: u64, now: Instant) {
        let replaced = self.in_flight.insert(number, (now, cost));
        assert!(replaced.is_none(), "request {number} was started twice");
        self.in_flight_cost += cost;
        self.note_peak();
    }

    fn forget(&mut self, number: u64) {
        if let Some((_, cost)) = self.in_flight.remove(&number) {
            assert!(self.in_flight_cost >= cost, "the cost of request {number} was not counted");
            self.in_flight_cost -= cost;
        }
    }

    fn take_waiting(&mut self) -> Option<oneshot::Sender<Permit>> {
        let (request, permit) = self.waiting.pop_front()?;
        assert!(self.queued_cost >= request.cost, "the cost of a queued request was not counted");
        self.queued_cost -= request.cost;
        Some(permit)
    }

    /// The head of the queue, after removing cancelled requests.
    fn first_waiting(&mut self) -> Option<Request> {
        while let Some((request, permit)) = self.waiting.front() {
            if !permit.is_closed() {
                return Some(*request);
            }
            drop(self.take_waiting());
        }
        None
    }

    /// One request is always allowed in flight, however large.
    fn has_room(&mut self, cost: u64, limit: u64, now: Instant) -> bool {
        while let Some((number, (began, _))) = self.in_flight.first_key_value()
            && now.saturating_duration_since(*began) >= STUCK_AFTER
        {
            let number = *number;
            self.forget(number);
        }
        !self.heavy || self.in_flight.is_empty() || self.in_flight_cost + cost <= limit
    }
}

#[cfg(test)]
mod tests;
