//! Finds the MDS leader and retries a call until it gets a response or reaches its deadline.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::MDS_MEMBERS_HEADER;
use curve_types::Backoff;
use curve_wire::tls::{self, Certificates};
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::{MdsError, TopologyWatch};

/// Default deadline of a call, long enough for several elections. See `with_deadline`.
const DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of one attempt: a partitioned leader must not use up the whole deadline.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// A fencing call waits in the MDS for every copyset, elections included. The MDS gives up after 40
/// s; timing out earlier would only make it start over.
const FENCE_ATTEMPT_MAX: Duration = Duration::from_secs(45);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A dead peer is detected after the interval plus the timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The reply of a follower, in every release.
const NOT_THE_LEADER: &str = "not the leader";
/// Largest response: the topology or status of a cluster with thousands of copysets.
pub(super) const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Client of one cluster's MDS group. Cheap to clone; connections are made when first needed.
#[derive(Clone)]
pub struct MdsClient {
    inner: Arc<Inner>,
    deadline: Duration,
    /// See `with_consent`.
    pub(super) accept_data_loss: bool,
}

struct Inner {
    certificates: Certificates,
    /// Never empty, and only grows.
    members: Mutex<Vec<Member>>,
    /// Size of the group according to the last response; 0 before the first.
    advertised: AtomicUsize,
    /// Set when a call reaches its deadline; see `take_failure`.
    has_failed: AtomicBool,
    /// Set when the MDS refuses the certificate; see `take_refusal`.
    is_refused: AtomicBool,
    /// Index of the presumed leader in `members`.
    leader: AtomicUsize,
    /// One watch shared by all volumes of the process; dropped with its last user.
    topology: Mutex<Weak<TopologyWatch>>,
}

#[derive(Clone)]
struct Member {
    address: String,
    channel: Channel,
}

impl std::fmt::Debug for MdsClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let addresses: Vec<_> = self.inner.members().into_iter().map(|m| m.address).collect();
        write!(f, "MdsClient({addresses:?})")
    }
}

impl MdsClient {
    /// A client of the MDS processes at `endpoints` (`HOST:PORT`). Must be called inside a tokio
    /// runtime; nothing is dialled yet.
    pub fn connect(
        endpoints: &[String],
        certificates: impl Into<Certificates>,
    ) -> Result<Self, MdsError> {
        if endpoints.is_empty() {
            return Err(MdsError::config("no MDS endpoint was given".into()));
        }
        let certificates = certificates.into();
        certificates.check().map_err(|error| MdsError::config(with_causes(&error)))?;
        let inner = Arc::new(Inner {
            certificates,
            members: Mutex::default(),
            advertised: AtomicUsize::new(0),
            has_failed: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
            leader: AtomicUsize::new(0),
            topology: Mutex::default(),
        });
        let client = Self { inner, deadline: DEADLINE, accept_data_loss: true };
        client.add_endpoints(endpoints)?;
        Ok(client)
    }

    /// Makes this client and its clones try these endpoints too.
    pub fn add_endpoints(&self, endpoints: &[String]) -> Result<(), MdsError> {
        endpoints.iter().try_for_each(|address| self.inner.add(address))
    }

    pub fn certificates(&self) -> &Certificates {
        &self.inner.certificates
    }

    /// Whether a call has found no leader since the last time, possibly for outdated certificates.
    pub fn take_failure(&self) -> bool {
        self.inner.has_failed.swap(false, Ordering::Relaxed)
    }

    /// Whether the MDS has refused the certificate since the last time.
    pub fn take_refusal(&self) -> bool {
        self.inner.is_refused.swap(false, Ordering::Relaxed)
    }

    /// The same client, whose calls give up after `deadline`.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// The same client for a user's command. Unless the user accepts data loss, the MDS refuses to
    /// delete or roll back storage that Kubernetes or a restore needs. Programs, which delete only
    /// what they own, skip that check.
    pub fn with_consent(&self, accept_data_loss: bool) -> Self {
        Self { accept_data_loss, ..self.clone() }
    }

