//! The names of a file system's snapshots, in the root's partition. A snapshot can have several
//! names, and is dropped with the last.

use curve_api::file::is_snapshot_name;
use curve_api::proto::{FileQuota, FileSnapshot};

use super::{drop_snapshot, due_key, is_root_partition, key, readable};
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::{NameHash, of_partition};
use crate::record::{Snapshot, SnapshotDue, SnapshotName};
use crate::{Errno, Key};

/// Linux's `PATH_MAX`, which also bounds the name of a volume.
const TEXT_LEN_MAX: usize = 4096;
/// Names per reply: 2 MiB at most.
const LISTED_MAX: usize = 256;

fn name_key(t: &Transaction<'_>, name: &str) -> Key {
    Key::SnapshotName(of_partition(t.partition()), NameHash::of(name.as_bytes()))
}

impl SnapshotName {
    fn into_wire(self, position: u64) -> FileSnapshot {
        let Self { name, id, directory, path, created_ns, partitions, volume, .. } = self;
        let Self { bytes_max, inodes_max, bytes, inodes, .. } = self;
        let quota = FileQuota { bytes_max, inodes_max, bytes, inodes, ..FileQuota::default() };
        let quota = Some(FileQuota { ino: directory, ..quota });
        FileSnapshot { name, id, directory, path, created_ns, quota, partitions, volume, position }
    }
}

/// Names a snapshot that is cut in all partitions.
pub fn add(t: &mut Transaction<'_>, request: FileSnapshot) -> Result<(), Abort> {
    let FileSnapshot { name, id, path, created_ns, quota, partitions, volume, .. } = request;
    let is_valid = is_snapshot_name(&name) && path.len().max(volume.len()) <= TEXT_LEN_MAX;
    if !is_valid || !is_root_partition(t) {
        return Err(Errno::EINVAL.into());
    }
    let (name_key, snapshot) = (name_key(t, &name), readable(t, id)?);
    if t.get::<SnapshotName>(name_key)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let FileQuota { bytes_max, inodes_max, bytes, inodes, .. } = quota.unwrap_or_default();
    let named = SnapshotName {
        name,
        id,
        directory: snapshot.directory,
        path,
        created_ns,
        partitions,
        volume,
        bytes_max,
        inodes_max,
        bytes,
        inodes,
    };
    t.put(name_key, Some(&named));
    t.put(key(t, id), Some(&Snapshot { names: snapshot.names + 1, ..snapshot }));
    t.put::<SnapshotDue>(due_key(t, id), None);
    Ok(())
}

pub fn remove(t: &mut Transaction<'_>, name: &str) -> Result<(), Abort> {
    let id = find(t, name)?.id;
    t.put::<SnapshotName>(name_key(t, name), None);
    let snapshot: Snapshot = t.get(key(t, id))?.unwrap_or_default();
    let names = snapshot.names.saturating_sub(1);
    t.put(key(t, id), Some(&Snapshot { names, ..snapshot }));
    if names == 0 { drop_snapshot(t, id) } else { Ok(()) }
}

fn find(t: &Transaction<'_>, name: &str) -> Result<SnapshotName, Abort> {
    let found = t.get::<SnapshotName>(name_key(t, name))?;
    Ok(found.filter(|found| found.name == name).ok_or(Errno::ENOENT)?)
}

pub fn named(records: &dyn Records, name: &str) -> Result<FileSnapshot, Abort> {
    let t = Transaction::new(records);
    Ok(find(&t, name)?.into_wire(name_key(&t, name).number()))
}

/// A page of the names, from a position on.
pub fn list(records: &dyn Records, from: u64) -> Result<Vec<FileSnapshot>, Abort> {
    let from = NameHash::from_number(from);
    if from > NameHash::LAST {
        return Ok(Vec::new());
    }
    let first = Key::SnapshotName(of_partition(records.partition()), from);
    let page = Transaction::new(records).range::<SnapshotName>(first).take(LISTED_MAX);
    page.map(|found| found.map(|(position, named)| named.into_wire(position))).collect()
}
