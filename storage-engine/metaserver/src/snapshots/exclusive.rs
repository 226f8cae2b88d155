//! Counts the file data that `purge` would free if a snapshot were dropped now.

use std::collections::BTreeMap;

use curve_api::proto::SnapshotPosition;

use super::{readable, scope};
use crate::Key;
use crate::ops::data::blocks;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Part, Retained};

/// Versions per reply.
const PAGE_LEN: usize = 4096;

/// The bytes in a page of the snapshot's versions, and the next page's position. A block that versions
/// of several pages share is not counted.
pub fn exclusive_bytes(
    records: &dyn Records,
    from: SnapshotPosition,
) -> Result<(u64, Option<u64>), Abort> {
    let t = Transaction::new(records);
    let epoch = readable(&t, from.snapshot)?.epoch;
    let mut versions =
        t.range::<Retained>(Key::Retained(of_partition(t.partition()), epoch, from.position));
    let (mut bytes, mut references) = (0, BTreeMap::<u64, u64>::new());
    for found in versions.by_ref().take(PAGE_LEN) {
        let (_, retained) = found?;
        let version = VersionKey::listed_in(&retained);
        if version.is_part() && scope::newest(&t, &retained.scopes, epoch - 1)? <= retained.birth {
            let part: Part = t.get(version.stored_in(t.partition()))?.unwrap_or_default();
            bytes += part.inline_len();
            part.block_lens()
                .into_keys()
                .for_each(|block| *references.entry(block).or_default() += 1);
        }
    }
    for (block, count) in references {
        bytes += blocks::freed_by_release(&t, block, count)?;
    }
    Ok((bytes, versions.next().transpose()?.map(|(position, _)| position)))
}
