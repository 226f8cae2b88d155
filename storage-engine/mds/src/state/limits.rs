//! Per-volume IO rate limits. The MDS stores and distributes them; clients enforce them.

use curve_types::{LimitsChange, VolumeLimits};

use super::refusal::{Reason, Refusal};
use crate::log;

pub(super) fn validate_limits(limits: VolumeLimits) -> Result<(), Refusal> {
    for (name, kind, value) in limits.named() {
        let invalid = |error| Refusal::new(Reason::Invalid, format!("{name} {error}"));
        kind.check(value).map_err(invalid)?;
    }
    Ok(())
}

curve_types::convert_limits!(log::VolumeLimits);

/// `None` for a volume without limits, the common case.
pub(super) fn store_limits(limits: VolumeLimits) -> Option<log::VolumeLimits> {
    (limits != VolumeLimits::default()).then(|| LimitsChange::from(limits).into())
}

pub(super) fn load_limits(stored: Option<log::VolumeLimits>) -> VolumeLimits {
    LimitsChange::from(stored.unwrap_or_default()).apply_to(VolumeLimits::default())
}
