//! Shares a device fairly among the volumes that use it: a greedy one must not make the requests of
//! a modest one wait behind all of its own.
//!
//! A volume is modest if it has few requests at a time, or a fraction of what the greediest has.
//! While there are both, each greedy one may have only so much under way (`beside`), but never less
//! than the modest ones have; what else it asks for waits here, in order, but not for long. Volumes
//! that are equally greedy are not held back: each gets what the others get, and depth is what makes
//! commits cheap. Less than one request at a time is one with a rest after it.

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

/// What a request costs besides its bytes: one of 4 KiB takes about as long as a quarter of one of
/// 64 KiB.
const REQUEST_COST: u64 = 16 << 10;
/// That of a request of 4 KiB.
const SMALL_COST: u64 = REQUEST_COST + (4 << 10);
/// Whoever has no more than this under way and waiting is modest.
const LIGHT_COST_MAX: u64 = 8 * SMALL_COST;
/// And whoever has no more than this part of what the greediest has.
const LIGHT_DIVISOR: u64 = 4;
/// How often it is looked who is modest. Long enough to see a few requests of each.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// A volume that asked for nothing for so long does not count any more: one that commits five times
/// in a second does in between.
const ACTIVE_FOR: Duration = Duration::from_millis(200);
/// The same of a greedy one: what it writes in sequence comes back to this device after some chunks.
const HEAVY_FOR: Duration = Duration::from_secs(2);
/// A request that has waited for so long begins, whatever is under way: clients give up after
/// seconds and ask again, which only makes more of it.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A request under way for so long counts no more: it may be stuck in a copyset without a quorum,
/// which is no reason to hold back those to others.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// A longer rest would be for a stall, not for what a request has cost. The eight pieces of a long write
/// rest for less than `COUNT_MAX` together.
const IDLE_MAX: Duration = Duration::from_millis(40);
/// By so much a timer is late at most, which is made up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// Of `State::modest_requests`, some twenty a second: for fewer nobody rests.
const IDLE_MIN_REQUESTS: u64 = 4;

#[derive(Clone)]
pub(crate) struct Fairness {
    state: Arc<Mutex<State>>,
    held_back: Counter,
}

struct State {
    volumes: HashMap<VolumeId, Volume>,
    adaptive_limit: AdaptiveLimit,
    /// What a greedy volume may have under way; `u64::MAX` if nobody needs that.
    limit: u64,
    /// Of all modest volumes lately: each look forgets a quarter.
    light_requests: u64,
    /// How many requests the busiest of them had under way on average, between the last two looks.
    light_depth: f64,
    updated: Instant,
    /// Of the next request that begins.
    number: u64,
}

#[derive(Default)]
struct Volume {
    heavy: bool,
    /// When they began and what they cost, by number.
    in_flight: BTreeMap<u64, (Instant, u64)>,
    /// The cost of all of those, and of those that wait.
    in_flight_cost: u64,
    queued_cost: u64,
    /// The most that both were together since the last look, and between the two before.
    peak: u64,
    last_peak: u64,
    /// What its requests took together since the last look, while it is modest.
    busy: Duration,
    /// By then a greedy one has rested enough for all that it has done.
    idle_until: Option<Instant>,
    /// When it last asked for something.
    last_request: Option<Instant>,
    waiting: VecDeque<(Request, oneshot::Sender<Permit>)>,
}

#[derive(Clone, Copy)]
struct Request {
    volume: VolumeId,
    kind: Kind,
    cost: u64,
}

/// A request under way, until dropped.
#[must_use]
pub(crate) struct Permit {
    fairness: Fairness,
    request: Request,
    number: u64,
    began: Instant,
}

impl Permit {
    /// The request, or a piece of it, is done: a greedy volume may have to rest now. What it took is
    /// what such a request takes; refusals are faster.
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
            // Whoever stopped waiting just now gives it back.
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

    /// Whether the volume is greedy beside a modest one.
    pub fn is_throttled(&self, volume: VolumeId) -> bool {
        let state = self.state.lock();
        state.limit < u64::MAX && state.volumes.get(&volume).is_some_and(|volume| volume.heavy)
    }

    /// Waits until the volume may begin to read so many bytes.
    pub async fn read(&self, volume: VolumeId, bytes: u64) -> Permit {
        self.acquire(Request { volume, kind: Kind::Read, cost: bytes + REQUEST_COST }).await
    }

    /// The same for a write. One of zeroes or of a hole has no bytes.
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

    /// The number of the request if it begins now.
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
                // Whoever is greedy makes room for it at once.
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

    /// Until when the volume has to rest, if at all.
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

    /// Those of the volume that may begin now that a request has ended.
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

    /// Now and then, as it looks at every volume: who is greedy, and what those may have.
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
    fn note_peak(&mut self) {
        self.peak = self.peak.max(self.in_flight_cost + self.queued_cost);
    }

    fn begin(&mut self, number: u64, cost: u64, now: Instant) {
        self.in_flight.insert(number, (now, cost));
        self.in_flight_cost += cost;
        self.note_peak();
    }

    fn forget(&mut self, number: u64) {
        if let Some((_, cost)) = self.in_flight.remove(&number) {
            self.in_flight_cost -= cost;
        }
    }

    fn take_waiting(&mut self) -> Option<oneshot::Sender<Permit>> {
        let (request, permit) = self.waiting.pop_front()?;
        self.queued_cost -= request.cost;
        Some(permit)
    }

    /// Without those that wait no more.
    fn first_waiting(&mut self) -> Option<Request> {
        while let Some((request, permit)) = self.waiting.front() {
            if !permit.is_closed() {
                return Some(*request);
            }
            drop(self.take_waiting());
        }
        None
    }

    /// One request may always be under way, however large.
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
