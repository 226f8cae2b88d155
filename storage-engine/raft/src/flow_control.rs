//! Back-pressure. `wal_admission` rejects entries that do not fit into the WAL, `catch_up` slows
//! writers for a lagging member, and `rate_limit` slows snapshots for the sake of clients.

pub(crate) mod catch_up;
pub(crate) mod rate_limit;
pub(crate) mod wal_admission;
