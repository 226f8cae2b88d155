//! Per-volume rate limits: operations and bytes per second, for reads, writes and both.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ByteSize;

/// At this rate the largest front-end request (32 MiB) takes about two minutes, the kernel's
/// hung-task timeout.
const BYTES_PER_SECOND_MIN: u64 = 1 << 18;

/// The rate limits of a volume. 0, the default, means unlimited.
///
/// Modelled on QEMU's throttle groups and Ceph's `rbd_qos_*`, but with one token bucket depth in
/// seconds instead of six in operations and bytes. The depth is how many seconds of unused
/// allowance an idle volume can save up for a burst.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeLimits {
    /// Reads and writes together, per second.
    pub iops: u64,
    pub read_iops: u64,
    pub write_iops: u64,
    /// Read and written together.
    pub bytes_per_second: u64,
    pub read_bytes_per_second: u64,
    pub write_bytes_per_second: u64,
    /// Unused allowance accumulates for this long; 0: just enough to smooth single requests.
    pub burst_seconds: u64,
}

/// A partial update of limits; `None` leaves a limit unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LimitsChange {
    pub iops: Option<u64>,
    pub read_iops: Option<u64>,
    pub write_iops: Option<u64>,
    pub bytes_per_second: Option<u64>,
    pub read_bytes_per_second: Option<u64>,
    pub write_bytes_per_second: Option<u64>,
    pub burst_seconds: Option<u64>,
}

/// The unit of a limit, which determines its valid range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitKind {
    Iops,
    BytesPerSecond,
    BurstSeconds,
}

/// Why a limit is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LimitError {
    #[error("is {value}: expected 0 (unlimited) or a number from {min} to {max}")]
    Range { value: u64, min: u64, max: u64 },
    #[error("is {text:?}: expected {expected}, or 0 or unlimited")]
    Text { text: String, expected: &'static str },
}

impl LimitKind {
    /// Rejects implausible values.
    pub fn check(self, value: u64) -> Result<(), LimitError> {
        let (min, max) = match self {
            // The maximums exceed any device and are far from arithmetic overflow.
            Self::Iops => (1, 1_000_000_000),
            Self::BytesPerSecond => (BYTES_PER_SECOND_MIN, 1 << 40),
            Self::BurstSeconds => (1, 3600),
        };
        match value == 0 || (min..=max).contains(&value) {
            true => Ok(()),
            false => Err(LimitError::Range { value, min, max }),
        }
    }
}

impl LimitKind {
    /// Reads a limit as people write it: `500`, `100Mi`, `unlimited`.
    pub fn parse(self, text: &str) -> Result<u64, LimitError> {
        let value = match (self, text) {
            (_, "unlimited") => Some(0),
            (Self::BytesPerSecond, _) => text.parse().ok().map(|size: ByteSize| size.0),
            (Self::Iops | Self::BurstSeconds, _) => text.parse().ok(),
        };
        let expected = match self {
            Self::Iops => "a number per second, for example 500",
            Self::BytesPerSecond => "bytes per second, for example 100Mi",
            Self::BurstSeconds => "a number of seconds, for example 30",
        };
        let value = value.ok_or_else(|| LimitError::Text { text: text.to_owned(), expected })?;
        self.check(value)?;
        Ok(value)
    }
}

impl VolumeLimits {
    /// Every limit with its name.
    pub fn named(&self) -> [(&'static str, LimitKind, u64); 7] {
        let Self {
            iops,
            read_iops,
            write_iops,
            bytes_per_second,
            read_bytes_per_second,
            write_bytes_per_second,
            burst_seconds,
        } = *self;
        [
            ("iops", LimitKind::Iops, iops),
            ("read_iops", LimitKind::Iops, read_iops),
            ("write_iops", LimitKind::Iops, write_iops),
            ("bytes_per_second", LimitKind::BytesPerSecond, bytes_per_second),
            ("read_bytes_per_second", LimitKind::BytesPerSecond, read_bytes_per_second),
            ("write_bytes_per_second", LimitKind::BytesPerSecond, write_bytes_per_second),
            ("burst_seconds", LimitKind::BurstSeconds, burst_seconds),
        ]
    }

    /// Each attachment's equal share, so that together they stay within these limits.
    pub fn shared_by(self, attachments: u64) -> Self {
        let part = |limit: u64, min: u64| match limit {
            0 => 0,
            limit => (limit / attachments.max(1)).max(min),
        };
        let bytes = |limit| part(limit, BYTES_PER_SECOND_MIN);
        Self {
            iops: part(self.iops, 1),
            read_iops: part(self.read_iops, 1),
            write_iops: part(self.write_iops, 1),
            bytes_per_second: bytes(self.bytes_per_second),
            read_bytes_per_second: bytes(self.read_bytes_per_second),
            write_bytes_per_second: bytes(self.write_bytes_per_second),
            burst_seconds: self.burst_seconds,
        }
    }

    /// Whether no rate is limited.
    pub fn is_unlimited(&self) -> bool {
        self.named().iter().all(|(_, kind, value)| *kind == LimitKind::BurstSeconds || *value == 0)
    }
}

/// Prints the limits that are set, as in `write_iops 500, burst_seconds 10`, or `none`.
impl fmt::Display for VolumeLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let set = self.named().into_iter().filter(|(_, _, value)| *value != 0);
        let each: Vec<String> = set.map(|(name, _, value)| format!("{name} {value}")).collect();
        f.write_str(if each.is_empty() { "none" } else { "" })?;
        f.write_str(&each.join(", "))
    }
}

