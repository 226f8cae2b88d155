//! Renews a session's lease at the MDS, which also reports a new size, new rate limits, a new
//! key, a move to another pool or fencing.
//!
//! An unreachable MDS does not stop IO: copysets enforce fencing, which does not depend on time.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::proto::{IoRates, Stall};
use tokio::time::Instant;

use super::Shared;
use crate::{BlockError, MdsErrorKind};

/// Renewals per lease: two may be lost.
const RENEWALS_PER_LEASE: u32 = 3;
/// Also the interval at which a client asks for the location of a sealed volume.
const PERIOD_MIN: Duration = Duration::from_millis(50);

/// Renews until the volume ends or is dropped.
pub(super) async fn keep_alive(volume: Weak<Shared>) {
    let (mut period, mut renew_now) = (PERIOD_MIN, Arc::default());
    if let Some(shared) = volume.upgrade() {
        (period, renew_now) = (renewal_period(shared.session.lease()), shared.renew_now.clone());
        // The stored key and pool of a resumed session may be outdated.
        if shared.session.epoch.incarnation() > 0 {
            renew(&shared, period).await;
        }
    }
    loop {
        tokio::time::sleep(PERIOD_MIN).await;
        let _ = tokio::time::timeout(period - PERIOD_MIN, renew_now.notified()).await;
        let Some(shared) = volume.upgrade() else { return };
        if shared.termination.check().is_err() {
            return;
        }
        if let Some(lease) = renew(&shared, period).await {
            period = renewal_period(lease);
        }
    }
}

fn renewal_period(lease: Duration) -> Duration {
    (lease / RENEWALS_PER_LEASE).max(PERIOD_MIN)
}

fn stall(shared: &Shared) -> Stall {
    if shared.site().submitter.is_stalled() {
        Stall::Copyset
    } else if shared.space_wait.waiting() > 0 {
        Stall::Space
    } else if shared.stalled_blocks.any() {
        Stall::FileData
    } else {
        Stall::None
    }
}

/// Renews the lease once and returns its duration, or `None` on failure.
pub(super) async fn renew(shared: &Shared, deadline: Duration) -> Option<Duration> {
    let mds = shared.mds.with_deadline(deadline);
    let asked = Instant::now();
    let with_stall = |rates| IoRates { stall: stall(shared).into(), ..rates };
    let (rates, meters) = (shared.metrics.take_rates().map(with_stall), shared.directories.all());
    let mounts = meters.iter().map(|meter| meter.report()).collect();
    match mds.renew_session(&shared.session, rates, mounts).await {
        Ok(answer) => {
            meters.iter().zip(&answer.mounts).for_each(|(meter, settings)| meter.apply(settings));
            shared.grow(answer.size);
            if let Some(Err(error)) =
                answer.location.as_ref().map(|it| shared.follow(it, &answer.key))
            {
                shared.end(BlockError::Refused { why: error.to_string() });
            }
            let site = shared.site();
            // A concurrent renewal may have brought a newer location.
            if answer.location.map_or(0, |location| location.moves) == site.moves {
                site.session_key.follow(&answer.key);
                site.followers.lock().near = answer.near.unwrap_or_default();
            }
            shared.tenant_throttle.set(answer.tenant_rates);
            shared.is_pool_filling.store(answer.is_pool_filling, Ordering::Relaxed);
            shared.metrics.set_claim(answer.claim.as_ref());
            if let Some(limits) = answer.limits {
                shared.throttle.set(limits.into());
            }
            Some(Duration::from_millis(answer.lease_ms))
        }
        Err(error) if error.kind == MdsErrorKind::NotFound => {
            shared.end(BlockError::Fenced);
            None
        }
        Err(error) => {
            let waited = asked.elapsed();
            let (volume, session) = (shared.session.volume, shared.session.id);
            tracing::warn!(%volume, %session, %error, ?waited, "failed to renew the session lease");
            None
        }
    }
}
