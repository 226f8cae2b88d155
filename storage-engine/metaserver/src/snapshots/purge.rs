//! Frees the versions of a dropped snapshot. Each version is listed under the newest snapshot that
//! sees it, as in the dead lists of ZFS, so a purge costs what has changed since the snapshot. A
//! version that an older snapshot sees moves to the list of that one.

use super::preserve::retain;
use super::{due_key, key, put_state, scope, state};
use crate::ops::data::blocks;
use crate::ops::transaction::Transaction;
use crate::record::access::Abort;
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Part, Retained, Snapshot, SnapshotDue, SnapshotState};
use crate::{Errno, Key};

/// A purge stops after this many writes; it stalls the partition meanwhile.
const WRITTEN_MAX: usize = 1024;

/// One step. The last deletes the snapshot's record.
pub fn purge(t: &mut Transaction<'_>, now: i64, id: u64) -> Result<(), Abort> {
    let snapshot = t.get::<Snapshot>(key(t, id))?.ok_or(Errno::ENOENT)?;
    if !snapshot.is_dropped {
        return Err(Errno::EBUSY.into());
    }
    let (all, mut state) = (of_partition(t.partition()), state(t)?);
    // The cursor skips the tombstones of earlier steps.
    for found in t.range::<Retained>(Key::Retained(all, snapshot.epoch, snapshot.purged)) {
        let (number, retained) = found?;
        if t.len() >= WRITTEN_MAX {
            t.put(key(t, id), Some(&Snapshot { purged: number, ..snapshot }));
            put_state(t, &state);
            return Ok(());
        }
        t.put::<Retained>(Key::Retained(all, snapshot.epoch, number), None);
        match scope::newest(t, &retained.scopes, retained.last_epoch)? {
            owner if owner > retained.birth => retain(t, &mut state, owner, &retained),
            _ => free(t, now, &mut state, VersionKey::listed_in(&retained))?,
        }
    }
    state.count = state.count.saturating_sub((snapshot.epoch != 0).into());
    put_state(t, &state);
    t.put::<Snapshot>(key(t, id), None);
    t.put::<SnapshotDue>(due_key(t, id), None);
    Ok(())
}

fn free(
    t: &mut Transaction<'_>,
    now: i64,
    state: &mut SnapshotState,
    version: VersionKey,
) -> Result<(), Abort> {
    let key = version.stored_in(t.partition());
    if version.is_part() {
        let part: Part = t.get(key)?.unwrap_or_default();
        state.bytes = state.bytes.saturating_sub(part.inline_len());
        part.block_lens().into_keys().try_for_each(|block| blocks::release(t, now, block))?;
    }
    t.put_encoded(key, None);
    Ok(())
}
