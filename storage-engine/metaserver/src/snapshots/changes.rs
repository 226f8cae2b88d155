//! The ranges of inodes that have changed since a snapshot, so that a metadata copy costs what has
//! changed since the previous one. Their records are purged with the snapshot.

use curve_api::file::CHANGED_RANGE_LEN;
use curve_api::proto::ChangedRanges;
use curve_types::Ino;

use super::preserve::retain;
use super::{readable, state};
use crate::Errno;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::VersionKey;
use crate::record::{Changed, SnapshotState};

/// The snapshot of the copy in progress, and that of the previous copy.
const TRACKING_MAX: usize = 2;
/// Ranges per reply.
const LISTED_MAX: usize = 16_384;

/// Makes the snapshot that was just cut track changes.
pub fn track(state: &mut SnapshotState) {
    state.tracking.push(state.epoch);
    if state.tracking.len() > TRACKING_MAX {
        state.tracking.remove(0);
    }
}

/// Records a change of one of an inode's records.
pub fn note(t: &mut Transaction<'_>, state: &mut SnapshotState, ino: Ino) -> Result<(), Abort> {
    for epoch in state.tracking.clone() {
        let version = VersionKey::changed(epoch, ino.0 - ino.0 % CHANGED_RANGE_LEN);
        let key = version.stored_in(t.partition());
        if t.get::<Changed>(key)?.is_none() {
            t.put(key, Some(&Changed {}));
            retain(t, state, epoch, &version.retained(0, Vec::new()));
        }
    }
    Ok(())
}

/// A page of the changed ranges. Fails with `ESTALE` unless the snapshot still tracks changes.
pub fn changed_ranges(records: &dyn Records, page: ChangedRanges) -> Result<Vec<u64>, Abort> {
    let t = Transaction::new(records);
    let epoch = readable(&t, page.snapshot)?.epoch;
    if !state(&t)?.tracking.contains(&epoch) {
        return Err(Errno::ESTALE.into());
    }
    let [first, last] = [page.from, u64::MAX].map(|range| VersionKey::changed(epoch, range));
    records.versions(first, last).take(LISTED_MAX).map(|found| Ok(found?.0.death)).collect()
}
