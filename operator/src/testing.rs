//! Fixtures and a mock API server for the tests of this crate.

pub mod fixtures;
pub mod scenario;
