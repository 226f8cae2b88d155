//! Tests of the on-disk formats: golden bytes of each one, and the refusal of newer ones.

mod batch_hashes;
mod format_0;
mod format_1;
mod format_2;
mod newer_format;
mod whole_log_copies;

use std::time::Duration;

use proptest::test_runner::{Config, RngSeed};

/// The deadline of every wait in the unit tests. It only detects hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// The same cases in every run, and more of them with `cargo xtask test --long`.
pub(crate) fn seeded() -> Config {
    let cases = if std::env::var_os("CURVE_LONG").is_some() { 2_000 } else { 96 };
    Config { rng_seed: RngSeed::Fixed(1), ..Config::with_cases(cases) }
}
