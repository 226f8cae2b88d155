//! Fuzz targets, one function each. A target accepts any bytes and panics if it finds a bug.
//!
//! `cargo xtask fuzz` runs them under libFuzzer, starting from `seeds/`. The tests here only mutate
//! those seeds at random, which needs no instrumented build.

mod device;
mod frames;
mod iscsi;
mod nbd;

pub use frames::frames;
pub use iscsi::iscsi;
pub use nbd::nbd;

/// Opens a device whose WAL records come from the input.
pub fn log(data: &[u8]) {
    curve_store::fuzzing::open_log(data);
}

/// Opens a device whose checkpoint is the input.
pub fn checkpoint(data: &[u8]) {
    curve_store::fuzzing::open_checkpoint(data);
}

#[cfg(test)]
mod tests;
