//! The queue of files to compact. A file is marked by the write that fragments it and stays marked
//! until it is compacted, so the compactor may crash at any time.

use curve_api::proto::FragmentedFile;
use curve_types::Ino;

use crate::Key;
use crate::ops::transaction::Transaction;
use crate::record::Fragmented;
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;

/// Compaction waits this long after a write, because compacting an active file is wasted work.
pub const COMPACTION_DELAY_NS: i64 = 30_000_000_000;

fn key(ino: Ino) -> Key {
    Key::Fragmented(of_partition(ino.partition()), ino.number())
}

pub fn mark(t: &mut Transaction<'_>, now: i64, ino: Ino) {
    t.put(key(ino), Some(&Fragmented { since_ns: now }));
}

/// Clears the mark, unless the file was marked again in the meantime.
pub fn unmark(t: &mut Transaction<'_>, file: &FragmentedFile) -> Result<(), Abort> {
    let key = key(Ino(file.ino));
    if t.get(key)? == Some(Fragmented { since_ns: file.since_ns }) {
        t.put::<Fragmented>(key, None);
    }
    Ok(())
}

/// Lists the files that are due for compaction. Some may have been deleted.
pub fn fragmented(
    records: &dyn Records,
    now: i64,
    count_max: usize,
) -> Result<Vec<FragmentedFile>, Abort> {
    let (partition, mut due) = (records.partition(), Vec::new());
    for found in Transaction::new(records).range(key(of_partition(partition))) {
        let (number, Fragmented { since_ns }) = found?;
        if since_ns.saturating_add(COMPACTION_DELAY_NS) <= now {
            due.push(FragmentedFile { ino: Ino::new(partition, number).0, since_ns });
        }
        if due.len() >= count_max {
            break;
        }
    }
    Ok(due)
}