    /// Returns the shared topology watch, starting it if necessary.
    pub(crate) fn topology(&self) -> Arc<TopologyWatch> {
        let mut slot = self.inner.topology.lock();
        if let Some(watch) = slot.upgrade() {
            return watch;
        }
        let watch = TopologyWatch::start(self.clone());
        *slot = Arc::downgrade(&watch);
        watch
    }

    /// Sends `request` to the leader, with retries.
    pub(super) async fn call<Q, A, F, Fut>(
        &self,
        step: &'static str,
        request: Q,
        send: F,
    ) -> Result<A, MdsError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        self.attempts(step, request, send, self.deadline, ATTEMPT_MAX).await
    }

    /// As `call`, for calls that wait for fences or transfer the whole MDS state.
    pub(super) async fn call_fencing<Q, A, F, Fut>(
        &self,
        step: &'static str,
        request: Q,
        send: F,
    ) -> Result<A, MdsError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let whole = self.deadline.max(FENCE_ATTEMPT_MAX);
        self.attempts(step, request, send, whole, FENCE_ATTEMPT_MAX).await
    }

    async fn attempts<Q, A, F, Fut>(
        &self,
        step: &'static str,
        request: Q,
        send: F,
        whole: Duration,
        attempt_max: Duration,
    ) -> Result<A, MdsError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = Instant::now() + whole;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut tried = 0;
        let mut has_redialled = false;
        let mut failures = Failures::default();
        loop {
            let at = self.inner.leader.load(Ordering::Relaxed);
            let member = self.inner.members.lock()[at].clone();
            let left = deadline.saturating_duration_since(Instant::now());
            let attempt = send(member.channel.clone(), Request::new(request.clone()));
            let reply = tokio::time::timeout(left.min(attempt_max), attempt).await;
            if let Ok(reply) = &reply {
                self.inner.learn(reply.as_ref().map_or_else(Status::metadata, Response::metadata));
            }
            match reply {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                // The connection may be older than the current certificate.
                Ok(Err(status)) if status.code() == Code::Unauthenticated && !has_redialled => {
                    has_redialled = true;
                    self.inner.is_refused.store(true, Ordering::Relaxed);
                    self.inner.members.lock()[at].channel =
                        channel(&member.address, &self.inner.certificates)?;
                    continue;
                }
                Ok(Err(status)) if !is_retryable(&status) => {
                    return Err(MdsError::of_status(step, &status));
                }
                Ok(Err(status)) => failures.add(&member.address, Some(&status)),
                Err(_) => failures.add(&member.address, None),
            }
            self.inner.move_on_from(at);
            tried += 1;
            // Back off only after trying every member, which means that there is no leader now.
            let round = tried % self.inner.members.lock().len() == 0;
            let pause = if round { backoff.next_jittered() } else { Duration::ZERO };
            if Instant::now() + pause >= deadline {
                self.inner.has_failed.store(true, Ordering::Relaxed);
                return Err(MdsError::unavailable(step, failures.describe(whole)));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Calls every member once, leader or not. Errors name the member.
    pub(super) async fn call_each<A, Fut>(
        &self,
        step: &'static str,
        send: impl Fn(Channel) -> Fut,
    ) -> Vec<Result<A, MdsError>>
    where
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let mut results = Vec::new();
        for Member { address, channel } in self.inner.members() {
            let answer = tokio::time::timeout(ATTEMPT_MAX, send(channel.clone())).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("no answer")));
            results.push(answer.map(Response::into_inner).map_err(|status| {
                let cause = match status.code() {
                    Code::Unimplemented => "this MDS version does not support the call".to_owned(),
                    _ => describe(&status),
                };
                let message = format!("{address}: {cause}");
                MdsError { message, ..MdsError::of_status(step, &status) }
            }));
        }
        results
    }

    /// Channels of all members, the presumed leader first, for calls that any member can serve.
    pub(super) fn channels(&self) -> Vec<Channel> {
        let first = self.inner.leader.load(Ordering::Relaxed);
        let mut members = self.inner.members();
        members.rotate_left(first);
        members.into_iter().map(|member| member.channel).collect()
    }
}

