//! The short and the long form of a test.

/// Whether this is a run of `cargo xtask test --long`.
pub fn is_long() -> bool {
    std::env::var_os(xtask::test::LONG_ENV).is_some()
}

pub fn short_or_long<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}
