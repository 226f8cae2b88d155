//! Sends a request to the leader of its copyset, with retries.
//!
//! A request is retried unchanged, with the same sequence number, until it gets a final reply, the
//! volume ends, or its deadline passes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{Backoff, ChunkKey, CopysetId, DeviceId, PoolId, ShardRange, chunk_shard};
use curve_wire::auth::Credentials;
use curve_wire::chunk::{ChunkError, decode_reply};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::connections::Connections;
use super::leader_cache::LeaderCache;
use super::stalls::{STALL_AFTER, Waiters};
use super::termination::Termination;
use crate::BlockError;
use crate::mds::{Route, TopologyWatch};

/// Timeout of one attempt before another voter is tried. Longer than a slow disk's sync and about
/// as long as an election, so a leader that died silently has a successor by then.
const ATTEMPT_MAX: Duration = Duration::from_secs(4);
/// Backoff bounds. After a lost connection or a leader change another voter is tried almost at
/// once. An election takes about a second, and requests should resume soon after it. Each attempt
/// resends the payload.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Redirects followed without backoff. Two replicas that name each other must not cause a busy
/// loop.
const HOPS_MAX: u32 = 3;
/// A request that has been retried for this long is logged, at most once per volume in this time.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// One request as it goes on the wire.
#[derive(Clone)]
pub(super) struct Outgoing {
    pub kind: u16,
    pub key: ChunkKey,
    pub head: Bytes,
    pub payload: Bytes,
}

pub(super) struct Submitter {
    pool: PoolId,
    topology: Arc<TopologyWatch>,
    connections: Connections,
    leaders: Mutex<LeaderCache>,
    retries: Counter,
    /// The requests between their first failed attempt and their end.
    failing: Waiters,
    /// Those of them that have been failing for `STALL_AFTER`.
    stalled: Waiters,
    warned_at: Mutex<Instant>,
    /// Asks the MDS whether the volume has moved to another pool.
    renew_now: Arc<Notify>,
    /// Set once it has.
    is_abandoned: watch::Sender<bool>,
}

/// How a request ended.
pub(super) struct Outcome {
    pub answer: Result<Bytes, BlockError>,
    /// Every attempt that was sent has been answered. An unanswered one may still take effect.
    pub is_settled: bool,
}

/// What to do after an attempt.
pub(super) enum Verdict {
    Settled(Result<Bytes, BlockError>),
    /// Another device leads: retry there immediately.
    Redirect(DeviceId),
    /// Not sent, or rejected with a transient error: retry after a backoff.
    Retry(String),
    /// As `Retry`, but the request got no reply and may still take effect.
    Lost(String),
}

impl Submitter {
    pub fn new(
        pool: PoolId,
        topology: Arc<TopologyWatch>,
        credentials: Credentials,
        retries: Counter,
        renew_now: Arc<Notify>,
    ) -> Self {
        let connections = Connections::new(credentials.with(topology.encryption.clone()));
        Self {
            pool,
            topology,
            connections,
            leaders: Mutex::default(),
            retries,
            failing: Waiters::default(),
            stalled: Waiters::default(),
            warned_at: Mutex::new(Instant::now()),
            renew_now,
            is_abandoned: watch::Sender::new(false),
        }
    }

    /// Fails all requests instead of retrying them.
    pub fn abandon(&self) {
        self.is_abandoned.send_replace(true);
    }

    async fn abandoned(&self) {
        // It cannot fail, because `self` has the sender.
        let _ = self.is_abandoned.subscribe().wait_for(|is_abandoned| *is_abandoned).await;
    }

    /// Whether any request is being retried.
    pub fn is_retrying(&self) -> bool {
        self.failing.any()
    }

    /// Whether any request has been retried for `STALL_AFTER`.
    pub fn is_stalled(&self) -> bool {
        self.stalled.any()
    }