impl Inner {
    fn members(&self) -> Vec<Member> {
        self.members.lock().clone()
    }

    /// Follows a group that has grown. Otherwise the advertised addresses are ignored: the
    /// configured ones may be the only ones that this client can reach.
    fn learn(&self, headers: &MetadataMap) {
        let Some(Ok(all)) = headers.get(MDS_MEMBERS_HEADER).map(|all| all.to_str()) else { return };
        let count = all.split(',').count();
        let before = self.advertised.swap(count, Ordering::Relaxed);
        if (1..count).contains(&before) || count > self.members.lock().len() {
            all.split(',').for_each(|address| drop(self.add(address)));
        }
    }

    fn add(&self, address: &str) -> Result<(), MdsError> {
        let mut members = self.members.lock();
        if members.iter().all(|member| member.address != address) {
            let channel = channel(address, &self.certificates)?;
            members.push(Member { address: address.to_owned(), channel });
        }
        Ok(())
    }

    /// Tries the next member after the one at `at` failed, unless another caller has already moved
    /// on.
    fn move_on_from(&self, at: usize) {
        let next = (at + 1) % self.members.lock().len();
        let _ = self.leader.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// The last failed attempt of a call at each member, by its address.
#[derive(Default)]
struct Failures {
    all: BTreeMap<String, String>,
    /// Why members that did answer could not serve the call. These outlast a later timeout, because
    /// the deadline usually cuts the last attempt short.
    obstacles: BTreeMap<String, String>,
}

impl Failures {
    /// `status` is `None` after a timeout.
    fn add(&mut self, address: &str, status: Option<&Status>) {
        let text = format!("{address}: {}", status.map_or_else(|| "no answer".into(), describe));
        let is_answer = |status: &&Status| {
            status.code() == Code::Unavailable && std::error::Error::source(*status).is_none()
        };
        match status.filter(is_answer).map(Status::message) {
            Some(NOT_THE_LEADER) => _ = self.obstacles.remove(address),
            Some(_) => _ = self.obstacles.insert(address.to_owned(), text.clone()),
            None => {}
        }
        self.all.insert(address.to_owned(), text);
    }

    fn describe(self, waited: Duration) -> String {
        let (what, causes) = match self.obstacles.is_empty() {
            true => ("no MDS leader answered", self.all),
            false => ("the MDS could not finish", self.obstacles),
        };
        let last = Vec::from_iter(causes.into_values()).join("; ");
        format!("{what} within {} s (last: {last})", waited.as_secs_f32())
    }
}

fn channel(address: &str, certificates: &Certificates) -> Result<Channel, MdsError> {
    let endpoint = tls::endpoint(address)
        .map_err(|error| MdsError::config(format!("endpoint {address:?}: {error}")))?
        .connect_timeout(CONNECT_TIMEOUT + curve_wire::net::setup_time())
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        // Calls often time out before keep-alive would detect a dead connection.
        .keep_alive_while_idle(true);
    Ok(certificates.mds_channel(&endpoint))
}

/// Whether a retry may succeed: the member is not the leader, or the connection failed (only a
/// transport status has a source). `Aborted` is final for this request, for example an attach that
/// a newer attachment has since fenced.
fn is_retryable(status: &Status) -> bool {
    let transport = std::error::Error::source(status).is_some();
    matches!(status.code(), Code::Unavailable | Code::Cancelled) || transport
}

/// The server's message, or the cause chain of a transport error, which includes tonic's message.
fn describe(status: &Status) -> String {
    let cause = std::error::Error::source(status);
    cause.map_or_else(|| status.message().to_owned(), with_causes)
}
