//! Combines the IO rates of several clients.

use crate::proto::IoRates;

/// Percentiles cannot be added, so the result has the highest.
impl std::iter::Sum for IoRates {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            reads: sum.reads.saturating_add(one.reads),
            read_bytes: sum.read_bytes.saturating_add(one.read_bytes),
            writes: sum.writes.saturating_add(one.writes),
            written_bytes: sum.written_bytes.saturating_add(one.written_bytes),
            read_us_p99: sum.read_us_p99.max(one.read_us_p99),
            write_us_p99: sum.write_us_p99.max(one.write_us_p99),
            stall: sum.stall.max(one.stall),
        })
    }
}