    /// Waits until every shard of the pool has an owner.
    pub async fn ready(&self, deadline: Instant) -> Result<(), BlockError> {
        let mut maps = self.topology.subscribe();
        tokio::select! {
            biased;
            true = async { maps.wait_for(|map| map.covers(self.pool)).await.is_ok() } => return Ok(()),
            () = self.abandoned() => {}
            () = tokio::time::sleep_until(deadline) => {}
        }
        let last = format!("no complete topology received from the MDS for pool {}", self.pool);
        Err(BlockError::Unavailable { last })
    }

    /// The shards of the chunk's copyset according to the current map; all shards if unknown.
    pub fn copyset_shards(&self, key: ChunkKey) -> ShardRange {
        let map = self.topology.current();
        map.route(self.pool, chunk_shard(key)).map_or(ShardRange::ALL, |route| route.shards)
    }

    /// For each copyset that `keys` touch, the chunk in the highest shard. A split moves the
    /// highest shards, so a copyset that still owns this chunk also owns all the others.
    pub fn one_per_copyset(
        &self,
        keys: impl Iterator<Item = ChunkKey>,
    ) -> BTreeMap<CopysetId, ChunkKey> {
        let map = self.topology.current();
        let mut found = BTreeMap::new();
        for key in keys {
            if let Some(route) = map.route(self.pool, chunk_shard(key)) {
                let last = found.entry(route.copyset).or_insert(key);
                if chunk_shard(key) > chunk_shard(*last) {
                    *last = key;
                }
            }
        }
        found
    }

    /// Retries `request` until it has a final reply, the deadline passes or the volume ends.
    pub async fn submit(
        &self,
        request: &Outgoing,
        deadline: Instant,
        termination: &Termination,
    ) -> Outcome {
        tokio::select! {
            biased;
            ended = termination.ended() => Outcome { answer: Err(ended), is_settled: false },
            outcome = self.attempts(request, deadline) => outcome,
        }
    }

    async fn attempts(&self, request: &Outgoing, deadline: Instant) -> Outcome {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let (mut hops, mut is_settled, mut failing, mut stalled) = (0, true, None, None);
        loop {
            let verdict = match self.target(request.key) {
                Some((route, device)) => self.attempt(request, &route, device, deadline).await,
                None => {
                    self.renew_now.notify_one();
                    Verdict::Retry("no route to the copyset".into())
                }
            };
            let why = match verdict {
                Verdict::Settled(answer) => return Outcome { answer, is_settled },
                Verdict::Redirect(_) if hops < HOPS_MAX => {
                    hops += 1;
                    self.retries.inc();
                    continue;
                }
                Verdict::Redirect(device) => {
                    format!("too many leader redirects, last to device {device}")
                }
                Verdict::Retry(why) => why,
                Verdict::Lost(why) => {
                    is_settled = false;
                    why
                }
            };
            hops = 0;
            self.retries.inc();
            let pause = backoff.next_jittered();
            if Instant::now() + pause >= deadline || *self.is_abandoned.borrow() {
                return Outcome { answer: Err(BlockError::Unavailable { last: why }), is_settled };
            }
            tracing::debug!(chunk = %request.key, error = why, "request failed; retrying");
            let (since, _) = failing.get_or_insert_with(|| (Instant::now(), self.failing.enter()));
            if since.elapsed() >= STALL_AFTER {
                stalled.get_or_insert_with(|| self.stalled.enter());
            }
            self.warn_if_stalled(request.key, *since, &why);
            // Boxed, because it would enlarge the future of every request.
            let _ = Box::pin(tokio::time::timeout(pause, self.abandoned())).await;
        }
    }

    fn warn_if_stalled(&self, chunk: ChunkKey, since: Instant, error: &str) {
        let (waited, mut warned_at) = (since.elapsed(), self.warned_at.lock());
        if waited >= WARN_AFTER && warned_at.elapsed() >= WARN_AFTER {
            *warned_at = Instant::now();
            tracing::warn!(%chunk, ?waited, error, "IO waits for an unavailable copyset");
        }
    }

