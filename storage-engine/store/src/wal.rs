//! The write-ahead log: one ring of 4 KiB-aligned batches for all groups of the disk.
//!
//! `format` encodes batches, `space` accounts for the ring, `queue` feeds the IO thread in
//! `writer`, `scan` reads the WAL during recovery, and `ring` maps positions to the device.

pub(crate) mod format;
pub(crate) mod queue;
pub(crate) mod ring;
pub(crate) mod scan;
pub(crate) mod space;
pub(crate) mod writer;
