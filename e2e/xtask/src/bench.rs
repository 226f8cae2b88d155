//! `cargo xtask bench`: Curve's performance against a local baseline measured in the same run.

mod background;
pub mod block;
mod fio;
pub mod fs;
mod iscsi;
mod neighbours;
mod playground;
mod processes;
mod report;
mod scratch;
pub mod train;
