//! Derives from the history when each version of a block took effect.

use std::collections::BTreeMap;

use super::fencing::fenced_at;
use crate::history::{Attachment, Kind, Moment, Op};

/// A version of a block.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub begun: Moment,
    /// The write took effect by this moment, if it ever did.
    pub settled: Moment,
    pub has_effect: bool,
}

impl Write {
    /// Bounds a write or discard. It takes effect before its attachment is fenced, or never.
    pub fn of(op: &Op, attachments: &[Attachment]) -> Self {
        let fenced = fenced_at(op, attachments).unwrap_or(Moment::MAX);
        let settled = op.ended.unwrap_or(Moment::MAX).min(fenced);
        Self { begun: op.begun, settled, has_effect: op.ended.is_some() }
    }
}

/// All versions of each block.
pub type Writes = BTreeMap<u64, BTreeMap<u64, Write>>;

pub fn writes(ops: &[Op], attachments: &[Attachment]) -> Writes {
    let mut writes = Writes::new();
    for op in ops.iter().filter(|op| op.kind == Kind::Write) {
        writes.entry(op.block).or_default().insert(op.version, Write::of(op, attachments));
    }
    for op in ops.iter().filter(|op| op.kind == Kind::Read) {
        let write = writes.get_mut(&op.block).and_then(|block| block.get_mut(&op.version));
        if let (Some(write), Some(ended)) = (write, op.ended) {
            write.settled = write.settled.min(ended);
            write.has_effect = true;
        }
    }
    writes
}
