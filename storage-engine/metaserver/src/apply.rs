//! Turns a logged command into a reply and a write set, without storing anything. The command
//! passes through `batch`, then `two_phase`, then `mutation`, which calls the operation.

pub mod batch;
pub mod mutation;
pub mod two_phase;
