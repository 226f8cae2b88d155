//! The clock for leases and block reservations, which must also expire during a suspend.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Time since boot, including time spent suspended.
pub fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}
