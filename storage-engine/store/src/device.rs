//! A formatted device, below all groups and chunks: its `superblock` and `root`, a separate
//! `log_device`, `growth`, and the checks for other programs' data (`raw`, `signature`). An open store
//! accesses the disk through `health`.

pub(crate) mod batch;
pub(crate) mod blob_addr;
pub(crate) mod frames;
pub(crate) mod growth;
pub(crate) mod health;
pub(crate) mod log_device;
pub mod raw;
pub(crate) mod root;
mod signature;
pub(crate) mod superblock;
pub(crate) mod suspect;
