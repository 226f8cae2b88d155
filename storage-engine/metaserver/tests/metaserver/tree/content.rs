//! Files contain the last data written, and every block is referenced or garbage.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::file::{FRAGMENTED, RESERVATION_TTL};
use curve_api::proto::{
    CompactFile, Expired, ForgetBlocks, Mutation, RecordStamp, ReserveBlocks, SetAttributes, Slice,
    WriteFile, mutation::Kind,
};
use curve_metaserver::{
    COMPACTION_DELAY_NS, Errno, attributes, fragmented, garbage, reserved, slices,
};
use curve_types::{CHUNK_SIZE, Ino};
use proptest::prelude::*;

use crate::tree::memory::{Memory, refusal};

/// A file, a model of its contents, and the uploaded blocks.
pub struct File {
    pub memory: Memory,
    pub ino: Ino,
    size: u64,
    /// Bytes that are not zero.
    bytes: BTreeMap<u64, u8>,
    /// Each block is filled with one value.
    blocks: BTreeMap<u64, u8>,
}

impl File {
    pub fn new() -> Self {
        let mut memory = Memory::new();
        let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o644).expect("make");
        let (bytes, blocks) = <(BTreeMap<_, _>, BTreeMap<_, _>)>::default();
        Self { memory, ino, size: 0, bytes, blocks }
    }

    fn upload(&mut self, value: u8) -> u64 {
        let block = self.memory.next_block();
        assert!(self.blocks.insert(block, value).is_none(), "{block} was reserved twice");
        block
    }

    pub fn write(&mut self, at: u64, len: u64, value: u8) {
        let (mut from, mut found) = (at, Vec::new());
        while from < at + len {
            let to = ((from / CHUNK_SIZE + 1) * CHUNK_SIZE).min(at + len);
            let block = self.upload(value);
            found.push(Slice {
                at: from,
                len: (to - from) as u32,
                block,
                offset: 7,
                ..Slice::default()
            });
            from = to;
        }
        let request = WriteFile { ino: self.ino.0, slices: found, ..WriteFile::default() };
        let reply = self.memory.change(Kind::Write(request)).expect("write");
        self.bytes.extend((at..at + len).map(|place| (place, value)));
        self.size = self.size.max(at + len);
        assert_eq!(reply.changed[0].size, self.size);
    }

    /// Compacts a part as a mount does.
    fn compact(&mut self, part: u64) {
        let (from, to) = (part * CHUNK_SIZE, CHUNK_SIZE);
        let found = refusal(slices(&self.memory, self.ino, from, to, 1)).expect("read");
        let before: Vec<Slice> = found.into_iter().filter(|slice| slice.at / to == part).collect();
        let (Some(first), Some(last)) = (before.first(), before.last()) else { return };
        let (at, end) = (first.at, last.at + u64::from(last.len));
        // Test blocks have one value, so only a uniform part can be compacted.
        let value = self.bytes[&at];
        if (at..end).any(|place| self.bytes.get(&place) != Some(&value)) {
            return;
        }
        let block = self.upload(value);
        let after =
            Some(Slice { at, len: (end - at) as u32, block, offset: 0, ..Slice::default() });
        let request = CompactFile { updates_inode: true, ino: self.ino.0, before, after };
        self.memory.change(Kind::Compact(request.clone())).expect("compact");
        assert_eq!(self.memory.change(Kind::Compact(request)).map(|_| ()), Err(Errno::EAGAIN));
    }

    /// Compacts two slices while a third is appended.
    fn compact_beside_an_append(&mut self) {
        let found = refusal(slices(&self.memory, self.ino, 0, CHUNK_SIZE, 9)).expect("read");
        let [first, second] = &found[..] else { panic!("{found:?}") };
        self.write(self.size, 10, 7);
        let block = self.upload(7);
        let after = Some(Slice { len: first.len + second.len, block, offset: 0, ..first.clone() });
        let request = CompactFile { updates_inode: true, ino: self.ino.0, before: found, after };
        self.memory.change(Kind::Compact(request)).expect("compact");
    }

    fn resize(&mut self, size: u64) {
        let request = SetAttributes { ino: self.ino.0, size: Some(size), ..Default::default() };
        self.memory.change(Kind::SetAttributes(request)).expect("truncate");
        self.bytes.retain(|place, _| *place < size);
        self.size = size;
    }

    fn check(&self) {
        let all = refusal(slices(&self.memory, self.ino, 0, u64::MAX, usize::MAX)).expect("read");
        let mut bytes = BTreeMap::new();
        for Slice { at, len, block, .. } in &all {
            for place in *at..at + u64::from(*len) {
                assert!(bytes.insert(place, self.blocks[block]).is_none(), "{place} twice");
            }
        }
        assert_eq!(bytes, self.bytes);
        let attributes = curve_metaserver::attributes(&self.memory, self.ino).expect("attributes");
        assert_eq!(attributes.data_len, bytes.len() as u64);
        let used: BTreeSet<u64> = all.iter().map(|slice| slice.block).collect();
        let unused = refusal(garbage(&self.memory, 0, 0, i64::MAX, usize::MAX)).expect("list");
        let unused: BTreeSet<u64> = unused.into_iter().collect();
        assert!(used.is_disjoint(&unused));
        // Each block number is in exactly one state: reserved, then used, then garbage.
        let reserved = refusal(reserved(&self.memory, 0, 0, usize::MAX)).expect("list");
        let next = *reserved.last().expect("the first unreserved block");
        let all: Vec<u64> = reserved.into_iter().chain(used).chain(unused).collect();
        assert_eq!(all.len() as u64, next + 1);
        assert_eq!(BTreeSet::from_iter(all), (0..=next).collect());
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(u64, u64, u8),
    Resize(u64),
    Compact(u64),
}

