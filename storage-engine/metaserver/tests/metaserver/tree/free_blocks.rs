//! A file system that keeps overwriting data does not run out of block numbers.

use std::collections::BTreeMap;

use curve_api::proto::{ForgetBlocks, ReserveBlocks, Slice, WriteFile, mutation::Kind};
use curve_metaserver::{Key, QUARANTINE_NS, REUSED_FROM, garbage};
use curve_types::Ino;
use prost::Message;

use crate::tree::memory::{Memory, refusal};

#[test]
fn numbers_are_reused_only_a_day_after_their_deletion() {
    let mut memory = Memory::new();
    memory.records.insert(Key::BlockCounter(Ino(0)), REUSED_FROM.encode_to_vec().into());
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make").0;
    let mut usable_from = BTreeMap::new();
    for round in 0..200 {
        let reply = memory.change(Kind::ReserveBlocks(ReserveBlocks::default())).expect("reserve");
        let reserved = (0..64).filter(|n| reply.skipped_blocks & 1 << n == 0);
        for (nth, block) in reserved.map(|n| reply.first_block + n).enumerate() {
            assert!(usable_from.insert(block, i64::MAX).is_none_or(|from| from <= memory.now_ns));
            // One block of each round is never overwritten.
            let slices = vec![Slice {
                at: if nth == 5 { round + 1 } else { 0 },
                len: 1,
                block,
                ..Slice::default()
            }];
            memory
                .change(Kind::Write(WriteFile { ino, slices, ..WriteFile::default() }))
                .expect("write");
        }
        let blocks = refusal(garbage(&memory, 0, 0, i64::MAX, usize::MAX)).expect("list");
        usable_from.extend(blocks.iter().map(|block| (*block, memory.now_ns + QUARANTINE_NS)));
        memory
            .change(Kind::ForgetBlocks(ForgetBlocks { blocks, may_reuse: true }))
            .expect("forget");
        memory.now_ns += QUARANTINE_NS / 10;
    }
    assert!(usable_from.len() <= 13 * 64, "{} numbers", usable_from.len());
}
