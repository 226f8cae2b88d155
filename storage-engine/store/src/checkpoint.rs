//! The encodings of a checkpoint: `directory` for format 1, and the writer of `format_0`. The
//! maintenance thread decides when to write one, and `recovery` loads it.

pub(crate) mod directory;
pub(crate) mod format_0;
