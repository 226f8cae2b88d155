//! Snapshots of directory trees: the steps that take one in a partition, and that drop it.
//!
//! Each cut starts a new *epoch* of the partition. `preserve` stamps records with the epoch of their
//! last change, and saves a record's old *version* if a snapshot in its `scope` can see it. `view`
//! reads a snapshot, `purge` frees the versions of a dropped one, `exclusive` counts them,
//! `catalog` keeps the names, and
//! `changes` tells a metadata copy what it must read again. `clone` copies a snapshot's inodes, and
//! `export` and `import` take its records to and from a metadata copy.
//!
//! A client takes a snapshot in these steps, each in all partitions before the next:
//!
//! 1. `begin`, in the root's partition, registers an id. Unless that gets a name in time, the
//!    collector drops it everywhere, so the client may die at any step.
//! 2. `prepare` denies new delegations in the tree. The client recalls the others, which
//!    `leader::delegations` lists.
//! 3. `freeze` blocks changes to the tree and new record locks. The client resolves the intents
//!    that have locks, so that no mutation is committed in only some of its partitions.
//! 4. `cut` starts the epoch and unblocks. A change that arrives after `SNAPSHOT_FREEZE_MAX` ends
//!    the freeze and fails the cut. If all cuts succeed, all partitions were frozen at one instant.
//!    The root's partition is cut first: a drop that follows then also follows every `prepare`.

pub mod catalog;
pub mod changes;
pub mod clone;
pub mod exclusive;
pub mod export;
pub mod import;
pub mod preserve;
pub mod purge;
pub mod scope;
pub mod view;

use curve_api::file::SNAPSHOTS_MAX;
use curve_api::proto::PrepareSnapshot;
use curve_types::Ino;

use crate::ops::record_locks;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Inode, PendingSnapshot, Snapshot, SnapshotDue, SnapshotState};
use crate::{Errno, Key};

/// How long delegations stay denied. Longer than the recall of one from an unresponsive mount.
const PREPARED_FOR_NS: u64 = 60_000_000_000;
/// A snapshot without a name is dropped after this long.
pub const UNNAMED_TIMEOUT_NS: i64 = 120_000_000_000;
/// Snapshots in progress. Every mutation reads their list.
const PENDING_MAX: usize = 256;
/// Ids per reply.
const IDS_MAX: usize = 4096;

fn state_key(partition: u16) -> Key {
    Key::SnapshotState(of_partition(partition))
}

fn key(t: &Transaction<'_>, id: u64) -> Key {
    Key::Snapshot(of_partition(t.partition()), id)
}

fn due_key(t: &Transaction<'_>, id: u64) -> Key {
    Key::SnapshotDue(of_partition(t.partition()), id)
}

fn state(t: &Transaction<'_>) -> Result<SnapshotState, Abort> {
    Ok(t.get(state_key(t.partition()))?.unwrap_or_default())
}

fn put_state(t: &mut Transaction<'_>, state: &SnapshotState) {
    t.put(state_key(t.partition()), (*state != SnapshotState::default()).then_some(state));
}

fn is_root_partition(t: &Transaction<'_>) -> bool {
    t.partition() == Ino::ROOT.partition()
}

/// The snapshot with this id, if it is cut and not dropped.
fn readable(t: &Transaction<'_>, id: u64) -> Result<Snapshot, Abort> {
    let found = t.get::<Snapshot>(key(t, id))?;
    Ok(found.filter(|found| found.epoch != 0 && !found.is_dropped).ok_or(Errno::ESTALE)?)
}

/// Registers a new snapshot under an unused inode number.
pub fn begin(t: &mut Transaction<'_>, now: i64, id: Ino) -> Result<(), Abort> {
    if !is_root_partition(t) {
        return Err(Errno::EINVAL.into());
    }
    if scope::epochs(t, scope::ANY)?.len() >= SNAPSHOTS_MAX {
        return Err(Errno::EMLINK.into());
    }
    t.put(key(t, id.0), Some(&Snapshot::default()));
    t.put(due_key(t, id.0), Some(&SnapshotDue { at_ns: now.saturating_add(UNNAMED_TIMEOUT_NS) }));
    Ok(())
}

pub fn prepare(t: &mut Transaction<'_>, now: i64, request: PrepareSnapshot) -> Result<(), Abort> {
    let PrepareSnapshot { id, directory, tracks_changes } = request;
    let mut state = state(t)?;
    state.pending.retain(|pending| !pending.is_abandoned(now));
    let is_new = match t.get::<Snapshot>(key(t, id))? {
        Some(known) => known.epoch == 0 && !known.is_dropped,
        None => !is_root_partition(t),
    };
    if id == 0 || directory == scope::ANY || state.pending.iter().any(|other| other.id == id) {
        return Err(Errno::EINVAL.into());
    }
    if !is_new || state.pending.len() >= PENDING_MAX {
        return Err(Errno::EAGAIN.into());
    }
    state.pending.push(PendingSnapshot {
        id,
        directory,
        since_ns: now,
        is_frozen: false,
        tracks_changes,
    });
    put_state(t, &state);
    Ok(())
}

