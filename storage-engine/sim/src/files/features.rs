//! Each seed enables a random subset of the features and faults, so that every combination is
//! tested, and none is always hidden by another.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    Pool,
    Bucket,
    /// A pool, from which a lifecycle rule moves files to a bucket.
    Tiered,
}

/// What is unavailable for minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Data,
    Metaservers,
    Mds,
    NodeCutOff,
    NodePaused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trash {
    Off,
    /// Removed files are purged within seconds.
    Brief,
    /// Removed and expired files can be restored until the run ends.
    Lasting,
}

#[derive(Debug)]
pub struct Features {
    pub store: Store,
    pub trash: Trash,
    pub has_shared_cache: bool,
    pub has_writeback: bool,
    /// One project has a quota that it often reaches.
    pub has_tight_quota: bool,
    /// Some writes cross the boundary between two parts of a file.
    pub has_large_files: bool,
    pub has_appends: bool,
    pub has_locks: bool,
    pub has_races: bool,
    pub has_ranges: bool,
    pub has_replacements: bool,
    /// The ending checks that a file which stays open is committed in time, and outlasts its removal.
    pub has_idle_writer: bool,
    /// Programs get signals, and repeat the interrupted calls.
    pub has_signals: bool,
    /// A block volume fills the pool.
    pub has_full_pool: bool,
    /// The admin runs fsck and the garbage collector during the faults.
    pub has_maintenance: bool,
    /// The cluster has been idle for minutes when the programs start.
    pub has_old_leaders: bool,
    /// In two halves, between which the outage lies.
    pub faults_for: Duration,
    pub outage: Option<Outage>,
    /// The admin takes snapshots during the faults, and clones one afterwards.
    pub has_snapshots: bool,
    pub is_encrypted: bool,
    /// The admin imports a bucket that changes. An encrypted file system would refuse that.
    pub has_imports: bool,
}

impl Features {
    pub fn draw(rng: &mut StdRng) -> Self {
        use Outage::*;
        let store = *[Store::Pool, Store::Bucket, Store::Tiered].choose(rng).expect("not empty");
        let trashes = [Trash::Off, Trash::Off, Trash::Brief, Trash::Lasting];
        let outage = [Data, Data, Metaservers, Mds, NodeCutOff, NodePaused].choose(rng).copied();
        let mut features = Self {
            store,
            trash: *trashes.choose(rng).expect("not empty"),
            has_shared_cache: store != Store::Pool && rng.random(),
            has_writeback: rng.random(),
            has_tight_quota: rng.random_bool(0.3),
            has_large_files: rng.random_bool(0.2),
            has_appends: rng.random(),
            has_locks: rng.random(),
            has_races: rng.random(),
            has_ranges: rng.random_bool(0.2),
            has_replacements: rng.random(),
            has_idle_writer: rng.random_bool(0.05),
            has_signals: rng.random_bool(0.4),
            has_full_pool: store != Store::Bucket && rng.random_bool(0.08),
            has_maintenance: rng.random_bool(0.3),
            has_old_leaders: rng.random_bool(0.05),
            faults_for: Duration::from_secs(if rng.random_bool(0.03) { 30 } else { 8 }),
            outage: outage.filter(|_| rng.random_bool(0.1)),
            has_snapshots: rng.random_bool(0.3),
            is_encrypted: rng.random_bool(0.3),
            has_imports: rng.random_bool(0.3),
        };
        // A full pool must recover once files are removed, but snapshots would keep their blocks.
        features.has_snapshots &= !features.has_full_pool;
        features.has_imports &= !features.is_encrypted;
        features
    }
}
