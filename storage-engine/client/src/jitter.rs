//! Jitter for retry delays, so that clients do not retry in lockstep.

use std::time::Duration;

/// A random duration between half of `delay` and `delay`.
pub(crate) fn jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(0.5..=1.0))
}
