//! Deterministic simulation of a whole cluster: the same seed gives the same run.
//!
//! The servers and clients run production code on the simulated hosts of `curve-testbed`. A
//! [`Scenario`] is a test that injects chosen faults. A random `run` draws its `faults` from a seed,
//! under the workload of `blocks` or of `files`, and checks the `invariants`.
//!
//! Not simulated:
//!
//! * Work during a checkpoint, which is one step. The store's tests crash real threads there.
//! * Slow-disk detection, because a commit takes no time within its step.
//! * Draining or wiping a disk with a local volume, and a move whose source stays down.
//! * The FUSE server, the kernel's caches, ACLs, file system format 0, metadata copies, backups, the
//!   disk cache and eviction from the shared cache. The playground tests cover these.

mod blocks;
mod cluster;
mod faults;
mod files;
mod history;
mod invariants;
mod local;
mod progress;
mod run;
mod scenario;
mod tally;
mod witness;
mod workload;

pub use crate::cluster::{CHUNKSERVERS, MDS, METASERVERS, unlock_records, volume_request};
pub use crate::files::bucket::{self, Bucket};
pub use crate::run::{Report, run_seed};
pub use crate::scenario::{Scenario, Stage};
