//! `cargo xtask bench`: Curve's performance against a local baseline measured in the same run.

mod archive;
mod background;
pub mod block;
mod bucket;
mod ceph;
mod counts;
mod device;
mod encryption;
mod fio;
pub mod fs;
mod iscsi;
mod layouts;
mod locality;
mod moosefs;
mod neighbours;
pub mod operations;
mod playground;
mod postgres;
mod processes;
mod report;
mod scratch;
pub mod size;
pub mod standby;
pub mod train;