/// Offsets near part boundaries.
fn place() -> impl Strategy<Value = u64> {
    (0u64..3, 0u64..40).prop_map(|(part, near)| (part * CHUNK_SIZE + near).saturating_sub(20))
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (place(), 1u64..25, 1u8..).prop_map(|(at, len, value)| Step::Write(at, len, value)),
        1 => place().prop_map(Step::Resize),
        1 => (0u64..3).prop_map(Step::Compact),
    ]
}

proptest! {
    #[test]
    fn the_last_write_wins_and_no_block_leaks(steps in prop::collection::vec(step(), 1..80)) {
        let mut file = File::new();
        for step in steps {
            match step {
                Step::Write(at, len, value) => file.write(at, len, value),
                Step::Resize(size) => file.resize(size),
                Step::Compact(part) => file.compact(part),
            }
            file.check();
        }
    }
}

#[test]
fn an_append_does_not_prevent_compaction() {
    let mut file = File::new();
    file.write(0, 10, 7);
    file.write(10, 10, 7);
    file.compact_beside_an_append();
    file.check();
}

#[test]
fn an_idle_fragmented_file_is_due_until_it_is_compacted() {
    let mut file = File::new();
    let due = |file: &File, later: i64| {
        refusal(fragmented(&file.memory, file.memory.now_ns + later, 9)).expect("list")
    };
    (0..FRAGMENTED).for_each(|_| file.write(file.size, 10, 7));
    assert_eq!(due(&file, COMPACTION_DELAY_NS), []);
    file.write(file.size, 10, 7);
    assert_eq!(due(&file, COMPACTION_DELAY_NS - 1), []);
    let [before] = due(&file, COMPACTION_DELAY_NS)[..] else { panic!("one") };
    assert_eq!(before.ino, file.ino.0);
    file.write(file.size, 10, 7);
    file.memory.change(Kind::ForgetFragmented(before)).expect("forget");
    let [again] = due(&file, COMPACTION_DELAY_NS)[..] else { panic!("it was written meanwhile") };
    file.compact(0);
    file.memory.change(Kind::ForgetFragmented(again)).expect("forget");
    assert_eq!(due(&file, COMPACTION_DELAY_NS), []);
    file.check();
}

#[test]
fn an_uploaded_block_is_garbage_only_once_its_reservation_expires() {
    let mut file = File::new();
    let reserved_for = RESERVATION_TTL.as_nanos() as i64;
    let blocks = [file.upload(1), file.upload(1)];
    for (block, later, is_over) in [(blocks[0], reserved_for - 100, false), (blocks[1], 100, true)]
    {
        file.memory.now_ns += later;
        file.memory.change(Kind::ReserveBlocks(ReserveBlocks::default())).expect("reserve");
        let unused = refusal(garbage(&file.memory, 0, 0, i64::MAX, usize::MAX)).expect("list");
        let slices = vec![Slice { at: 0, len: 5, block, offset: 0, ..Slice::default() }];
        let request = WriteFile { ino: file.ino.0, slices, ..WriteFile::default() };
        let is_refused = file.memory.change(Kind::Write(request)).is_err();
        assert_eq!((unused.contains(&block), is_refused), (is_over, is_over));
    }
}

#[test]
fn with_the_leaders_list_the_clock_ends_no_reservation() {
    let mut file = File::new();
    let number = file.upload(1);
    let since_ns = file.memory.now_ns;
    let reserved_for = RESERVATION_TTL.as_nanos() as i64;
    file.memory.now_ns += 2 * reserved_for;
    let mut garbage_after = |kind: Kind, records: Vec<RecordStamp>| {
        let expired = Some(Expired { records, ..Expired::default() });
        file.memory.change(Mutation { expired, ..kind.into() }).expect("execute");
        refusal(garbage(&file.memory, 0, 0, i64::MAX, usize::MAX)).expect("list").len()
    };
    assert_eq!(garbage_after(Kind::ReserveBlocks(ReserveBlocks::default()), Vec::new()), 0);
    let earlier = RecordStamp { number, since_ns: since_ns - 1 };
    assert_eq!(garbage_after(Kind::ExpireReservations(true), vec![earlier]), 0);
    let listed = RecordStamp { number, since_ns };
    assert_eq!(garbage_after(Kind::ExpireReservations(true), vec![listed]), 64);
    let next = RecordStamp { number: number + 64, since_ns: since_ns + 2 * reserved_for + 1 };
    assert_eq!(garbage_after(Kind::ReserveBlocks(ReserveBlocks::default()), vec![next]), 128);
}

