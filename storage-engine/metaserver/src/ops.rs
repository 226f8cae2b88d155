//! File system operations: pure functions over a `transaction`. They must be deterministic, and do
//! not know which partition stores a record.
//!
//! * Names and attributes: `namespace`, `inodes`, `acl`, `orphans`, `trash` and `repair`. `read`
//!   answers queries about them.
//! * File contents and blocks: `data`.
//! * Quotas: `quota` and `grants`.
//! * Concurrency control: `delegation`, `file_locks` and `record_locks`.
//! * Rules for log entries of earlier releases: `replay`.

pub mod acl;
pub mod data;
pub mod delegation;
pub mod file_locks;
pub mod grants;
pub mod imported;
pub mod inodes;
pub mod namespace;
pub mod orphans;
pub mod quota;
pub mod read;
pub mod record_locks;
pub mod repair;
pub mod replay;
pub mod transaction;
pub mod trash;
