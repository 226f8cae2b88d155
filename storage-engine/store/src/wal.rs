//! The write-ahead log: one ring of 4 KiB-aligned batches for all groups of the disk.
//!
//! `format` encodes batches, `space` accounts for the ring, `ring` maps positions to the device, and
//! `scan` reads the WAL during recovery. `index` locates each group's entries; `payload` and `spill`
//! keep their bytes in the data area. `capture` has the votes and purges that follow from the records.
//! The thread that writes batches is in `engine`.

pub(crate) mod capture;
pub(crate) mod format;
pub(crate) mod index;
pub(crate) mod payload;
pub(crate) mod ring;
pub(crate) mod scan;
pub(crate) mod space;
pub(crate) mod spill;