#[test]
fn a_file_keeps_the_reported_mtime_unless_another_mount_changed_it() {
    let mut file = File::new();
    let mut write = |before_ns, shown_ns| {
        let block = file.upload(1);
        let slices = vec![Slice { at: 0, len: 5, block, offset: 0, ..Slice::default() }];
        let ino = file.ino.0;
        let request = WriteFile { ino, slices, shown_ns, before_ns, ..WriteFile::default() };
        let changed = file.memory.change(Kind::Write(request)).expect("write").changed[0];
        assert!(changed.changed_ns >= changed.modified_ns);
        changed.modified_ns
    };
    let first = write(0, 0);
    assert_eq!(write(first, first + 7), first + 7);
    let later = write(first, first + 8);
    assert!(![first, first + 7, first + 8].contains(&later), "{later} is another time");
    let (late, hour) = (later + 9, 3_600_000_000_000);
    assert!(write(later, later + hour) < late + hour / 2, "its clock is wrong");
}

#[test]
fn a_late_commit_stores_the_time_of_its_write_and_keeps_a_later_utime() {
    const HOUR: i64 = 3_600_000_000_000;
    let write = |file: &mut File, before_ns, shown_ns| {
        let (ino, appended) = (file.ino.0, "data".into());
        let timed = WriteFile { shown_ns, before_ns, keeps_write_time: true, ..Default::default() };
        let request = WriteFile { ino, appended, ..timed };
        file.memory.change(Kind::Write(request)).expect("write").changed[0].version()
    };
    let mut file = File::new();
    let created = attributes(&file.memory, file.ino).expect("it exists").modified_ns;
    file.memory.now_ns += HOUR;
    let first = write(&mut file, created, created + 5);
    assert_eq!((first.modified_ns, first.changed_ns), (created + 5, created + 5));

    let overtaken = write(&mut file, created, created + 2);
    assert_eq!(overtaken.modified_ns, first.modified_ns + 1, "it must change, but not go back");

    let utime = SetAttributes { ino: file.ino.0, modified_ns: Some(7), ..Default::default() };
    let set = file.memory.change(Kind::SetAttributes(utime)).expect("utime").changed[0];
    let earlier = write(&mut file, overtaken.modified_ns, set.changed_ns - 9);
    assert_eq!((earlier.modified_ns, earlier.changed_ns), (7, set.changed_ns + 1));
    let later = write(&mut file, overtaken.modified_ns, set.changed_ns + 9);
    assert_eq!(later.modified_ns, set.changed_ns + 9);

    for skew in [-HOUR / 2, HOUR / 2] {
        let stored = write(&mut file, later.modified_ns, later.modified_ns + skew).modified_ns;
        assert!(stored.abs_diff(file.memory.now_ns) < HOUR as u64 / 100, "its clock is wrong");
    }
}

#[test]
fn only_reserved_blocks_can_be_committed_and_only_once() {
    let mut file = File::new();
    let write = |file: &mut File, slices: &[(u64, u64)]| {
        let slice = |(at, block): &(u64, u64)| Slice {
            at: *at,
            len: 5,
            block: *block,
            offset: 0,
            ..Slice::default()
        };
        let request = WriteFile {
            ino: file.ino.0,
            slices: slices.iter().map(slice).collect(),
            ..WriteFile::default()
        };
        file.memory.change(Kind::Write(request)).map(|reply| reply.changed[0].size)
    };
    assert_eq!(write(&mut file, &[(0, 3)]), Err(Errno::EINVAL), "not reserved");
    let block = file.upload(1);
    assert_eq!(write(&mut file, &[(CHUNK_SIZE - 1, block)]), Err(Errno::EINVAL), "across parts");
    assert_eq!(write(&mut file, &[(0, block), (CHUNK_SIZE, block)]), Err(Errno::EINVAL), "in two");
    assert_eq!(write(&mut file, &[(i64::MAX as u64, block)]), Err(Errno::EFBIG));
    assert_eq!(write(&mut file, &[(0, block), (10, block)]), Ok(15));
    assert_eq!(write(&mut file, &[(20, block)]), Err(Errno::EINVAL), "again");
    file.resize(0);
    let listed = |file: &File| refusal(garbage(&file.memory, 0, 0, i64::MAX, 10)).expect("list");
    assert_eq!(listed(&file), [block]);
    file.memory
        .change(Kind::ForgetBlocks(ForgetBlocks { may_reuse: false, blocks: vec![block] }))
        .expect("deleted");
    assert!(listed(&file).is_empty());
}
