//! Copies share blocks with their source, and each can be modified or deleted independently.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use curve_api::proto::{
    AllocateFile, CompactFile, CopyRange, Inos, MutationReply, RemoveFile, SetAttributes, SetQuota,
    Slice, WriteFile, mutation::Kind,
};
use curve_metaserver::{
    Errno, Key, ORPHAN_TIMEOUT_NS, attributes, garbage, reserved, shared, slices,
};
use curve_types::{CHUNK_SIZE, Ino};
use proptest::prelude::*;
use prost::Message;

use crate::tree::memory::{Memory, refusal};

const FILES: usize = 3;
/// Most slices per 4 MiB part.
const SLICES_MAX: u64 = 4096;

/// Nonzero bytes by offset.
type Content = BTreeMap<u64, u8>;

/// The contents of a range, rebased to `to`.
fn moved(content: &Content, range: Range<u64>, to: u64) -> Content {
    let begins = range.start;
    content.range(range).map(|(at, byte)| (at - begins + to, *byte)).collect()
}

/// The model of a file.
struct File {
    ino: Ino,
    size: u64,
    content: Content,
}

impl File {
    fn make(memory: &mut Memory, number: usize) -> Self {
        let ino = memory.make(Ino::ROOT, &number.to_string(), libc::S_IFREG | 0o644);
        Self { ino: ino.expect("make"), size: 0, content: Content::new() }
    }

    fn put(&mut self, range: Range<u64>, new: Content) {
        self.size = self.size.max(range.end);
        self.content.retain(|at, _| !range.contains(at));
        self.content.extend(new);
    }
}

/// The files, and the uploaded blocks.
struct Files {
    memory: Memory,
    files: Vec<File>,
    blocks: BTreeMap<u64, Content>,
}

impl Files {
    fn new() -> Self {
        let mut memory = Memory::new();
        let files = (0..FILES).map(|number| File::make(&mut memory, number)).collect();
        Self { memory, files, blocks: BTreeMap::new() }
    }

    fn upload(&mut self, content: Content) -> u64 {
        let block = self.memory.next_block();
        assert!(self.blocks.insert(block, content).is_none(), "{block} was reserved twice");
        block
    }

    fn write(&mut self, file: usize, at: u64, len: u64, first: u8) {
        let byte = |n: u64| first.wrapping_add(n as u8).max(1);
        let written: Content = (0..len).map(|n| (at + n, byte(n))).collect();
        let (mut from, mut slices) = (at, Vec::new());
        while from < at + len {
            let to = ((from / CHUNK_SIZE + 1) * CHUNK_SIZE).min(at + len);
            let block = self.upload(moved(&written, from..to, 7));
            slices.push(Slice {
                at: from,
                len: (to - from) as u32,
                block,
                offset: 7,
                ..Slice::default()
            });
            from = to;
        }
        let request = WriteFile { ino: self.files[file].ino.0, slices, ..WriteFile::default() };
        self.memory.change(Kind::Write(request)).expect("write");
        self.files[file].put(at..at + len, written);
    }

    fn copy(
        &mut self,
        (from, at): (usize, u64),
        (to, new_at): (usize, u64),
        len: u64,
    ) -> Result<MutationReply, Errno> {
        let [ino, new_ino] = [from, to].map(|file| self.files[file].ino.0);
        let request = CopyRange { ino, at, new_ino, new_at, len };
        let reply = self.memory.change(Kind::CopyRange(request))?;
        if reply.copied > 0 {
            let copied = moved(&self.files[from].content, at..at + reply.copied, new_at);
            self.files[to].put(new_at..new_at + reply.copied, copied);
        }
        Ok(reply)
    }

    fn resize(&mut self, file: usize, size: u64) {
        let file = &mut self.files[file];
        let request = SetAttributes { ino: file.ino.0, size: Some(size), ..Default::default() };
        self.memory.change(Kind::SetAttributes(request)).expect("truncate");
        file.content.retain(|at, _| *at < size);
        file.size = size;
    }

    fn clear(&mut self, file: usize, at: u64, len: u64) {
        let file = &mut self.files[file];
        let request = AllocateFile { ino: file.ino.0, at, len, keep_size: false, clear: true };
        self.memory.change(Kind::Allocate(request)).expect("clear");
        file.put(at..at + len, Content::new());
    }