    /// The chunk's route and the device to try next.
    pub fn target(&self, key: ChunkKey) -> Option<(Arc<Route>, DeviceId)> {
        let map = self.topology.current();
        let route = map.route(self.pool, chunk_shard(key))?;
        let device = self.leaders.lock().target(route)?;
        Some((route.clone(), device))
    }

    async fn attempt(
        &self,
        request: &Outgoing,
        route: &Route,
        device: DeviceId,
        deadline: Instant,
    ) -> Verdict {
        let limit = deadline.min(Instant::now() + ATTEMPT_MAX);
        let asked = tokio::time::timeout_at(limit, self.ask(request, route, device)).await;
        let Ok(asked) = asked else {
            let map = self.topology.current();
            self.leaders.lock().invalidate_all(map.routes(self.pool), device);
            return Verdict::Lost(format!("device {device}: no answer"));
        };
        let reply = match asked {
            Ok(reply) => reply,
            Err(verdict) => {
                self.leaders.lock().invalidate(route.copyset, &route.voters, device);
                return verdict;
            }
        };
        match reply {
            Ok(data) => {
                self.leaders.lock().set(route.copyset, device);
                Verdict::Settled(Ok(data))
            }
            Err(ChunkError::NotLeader { leader: Some(leader) }) if leader != device => {
                self.leaders.lock().set(route.copyset, leader);
                Verdict::Redirect(leader)
            }
            Err(
                error @ (ChunkError::NotLeader { .. }
                | ChunkError::NoSuchCopyset
                | ChunkError::Unavailable),
            ) => {
                self.leaders.lock().invalidate(route.copyset, &route.voters, device);
                Verdict::Retry(format!("device {device}: {error}"))
            }
            // Keep the cached leader: `Frozen` lasts only while a snapshot is taken, and after
            // `Moved` it still leads the remaining shards. A topology update brings the new route.
            Err(error @ (ChunkError::Frozen | ChunkError::Moved)) => {
                Verdict::Retry(format!("device {device}: {error}"))
            }
            // A deposed leader may have missed the end of the seal.
            Err(error @ ChunkError::Sealed) => {
                self.renew_now.notify_one();
                self.leaders.lock().invalidate(route.copyset, &route.voters, device);
                Verdict::Retry(format!("device {device}: {error}"))
            }
            Err(ChunkError::Fenced { .. }) => Verdict::Settled(Err(BlockError::Fenced)),
            Err(ChunkError::Deleted) => Verdict::Settled(Err(BlockError::Deleted)),
            Err(ChunkError::NoSpace) => Verdict::Settled(Err(BlockError::NoSpace)),
            Err(ChunkError::Damaged) => Verdict::Settled(Err(BlockError::Damaged)),
            Err(
                error @ (ChunkError::Stale
                | ChunkError::BadRequest
                | ChunkError::Forbidden
                | ChunkError::Thawed),
            ) => Verdict::Settled(Err(BlockError::Refused { why: error.to_string() })),
        }
    }

    /// One attempt at this device.
    pub async fn ask(
        &self,
        request: &Outgoing,
        route: &Route,
        device: DeviceId,
    ) -> Result<Result<Bytes, ChunkError>, Verdict> {
        let unsent = |why: String| Verdict::Retry(format!("device {device}: {why}"));
        let lost =
            |error: &dyn std::fmt::Display| Verdict::Lost(format!("device {device}: {error}"));
        let map = self.topology.current();
        let address = map.address(device).ok_or_else(|| unsent("address unknown".into()))?;
        let connection = match self.connections.get(device, address).await {
            Ok(connection) => connection,
            Err(why) => {
                self.connections.retain(|device| map.address(device).is_some());
                return Err(unsent(why));
            }
        };
        let (head, payload) = (request.head.clone(), request.payload.clone());
        let frame = connection
            .call(request.kind, route.copyset.0, head, payload)
            .await
            .map_err(|error| lost(&error))?;
        decode_reply(&frame.body).map_err(|error| lost(&error))
    }
}
