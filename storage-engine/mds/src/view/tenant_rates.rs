//! The rate limits that all sessions of a tenant share. The MDS leader keeps one token bucket for
//! each, and clients take tokens from it in batches.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::TenantRates;
use curve_types::TokenBucket;

use super::{Moment, SoftState};
use crate::state::{State, Volume, VolumeKind};

/// Covers the round trips to the MDS, during which a client takes no tokens.
const BURST: Duration = Duration::from_millis(200);
/// The most that one request can cost: 32 MiB at the lowest rate.
const COST_SECS_MAX: u64 = 128;

/// Operations and bytes per second; 0: unlimited.
fn limits(state: &State, volume: &Volume) -> [u64; 2] {
    let limits = state.tenants.get(&volume.tenant).and_then(|it| it.limits).unwrap_or_default();
    match volume.kind {
        _ if volume.has_file_data() => [0, 0],
        VolumeKind::FileSystem(_) => [limits.metadata_operations, limits.file_bytes],
        _ => [limits.iops, limits.bytes],
    }
}

/// The limits of a volume's sessions, if it has any.
pub fn of(
    state: &State,
    soft_state: &SoftState,
    now: Moment,
    volume: &Volume,
) -> Option<TenantRates> {
    let [operations, bytes] = Some(limits(state, volume)).filter(|limits| *limits != [0, 0])?;
    let alike = state.volumes.owned_by(&volume.tenant).filter(|(_, other)| {
        !other.has_file_data() && other.is_file_system() == volume.is_file_system()
    });
    let sessions = alike.flat_map(|(_, other)| &other.sessions);
    let live =
        sessions.filter(|(id, session)| !session.background && soft_state.is_live(**id, now));
    Some(TenantRates { operations, bytes, sessions: live.count() as u64 })
}

/// The key is the tenant, whether the limit is for file systems, and whether it is for bytes.
#[derive(Clone, Debug, Default)]
pub struct TenantBuckets(BTreeMap<(String, bool, bool), TokenBucket<Moment>>);

impl TenantBuckets {
    /// Returns how long the caller must wait before it uses the tokens.
    pub fn take(
        &mut self,
        state: &State,
        now: Moment,
        volume: &Volume,
        is_bytes: bool,
        count: u64,
    ) -> Duration {
        let rate = limits(state, volume)[usize::from(is_bytes)];
        if rate == 0 {
            return Duration::ZERO;
        }
        let key = (volume.tenant.clone(), volume.is_file_system(), is_bytes);
        let bucket = self.0.entry(key).or_insert(TokenBucket::full(rate, BURST, now));
        bucket.set_rate(rate);
        bucket.take(count.min(rate.saturating_mul(COST_SECS_MAX)), now);
        bucket.time_until_paid(now)
    }

    pub fn retain_known(&mut self, state: &State) {
        self.0.retain(|(tenant, ..), _| state.tenants.contains_key(tenant));
    }
}
