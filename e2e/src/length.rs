//! The short and the long form of a test.

/// `short` in the default test run, `long` with `cargo xtask test --long`.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if std::env::var_os(xtask::test::LONG_ENV).is_some() { long } else { short }
}