/// Returns the intents that have locked records in this partition.
pub fn freeze(t: &mut Transaction<'_>, now: i64, id: u64) -> Result<Vec<u64>, Abort> {
    let mut state = state(t)?;
    let is_ready = |pending: &&mut PendingSnapshot| {
        pending.id == id && !pending.is_frozen && !pending.is_abandoned(now)
    };
    let pending = state.pending.iter_mut().find(is_ready).ok_or(Errno::EAGAIN)?;
    pending.is_frozen = true;
    pending.since_ns = now;
    put_state(t, &state);
    let mut intents = Vec::from_iter(record_locks::all(t)?.iter().map(|lock| lock.intent));
    intents.sort_unstable();
    intents.dedup();
    Ok(intents)
}

pub fn cut(t: &mut Transaction<'_>, id: u64) -> Result<(), Abort> {
    let mut state = state(t)?;
    let at = state.pending.iter().position(|pending| pending.id == id && pending.is_frozen);
    let PendingSnapshot { directory, tracks_changes, .. } =
        state.pending.remove(at.ok_or(Errno::EAGAIN)?);
    // No lock is granted during a freeze, so this one belongs to an unresolved intent.
    if !record_locks::all(t)?.is_empty() {
        return Err(Errno::EAGAIN.into());
    }
    if Ino(directory).partition() == t.partition() {
        let inode = t.get::<Inode>(Key::Inode(Ino(directory)))?;
        let inode = inode.filter(|inode| inode.links > 0).ok_or(Errno::ENOENT)?;
        if inode.quota != directory && Ino(directory) != Ino::ROOT {
            return Err(Errno::EINVAL.into());
        }
    }
    state.epoch += 1;
    state.count += 1;
    if tracks_changes {
        changes::track(&mut state);
    }
    t.put(key(t, id), Some(&Snapshot { directory, epoch: state.epoch, ..Snapshot::default() }));
    scope::add(t, directory, state.epoch)?;
    put_state(t, &state);
    Ok(())
}

/// Ends a snapshot's creation or its reads, and queues it for `purge`. Idempotent.
pub fn drop_snapshot(t: &mut Transaction<'_>, id: u64) -> Result<(), Abort> {
    let mut state = state(t)?;
    if state.pending.extract_if(.., |pending| pending.id == id).count() > 0 {
        put_state(t, &state);
    }
    let Some(snapshot) = t.get::<Snapshot>(key(t, id))? else { return Ok(()) };
    if snapshot.names > 0 {
        return Err(Errno::EBUSY.into());
    }
    if state.tracking.extract_if(.., |epoch| *epoch == snapshot.epoch).count() > 0 {
        put_state(t, &state);
    }
    scope::remove(t, snapshot.directory, snapshot.epoch)?;
    t.put(key(t, id), Some(&Snapshot { is_dropped: true, ..snapshot }));
    t.put(due_key(t, id), Some(&SnapshotDue { at_ns: i64::MIN }));
    Ok(())
}

/// Has the purge of the snapshot of this epoch delete a record that is no version of anything.
pub fn keep_with(t: &mut Transaction<'_>, epoch: u64, record: VersionKey) -> Result<(), Abort> {
    let mut state = state(t)?;
    preserve::retain(t, &mut state, epoch, &record.retained(0, Vec::new()));
    put_state(t, &state);
    Ok(())
}

impl PendingSnapshot {
    /// The clock of a new leader may be behind, hence the absolute difference.
    fn is_abandoned(&self, now: i64) -> bool {
        now.abs_diff(self.since_ns) >= PREPARED_FOR_NS
    }
}

/// Some snapshots that the collector must drop and purge.
pub fn due_snapshots(records: &dyn Records, now: i64) -> Result<Vec<u64>, Abort> {
    let (t, mut due) = (Transaction::new(records), Vec::new());
    for found in t.range::<SnapshotDue>(due_key(&t, 0)).take(IDS_MAX) {
        let (id, SnapshotDue { at_ns }) = found?;
        due.extend((at_ns <= now).then_some(id));
    }
    Ok(due)
}

/// A page of the snapshots that the partition knows.
pub fn ids(records: &dyn Records, from: u64) -> Result<Vec<u64>, Abort> {
    let first = key(&Transaction::new(records), from);
    records.range(first).take(IDS_MAX).map(|found| Ok(found?.0)).collect()
}
