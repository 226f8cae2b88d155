//! Tracks, on the leader, when each session last showed that it still holds its file locks.
//!
//! The state machine times locks out by the wall clocks of the leaders. A step of such a clock would
//! let it break the locks of a live mount, which discards that mount's buffered writes. So the
//! leader logs a conflicting request only if its monotonic clock agrees that the holders are silent.

use std::collections::HashMap;
use std::time::Duration;

use curve_types::SessionId;
use tokio::time::Instant;

use crate::LOCK_TIMEOUT_NS;

const TIMEOUT: Duration = Duration::from_nanos(LOCK_TIMEOUT_NS.unsigned_abs());

#[derive(Default)]
pub struct LockKeepalives(HashMap<SessionId, Instant>);

impl LockKeepalives {
    pub fn on_keepalive(&mut self, now: Instant, session: SessionId) {
        if self.0.insert(session, now).is_none() {
            self.0.retain(|_, last| now < *last + TIMEOUT);
        }
    }

    pub fn is_alive(&self, now: Instant, session: SessionId) -> bool {
        self.0.get(&session).is_some_and(|last| now < *last + TIMEOUT)
    }
}