    /// Compacts a part as a mount does.
    fn compact(&mut self, file: usize, part: u64) {
        let File { ino, content, .. } = &self.files[file];
        let (ino, mut before) = (ino.0, self.slices(*ino));
        before.retain(|slice| slice.at / CHUNK_SIZE == part);
        let (Some(first), Some(last)) = (before.first(), before.last()) else { return };
        let (at, end) = (first.at, last.at + u64::from(last.len));
        let content = moved(content, at..end, 0);
        let block = self.upload(content);
        let after =
            Some(Slice { at, len: (end - at) as u32, block, offset: 0, ..Slice::default() });
        let request = CompactFile { updates_inode: true, ino, before, after };
        self.memory.change(Kind::Compact(request)).expect("compact");
    }

    /// Deletes a file and creates a new one.
    fn replace(&mut self, file: usize) {
        let removed = RemoveFile { parent: Ino::ROOT.0, name: file.to_string().into() };
        self.memory.change(Kind::Unlink(removed)).expect("remove");
        self.memory.now_ns += ORPHAN_TIMEOUT_NS;
        let inos = vec![self.files[file].ino.0];
        self.memory.change(Kind::DeleteOrphans(Inos { inos })).expect("delete");
        self.files[file] = File::make(&mut self.memory, file);
    }

    fn slices(&self, ino: Ino) -> Vec<Slice> {
        refusal(slices(&self.memory, ino, 0, u64::MAX, usize::MAX)).expect("read")
    }

    fn garbage(&self) -> Vec<u64> {
        refusal(garbage(&self.memory, 0, 0, i64::MAX, usize::MAX)).expect("list")
    }

