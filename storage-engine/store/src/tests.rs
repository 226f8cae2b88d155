//! Tests of the on-disk formats: golden bytes of each one, and the refusal of newer ones.

mod batch_hashes;
mod format_0;
mod format_1;
mod format_2;
mod newer_format;
mod whole_log_copies;

use std::time::Duration;

/// The deadline of every wait in the unit tests. It only detects hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(300);
