//! The path of a log entry. The leader appends it to its `log` and sends it through `network`, in
//! batches where `append_batching` allows. The follower's `inbox` checks it and passes it to Raft,
//! which appends it to the `log` there. On both, `group_commit` makes it durable. Votes and other
//! requests of peers take the same path.

mod append_batching;
pub(crate) mod group_commit;
pub(crate) mod inbox;
pub(crate) mod log;
pub(crate) mod network;
