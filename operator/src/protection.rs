//! The controllers of snapshot schedules, backup schedules and restores.

pub mod backup;
pub mod claim_selection;
pub mod snapshot_schedule;
mod timing;
