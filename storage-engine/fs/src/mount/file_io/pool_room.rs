//! Decides whether the data pool has room for buffered writes. Other mounts fill it
//! too, so nothing can be reserved. Instead, writes become synchronous well before it is full.

use std::time::Duration;

use curve_client::clock::now;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::metadata::MetadataSession;

/// How often a writing mount asks the MDS. Longer than disks take to report their usage.
const REFRESH_PERIOD: Duration = Duration::from_secs(3);
/// Writes must continue while the MDS is down.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Room that is left for other writers: an eighth of the pool, up to this.
const MARGIN_MAX: u64 = 8 << 30;

#[derive(Default)]
pub struct PoolRoom(Mutex<State>);

#[derive(Default)]
struct State {
    refreshed_at: Duration,
    /// Bytes accepted in the previous period and in this one, which the MDS may not know of.
    accepted: [u64; 2],
}

impl PoolRoom {
    /// Counts a write, and returns whether it may be acknowledged before its upload.
    pub async fn admit(&self, session: &MetadataSession, len: u64) -> bool {
        if session.placement.pool_room().is_none() {
            return true;
        }
        let (is_stale, accepted) = {
            let (mut state, now) = (self.0.lock(), now());
            let is_stale = state.refreshed_at + REFRESH_PERIOD < now;
            if is_stale {
                *state = State { refreshed_at: now, accepted: [state.accepted[1], 0] };
            }
            state.accepted[1] += len;
            (is_stale, state.accepted[0] + state.accepted[1])
        };
        if is_stale {
            let _ = timeout(REFRESH_TIMEOUT, Box::pin(session.refresh_placement())).await;
        }
        session
            .placement
            .pool_room()
            .is_none_or(|(room, capacity)| accepted + MARGIN_MAX.min(capacity / 8) < room)
    }
}