    /// Checks the contents, that each block is referenced, garbage or reserved, and the refcounts.
    fn check(&self) {
        let mut parts = BTreeSet::new();
        for File { ino, size, content } in &self.files {
            let mut found = Content::new();
            for Slice { at, len, block, offset, .. } in self.slices(*ino) {
                let offset = u64::from(offset);
                found.extend(moved(&self.blocks[&block], offset..offset + u64::from(len), at));
                parts.insert((block, *ino, at / CHUNK_SIZE));
            }
            assert_eq!(found, *content, "in {ino}");
            let attributes = refusal(attributes(&self.memory, *ino)).expect("it is there");
            assert_eq!(attributes.size, *size, "of {ino}");
        }
        let mut needed = BTreeMap::<u64, u64>::new();
        parts.into_iter().for_each(|(block, ..)| *needed.entry(block).or_default() += 1);

        let noted = self.memory.records.iter().filter_map(|(key, record)| match key {
            Key::Shared(_, block) => Some((*block, u64::decode(record.clone()).expect("a count"))),
            _ => None,
        });
        let noted: BTreeMap<u64, u64> = noted.collect();
        let listed = refusal(shared(&self.memory, 0, 0, usize::MAX)).expect("list");
        assert!(listed.iter().eq(noted.keys()) && listed.iter().all(|b| needed.contains_key(b)));
        for (block, parts) in &needed {
            // A block without a refcount record has one reference.
            assert_eq!(noted.get(block).unwrap_or(&1), parts, "need {block}");
        }

        let reserved = refusal(reserved(&self.memory, 0, 0, usize::MAX)).expect("list");
        let next = *reserved.last().expect("the first unreserved block");
        let mut all: Vec<u64> = needed.into_keys().chain(self.garbage()).chain(reserved).collect();
        all.sort_unstable();
        assert!(all.iter().copied().eq(0..=next), "one is missing, or two things: {all:?}");
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write((usize, u64), u64, u8),
    Copy((usize, u64), (usize, u64), u64),
    Resize((usize, u64)),
    Clear((usize, u64), u64),
    Compact(usize, u64),
    Replace(usize),
}

/// Offsets near part boundaries.
fn place() -> impl Strategy<Value = u64> {
    (0u64..3, 0u64..40).prop_map(|(part, near)| (part * CHUNK_SIZE + near).saturating_sub(20))
}

fn step() -> impl Strategy<Value = Step> {
    let at = || (0..FILES, place());
    let len = || prop_oneof![1u64..40, place().prop_map(|place| place + 1)];
    prop_oneof![
        4 => (at(), 1u64..25, any::<u8>()).prop_map(|(at, len, byte)| Step::Write(at, len, byte)),
        4 => (at(), at(), len()).prop_map(|(from, to, len)| Step::Copy(from, to, len)),
        1 => at().prop_map(Step::Resize),
        1 => (at(), len()).prop_map(|(at, len)| Step::Clear(at, len)),
        1 => (0..FILES, 0u64..5).prop_map(|(file, part)| Step::Compact(file, part)),
        1 => (0..FILES).prop_map(Step::Replace),
    ]
}

proptest! {
    #[test]
    fn files_that_share_blocks_are_independent(
        steps in prop::collection::vec(step(), 1..80),
    ) {
        let mut files = Files::new();
        for step in steps {
            match step {
                Step::Write((file, at), len, byte) => files.write(file, at, len, byte),
                Step::Copy(from, to, len) => {
                    let there_is = files.files[from.0].size.saturating_sub(from.1).min(len);
                    let overlaps = from.0 == to.0 && from.1.abs_diff(to.1) < there_is;
                    let expected = if overlaps { Err(Errno::EINVAL) } else { Ok(there_is) };
                    let copied = files.copy(from, to, len).map(|reply| reply.copied);
                    prop_assert_eq!(copied, expected);
                }
                Step::Resize((file, size)) => files.resize(file, size),
                Step::Clear((file, at), len) => files.clear(file, at, len),
                Step::Compact(file, part) => files.compact(file, part),
                Step::Replace(file) => files.replace(file),
            }
            files.check();
        }
    }
}

#[test]
fn a_block_is_garbage_once_its_last_reference_is_dropped() {
    let ways: [fn(&mut Files); FILES] = [
        |files| files.resize(0, 0),
        |files| files.clear(1, 0, CHUNK_SIZE),
        |files| files.replace(2),
    ];
    for first in 0..FILES {
        let mut files = Files::new();
        files.write(0, 10, 20, 1);
        for copy in [1, 2] {
            let reply = files.copy((0, 0), (copy, 5), 100).expect("copy");
            assert_eq!(reply.copied, 30, "there is no more");
        }
        for next in first..first + FILES {
            assert!(files.garbage().is_empty());
            ways[next % FILES](&mut files);
            files.check();
        }
        assert_eq!(files.garbage().len(), 1);
    }
}

#[test]
fn a_copy_changes_only_its_target_and_is_charged_like_a_write() {
    let mut files = Files::new();
    files.write(0, 0, 10, 1);
    let source = |files: &Files| refusal(attributes(&files.memory, files.files[0].ino));
    let before = source(&files);
    let reply = files.copy((0, 4), (1, 100), 50).expect("copy");
    assert_eq!((reply.copied, reply.changed.len()), (6, 1));
    let (changed, now) = (reply.changed[0], files.memory.now_ns);
    assert_eq!((Ino(changed.ino), changed.size), (files.files[1].ino, 106));
    assert_eq!((changed.modified_ns, changed.changed_ns), (now, now));
    assert_eq!(source(&files), before);

    let full = SetQuota { ino: Ino::ROOT.0, bytes_max: 116, inodes_max: 0 };
    files.memory.change(Kind::SetQuota(full)).expect("there is no more");
    assert_eq!(files.copy((0, 0), (2, 0), 1).map(drop), Err(Errno::EDQUOT));
    files.copy((0, 0), (1, 0), 10).expect("it is no longer than before");
    assert_eq!(files.copy((0, 0), (1, i64::MAX as u64), 1).map(drop), Err(Errno::EFBIG));
    files.check();
}

#[test]
fn a_long_file_is_copied_by_several_mutations() {
    let mut files = Files::new();
    (0..1500).for_each(|part| files.write(0, part * CHUNK_SIZE, 1, 1));
    let (mut at, mut changes) = (0, 0);
    while at < files.files[0].size {
        let copied = files.copy((0, at), (1, at), u64::MAX).expect("copy").copied;
        assert!(copied > 0);
        (at, changes) = (at + copied, changes + 1);
    }
    assert_eq!(changes, 3, "each is long enough, and none too long");
    files.check();
}

#[test]
fn a_copy_with_too_many_slices_falls_back_to_copying_data() {
    let mut files = Files::new();
    // A byte, a hole, a byte, and so on.
    files.write(0, 0, 1, 1);
    files.resize(0, 2);
    let mut size = 2;
    while size < 2 * SLICES_MAX {
        let reply = files.copy((0, 0), (0, size), size).expect("copy");
        assert_eq!(reply.copied, size);
        size *= 2;
        assert_eq!(reply.to_compact.is_empty(), size / 2 <= 256);
    }
    assert_eq!(files.copy((0, 0), (0, size), 2).expect("no error").copied, 0);
    files.check();
    files.compact(0, 0);
    assert_eq!(files.copy((0, 0), (0, size), 2).expect("copy").copied, 2);
    files.check();
}
