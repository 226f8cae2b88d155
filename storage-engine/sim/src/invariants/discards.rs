//! A discarded block reads as empty until it is written again, and no other block becomes empty.
//!
//! All discards leave the same content, so a read cannot be attributed to one of them; it is valid
//! if any discard explains it. Writes have unique versions and are checked by `linearizability`.

use std::collections::BTreeSet;

use super::versions::{Write, writes};
use crate::history::{Attachment, Kind, Op};

/// Blocks with a discard, which may be empty even after their first write.
pub fn discarded(ops: &[Op]) -> BTreeSet<u64> {
    ops.iter().filter(|op| op.kind == Kind::Discard).map(|op| op.block).collect()
}

pub fn violations(ops: &[Op], attachments: &[Attachment]) -> Vec<String> {
    let writes = writes(ops, attachments);
    let mut found = Vec::new();
    for block in discarded(ops) {
        let writes = writes.get(&block).cloned().unwrap_or_default();
        let of_block = || ops.iter().filter(|op| op.block == block);
        let discards = of_block().filter(|op| op.kind == Kind::Discard);
        let new = Write { begun: 0, settled: 0, has_effect: true };
        let empty: Vec<Write> =
            discards.map(|op| Write::of(op, attachments)).chain([new]).collect();
        for read in of_block().filter(|op| op.kind == Kind::Read) {
            let Some(ended) = read.ended else { continue };
            let is_between = |one: &Write, later: &Write| {
                later.has_effect && later.begun > one.settled && later.settled < read.begun
            };
            let is_sound = match writes.get(&read.version) {
                Some(write) => !empty.iter().any(|discard| is_between(write, discard)),
                None => empty.iter().any(|discard| {
                    discard.begun < ended
                        && !writes.values().any(|write| is_between(discard, write))
                }),
            };
            if !is_sound {
                found.push(format!("discards: block {block}: {read:?}, after {empty:?}"));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discard_that_is_undone_or_comes_by_itself_is_found() {
        let op =
            |kind, version, begun, ended| Op { kind, block: 7, version, epoch: 1, begun, ended };
        let (write, discard) = (op(Kind::Write, 1, 1, Some(2)), op(Kind::Discard, 0, 5, Some(6)));
        let unknown = Op { ended: None, ..discard };
        let read = |version, begun| op(Kind::Read, version, begun, Some(begun + 1));
        let count = |ops: &[Op]| violations(ops, &[Attachment { epoch: 1, since: 0 }]).len();
        assert_eq!(count(&[write, discard, read(1, 3), read(0, 7)]), 0);
        assert_eq!(count(&[write, unknown, read(1, 7), read(0, 9)]), 0);
        assert_eq!(count(&[write, discard, read(1, 7)]), 1, "undone");
        assert_eq!(count(&[write, discard, read(0, 3)]), 1, "too early");
        let again = op(Kind::Write, 2, 7, Some(8));
        assert_eq!(count(&[write, discard, again, read(0, 9)]), 1, "a lost write");
    }
}
