//! A snapshot is an immutable image of the volume at one moment between its request and its reply.
//! It contains no write that began later, and every write that was acknowledged earlier or that
//! precedes, on any block, another write that it contains.
//!
//! Each block's version is also checked for linearizability: see `Snapshot::reads`.

use std::collections::BTreeMap;

use super::discards::discarded;
use super::versions::{Writes, writes};
use crate::history::{Attachment, Kind, Moment, Op, Snapshot};

impl Snapshot {
    /// The snapshot, expressed as one read per block.
    pub fn reads(&self) -> impl Iterator<Item = Op> + '_ {
        self.found.iter().map(|(block, version)| Op {
            kind: Kind::Read,
            block: *block,
            version: *version,
            epoch: 0,
            begun: self.begun,
            ended: self.ended,
        })
    }
}

pub fn violations(
    ops: &[Op],
    attachments: &[Attachment],
    snapshots: &BTreeMap<String, Snapshot>,
) -> Vec<String> {
    let (writes, discarded) = (writes(ops, attachments), discarded(ops));
    let found = snapshots.iter().filter_map(|(name, snapshot)| {
        // It is unknown when a discarded block became empty.
        let dated = snapshot
            .found
            .iter()
            .filter(|(block, version)| *version > 0 || !discarded.contains(block));
        let why = changed(snapshot).or_else(|| inconsistent_cut(snapshot, dated, &writes))?;
        Some(format!("snapshots: {name}: {why}: {snapshot:?}"))
    });
    found.collect()
}

fn changed(snapshot: &Snapshot) -> Option<String> {
    let mut pairs = snapshot.found.iter().zip(snapshot.found.iter().skip(1));
    let ((block, one), (_, other)) = pairs.find(|(one, other)| one.0 == other.0)?;
    Some(format!("block {block} was {one} and {other}"))
}

fn inconsistent_cut<'a>(
    snapshot: &Snapshot,
    found: impl Iterator<Item = &'a (u64, u64)>,
    writes: &Writes,
) -> Option<String> {
    let (mut from, mut upto) = (snapshot.begun, snapshot.ended.unwrap_or(Moment::MAX));
    for (block, version) in found {
        let none = BTreeMap::new();
        let versions = writes.get(block).unwrap_or(&none);
        // The linearizability check reports versions that were never written.
        let (begun, settled) = versions.get(version).map_or((0, 0), |w| (w.begun, w.settled));
        let later = versions.values().filter(|other| other.has_effect && other.begun > settled);
        from = from.max(begun);
        upto = later.map(|later| later.settled).fold(upto, Moment::min);
    }
    (upto < from)
        .then(|| format!("matches no single moment: not before {from}, and not after {upto}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(block: u64, version: u64, begun: Moment, ended: Option<Moment>) -> Op {
        Op { kind: Kind::Write, block, version, epoch: 1, begun, ended }
    }

    fn count(ops: &[Op], begun: Moment, ended: Moment, found: &[(u64, u64)]) -> usize {
        let found = found.iter().copied().collect();
        let snapshot = Snapshot { begun, ended: Some(ended), found };
        let snapshots = BTreeMap::from([("volume@1".to_owned(), snapshot)]);
        violations(ops, &[Attachment { epoch: 1, since: 0 }], &snapshots).len()
    }

    #[test]
    fn a_snapshot_of_one_moment_is_accepted() {
        let ops = [write(7, 1, 1, Some(2)), write(7, 2, 4, Some(6)), write(8, 3, 5, None)];
        assert_eq!(count(&ops, 3, 9, &[(7, 1), (8, 0)]), 0);
        assert_eq!(count(&ops, 3, 9, &[(7, 2), (8, 0)]), 0);
        // The unacknowledged write may have come first.
        assert_eq!(count(&ops, 3, 9, &[(7, 1), (8, 3)]), 0);
    }

    #[test]
    fn one_that_is_too_old_too_new_of_two_moments_or_changed_is_found() {
        let ops = [write(7, 1, 1, Some(2)), write(7, 2, 4, Some(5)), write(8, 3, 6, Some(7))];
        assert_eq!(count(&ops, 3, 9, &[(7, 0)]), 1, "too old");
        assert_eq!(count(&ops, 1, 3, &[(7, 2)]), 1, "too new");
        assert_eq!(count(&ops, 3, 9, &[(7, 1), (8, 3)]), 1, "of two moments");
        assert_eq!(count(&ops, 3, 9, &[(7, 1), (7, 2)]), 1, "changed");
    }
}
