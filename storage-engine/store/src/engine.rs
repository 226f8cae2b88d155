//! The two threads of an open store, and the state that they share with its handles (`core`,
//! `group_state`). Handles push jobs into the `queue`, and the IO thread in `writer` commits them to
//! the WAL. The `maintenance` thread flushes, writes checkpoints and runs `relocate`.

pub(crate) mod core;
pub(crate) mod group_state;
pub(crate) mod maintenance;
pub(crate) mod options;
pub(crate) mod owner;
pub(crate) mod queue;
pub(crate) mod relocate;
pub mod simulate;
pub(crate) mod usage;
pub(crate) mod writer;