impl LimitsChange {
    pub fn apply_to(self, before: VolumeLimits) -> VolumeLimits {
        VolumeLimits {
            iops: self.iops.unwrap_or(before.iops),
            read_iops: self.read_iops.unwrap_or(before.read_iops),
            write_iops: self.write_iops.unwrap_or(before.write_iops),
            bytes_per_second: self.bytes_per_second.unwrap_or(before.bytes_per_second),
            read_bytes_per_second: self
                .read_bytes_per_second
                .unwrap_or(before.read_bytes_per_second),
            write_bytes_per_second: self
                .write_bytes_per_second
                .unwrap_or(before.write_bytes_per_second),
            burst_seconds: self.burst_seconds.unwrap_or(before.burst_seconds),
        }
    }

    /// Whether no limit is updated.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<VolumeLimits> for LimitsChange {
    fn from(limits: VolumeLimits) -> Self {
        Self {
            iops: Some(limits.iops),
            read_iops: Some(limits.read_iops),
            write_iops: Some(limits.write_iops),
            bytes_per_second: Some(limits.bytes_per_second),
            read_bytes_per_second: Some(limits.read_bytes_per_second),
            write_bytes_per_second: Some(limits.write_bytes_per_second),
            burst_seconds: Some(limits.burst_seconds),
        }
    }
}

/// Turns `LimitsChange` into a message that has the same fields, and back.
#[macro_export]
macro_rules! convert_limits {
    ($message:path) => {
        impl From<$crate::LimitsChange> for $message {
            fn from(change: $crate::LimitsChange) -> Self {
                Self {
                    iops: change.iops,
                    read_iops: change.read_iops,
                    write_iops: change.write_iops,
                    bytes_per_second: change.bytes_per_second,
                    read_bytes_per_second: change.read_bytes_per_second,
                    write_bytes_per_second: change.write_bytes_per_second,
                    burst_seconds: change.burst_seconds,
                }
            }
        }

        impl From<$message> for $crate::LimitsChange {
            fn from(message: $message) -> Self {
                Self {
                    iops: message.iops,
                    read_iops: message.read_iops,
                    write_iops: message.write_iops,
                    bytes_per_second: message.bytes_per_second,
                    read_bytes_per_second: message.read_bytes_per_second,
                    write_bytes_per_second: message.write_bytes_per_second,
                    burst_seconds: message.burst_seconds,
                }
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_the_other_limits() {
        let before = VolumeLimits { iops: 100, burst_seconds: 5, ..Default::default() };
        let change = LimitsChange { iops: Some(0), write_iops: Some(7), ..Default::default() };
        let after = VolumeLimits { write_iops: 7, burst_seconds: 5, ..Default::default() };
        assert_eq!(change.apply_to(before), after);
        assert_eq!(LimitsChange::from(after).apply_to(before), after);
        assert_eq!(after.to_string(), "write_iops 7, burst_seconds 5");
        assert_eq!(VolumeLimits::default().to_string(), "none");
        assert!(VolumeLimits { burst_seconds: 5, ..Default::default() }.is_unlimited());
    }

    #[test]
    fn attachments_share_limits_and_each_gets_a_minimum() {
        let whole = VolumeLimits {
            iops: 100,
            write_iops: 2,
            bytes_per_second: 1 << 20,
            burst_seconds: 5,
            ..Default::default()
        };
        assert_eq!(whole.shared_by(0), whole);
        assert_eq!(whole.shared_by(1), whole);
        let part = VolumeLimits { iops: 33, write_iops: 1, bytes_per_second: 349_525, ..whole };
        assert_eq!(whole.shared_by(3), part);
        assert_eq!(whole.shared_by(1000).bytes_per_second, BYTES_PER_SECOND_MIN);
    }

    #[test]
    fn an_invalid_limit_is_rejected_with_the_valid_range() {
        LimitKind::Iops.check(0).expect("unlimited");
        LimitKind::BytesPerSecond.check(1 << 20).expect("a MiB");
        let error = LimitKind::BytesPerSecond.check(4096).expect_err("hangs").to_string();
        assert_eq!(
            error,
            "is 4096: expected 0 (unlimited) or a number from 262144 to 1099511627776"
        );
        LimitKind::BurstSeconds.check(3601).expect_err("too long");
        LimitKind::Iops.check(u64::MAX).expect_err("too many");
    }
}
