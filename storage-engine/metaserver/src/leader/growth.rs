//! Keeps one quota directory, such as a claim, from filling a records disk for all others.
//!
//! While a disk is nearly full, each directory with a quota may grow by a part of the remaining
//! headroom. That part shrinks with the headroom, so no number of partitions, leaders or runaway
//! directories uses all of it. The leader keeps this state in memory, and a new one starts afresh.

use std::collections::HashMap;

use curve_api::file::mutation::Kind;
use curve_api::proto::ImportEntry;
use curve_types::{CHUNK_SIZE, Ino, VolumeId};

use crate::ops::imported::PARTS_MAX;
use crate::ops::quota;
use crate::ops::transaction::Transaction;
use crate::record::Quota;
use crate::record::access::Records;

/// A directory may grow by the headroom divided by this.
const HEADROOM_PARTS: u64 = 4;
/// The records of an inode and its first name.
const INODE_BYTES: i64 = 400;
/// The record of a further name, without its text.
const LINK_BYTES: i64 = 64;

#[derive(Default)]
pub struct Growth(HashMap<(VolumeId, u16, u64), Account>);

struct Account {
    /// What the counters of the quota amounted to when the disk became nearly full.
    counted_before: i64,
    /// Bytes since then that no quota counts: names, further links, targets, and clones.
    uncounted: i64,
}

impl Growth {
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Accounts for a mutation of a partition. Returns false if its directory has used up its part.
    pub fn admit(
        &mut self,
        volume: VolumeId,
        records: &dyn Records,
        kind: &Kind,
        headroom: u64,
    ) -> bool {
        let Some((owner, counted, added)) = charge(records, kind) else { return true };
        let new = Account { counted_before: counted, uncounted: 0 };
        let account = self.0.entry((volume, records.partition(), owner)).or_insert(new);
        let grown = counted - account.counted_before + account.uncounted;
        let is_admitted = added < 0 || grown <= (headroom / HEADROOM_PARTS) as i64;
        if is_admitted {
            account.uncounted = (account.uncounted + added).max(0);
        }
        is_admitted
    }
}

/// The quota directory or the cloned snapshot that a mutation is charged to, the bytes of records
/// that the quota's counters show, and the further bytes that the mutation adds.
fn charge(records: &dyn Records, kind: &Kind) -> Option<(u64, i64, i64)> {
    let t = Transaction::new(records);
    let len = |text: &[u8]| text.len() as i64;
    let (ino, added) = match kind {
        Kind::CloneFiles(clone) => {
            return Some((clone.snapshot, 0, clone.entries.len() as i64 * INODE_BYTES));
        }
        Kind::ImportFiles(import) => {
            let parts = |it: &ImportEntry| it.size.div_ceil(CHUNK_SIZE).min(PARTS_MAX) as i64;
            let added = import.entries.iter().map(|it| len(&it.name) + parts(it) * len(&it.source));
            (import.entries.first()?.parent, added.sum())
        }
        Kind::Make(make) => (make.parent, len(&make.name) + len(&make.target)),
        Kind::Link(link) => (link.new_parent, LINK_BYTES + len(&link.new_name)),
        Kind::Unlink(remove) | Kind::Rmdir(remove) => {
            (remove.parent, -LINK_BYTES - len(&remove.name))
        }
        Kind::SetXattr(set) => (set.ino, 0),
        Kind::Delegate(ino) => (ino.0, 0),
        _ => return None,
    };
    // The mutation fails by itself if its inode cannot be read.
    let directory = Ino(t.stored_inode(Ino(ino)).ok()?.quota);
    if directory == Ino::ROOT || directory.0 == 0 {
        return None;
    }
    let share: Quota = t.get(quota::key(t.partition(), directory)).ok()?.unwrap_or_default();
    Some((directory.0, share.inodes * INODE_BYTES + share.xattr_bytes, added))
}
