//! The state that a copyset's leader keeps in memory to answer requests. None of it is replicated,
//! so no operation may read it: the leader logs its decisions with the mutation instead.
//!
//! `leases` keeps the caches of mounts coherent, and `delegations` lists the delegated inodes.
//! `timeouts` and `orphan_reports` decide when records expire. `deadlocks` detects cycles of lock
//! waits, and `closing_locks` knows which locks are about to end. `fetch_claims` coalesces reads
//! from S3, and `growth` rations a nearly full disk.

pub mod closing_locks;
pub mod deadlocks;
pub mod delegations;
pub mod fetch_claims;
pub mod growth;
pub mod leases;
pub mod orphan_reports;
pub mod timeouts;
