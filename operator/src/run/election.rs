//! Leader election among the operator's replicas, with a Kubernetes Lease.
//!
//! Every write names the resource version that it has read, so a request that an outage has delayed
//! cannot change the Lease of a later leader. Each replica measures time on its own monotonic clock,
//! so the clocks of the nodes need not agree.

use std::time::Duration;

use curve_wire::with_causes;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const LEASE: &str = "curve-operator";
/// A replica takes the Lease once it has seen it unchanged for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The leader stops this long after it began its last successful renewal. The rest of
/// `LEASE_DURATION` is for its requests that are still in flight.
const RENEW_DEADLINE: Duration = Duration::from_secs(12);
/// The pause between attempts to take or renew the Lease.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);
/// A request is abandoned after this time, so that the next one can use a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A cancelled renewal can still arrive, and make the first attempt to release the Lease conflict.
const RELEASE_ATTEMPTS: usize = 2;

/// Why a leader must stop.
#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum LeaseLost {
    #[error("another replica has taken the leader lease")]
    Taken,
    #[error("the leader lease could not be renewed for {RENEW_DEADLINE:?}")]
    Expired,
}

pub(super) struct Election {
    api: Api<Lease>,
    identity: String,
    /// The Lease as it was last seen, and since when.
    observed: (LeaseSpec, Instant),
    /// The result of the last request, if that was a successful write. A renewal then needs no read.
    written: Option<Lease>,
}

impl Election {
    /// `client` should have no other user: each of its idle connections can hang for one attempt.
    pub fn new(client: Client, namespace: &str, identity: String) -> Self {
        let observed = (LeaseSpec::default(), Instant::now());
        Self { api: Api::namespaced(client, namespace), identity, observed, written: None }
    }

    /// Waits until this replica holds the Lease, and returns the deadline for its renewal.
    pub async fn acquire(&mut self) -> Instant {
        loop {
            let deadline = Instant::now() + RENEW_DEADLINE;
            if self.attempt().await == Some(true) && Instant::now() < deadline {
                return deadline;
            }
            sleep(ATTEMPT_PAUSE).await;
        }
    }

    /// Renews the Lease until it is lost.
    pub async fn keep(&mut self, mut deadline: Instant) -> LeaseLost {
        loop {
            let renewal = async {
                sleep(ATTEMPT_PAUSE).await;
                (Instant::now(), self.attempt().await)
            };
            match timeout_at(deadline, renewal).await {
                Ok((began, Some(true))) => deadline = began + RENEW_DEADLINE,
                Ok((_, Some(false))) => return LeaseLost::Taken,
                Ok((_, None)) => {}
                Err(_) => return LeaseLost::Expired,
            }
        }
    }

    /// Gives up the Lease if this replica holds it, so that another need not wait for its expiry.
    pub async fn release(&self) {
        for _ in 0..RELEASE_ATTEMPTS {
            if self.clear().await.is_some() {
                return;
            }
        }
    }

    /// Takes or renews the Lease, and returns whether this replica holds it. None if that is unknown.
    async fn attempt(&mut self) -> Option<bool> {
        let mut lease = match self.written.take() {
            Some(lease) => lease,
            None => self.read().await?,
        };
        let spec = lease.spec.take().unwrap_or_default();
        let is_expired = self.observe(&spec) >= LEASE_DURATION;
        let is_free = spec.holder_identity.as_ref().is_none_or(String::is_empty);
        if !(self.holds(&spec) || is_free || is_expired) {
            return Some(false);
        }
        let spec = self.renewed(spec);
        self.written = Some(self.write(lease, spec.clone()).await?);
        self.observe(&spec);
        Some(true)
    }

    /// None if a request has failed.
    async fn clear(&self) -> Option<()> {
        let mut lease = self.read().await?;
        let Some(spec) = lease.spec.take().filter(|spec| self.holds(spec)) else { return Some(()) };
        let free = LeaseSpec { lease_transitions: spec.lease_transitions, ..LeaseSpec::default() };
        self.write(lease, free).await.map(drop)
    }

    /// A Lease that this replica has seen counts as unchanged after its deletion, because its holder
    /// may still lead. One that it has never seen is free, as in a new installation.
    async fn read(&self) -> Option<Lease> {
        let lease = bounded("read", self.api.get_opt(LEASE)).await?;
        Some(lease.unwrap_or_else(|| {
            let metadata = ObjectMeta { name: Some(LEASE.to_owned()), ..ObjectMeta::default() };
            Lease { metadata, spec: Some(self.observed.0.clone()) }
        }))
    }

    async fn write(&self, old: Lease, spec: LeaseSpec) -> Option<Lease> {
        let (lease, params) = (Lease { spec: Some(spec), ..old }, PostParams::default());
        match lease.metadata.resource_version {
            Some(_) => bounded("update", self.api.replace(LEASE, &params, &lease)).await,
            None => bounded("create", self.api.create(&params, &lease)).await,
        }
    }

    /// Returns for how long this replica has seen the Lease unchanged.
    fn observe(&mut self, spec: &LeaseSpec) -> Duration {
        if self.observed.0 != *spec {
            self.observed = (spec.clone(), Instant::now());
        }
        self.observed.1.elapsed()
    }

    fn holds(&self, spec: &LeaseSpec) -> bool {
        spec.holder_identity.as_ref() == Some(&self.identity)
    }

    /// Replicas of earlier versions compute the expiry from the renewal time and the duration.
    fn renewed(&self, mut spec: LeaseSpec) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        if !self.holds(&spec) {
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time = Some(now.clone());
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
        }
        spec.renew_time = Some(now);
        spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs() as i32);
        spec
    }
}

/// Runs a request for at most `REQUEST_TIMEOUT`, and logs its failure.
async fn bounded<T>(action: &str, request: impl Future<Output = kube::Result<T>>) -> Option<T> {
    let error = match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(result)) => return Some(result),
        Ok(Err(error)) => with_causes(&error),
        Err(_) => format!("the API server did not answer within {REQUEST_TIMEOUT:?}"),
    };
    tracing::warn!(error, "failed to {action} the leader lease");
    None
}

#[cfg(test)]
mod tests;
