//! Devices for the tests, benchmarks and fuzz targets of other crates.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod synthetic;
