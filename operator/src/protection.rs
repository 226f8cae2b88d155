//! The controllers of snapshot schedules, backup schedules, restores and standbys.

pub mod backup;
pub mod claim_selection;
mod instants;
pub mod snapshot_schedule;
mod timing;
