//! The rules for log entries from below feature level 2. A replica may apply such an entry long after
//! an upgrade, and must reach the same state as the version that logged it.
//!
//! Version 0.3.0 was the last to log them.

use curve_api::feature_level::FILE_SYSTEM_FORMAT_1;
use curve_types::PoolId;

use super::{FailureDomain, Reason, Refusal, State};

/// The stored format without a feature level.
pub(super) const FORMAT_AT_LEVEL_0: u32 = 1;

impl State {
    pub(super) fn stored_format(&self, newest: u32) -> u32 {
        if self.feature_level >= 1 { newest } else { FORMAT_AT_LEVEL_0 }
    }

    pub(super) fn accepts_additional_mds(&self) -> bool {
        self.feature_level >= 1
    }

    /// The format of a file system whose creation names none.
    pub(super) fn implied_file_system_format(&self) -> u32 {
        if self.feature_level >= 1 { FILE_SYSTEM_FORMAT_1 } else { 0 }
    }

    /// Whether a request for a scrub covers the pool.
    pub(super) fn is_scrubbed(&self, pool: PoolId, with_metadata: bool) -> bool {
        self.pools[&pool].stores_volumes() || with_metadata && self.feature_level >= 2
    }
}

pub(super) fn check_failure_domain(domain: FailureDomain, level: u32) -> Result<(), Refusal> {
    if domain == FailureDomain::Disk && level == 0 {
        let message = "failure_domain is disk, which needs feature level 1";
        return Err(Refusal::new(Reason::Precondition, message));
    }
    Ok(())
}
