//! Inline data reads back as written through overwrites, copies, truncation and packing.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::file::INLINE_LEN_MAX;
use curve_api::proto::{
    CopyRange, FileSlices, Mutation, PackFiles, SetAttributes, Slice, WriteBackTag, WriteFile,
    mutation::Kind,
};
use curve_metaserver::{COLD_AFTER_NS, Errno, Key, garbage, inline_bytes, packable, slices};
use curve_types::{CHUNK_SIZE, Ino};
use proptest::prelude::*;

use crate::tree::memory::{Memory, refusal};

/// The model covers each file from here on, across a part boundary.
const BASE: u64 = CHUNK_SIZE - 100;

struct Files {
    memory: Memory,
    models: [(Ino, Vec<u8>); 2],
    blocks: BTreeMap<u64, Vec<u8>>,
    /// What a packer has read, possibly long ago.
    listed: Vec<FileSlices>,
}

fn truncation(ino: Ino, size: u64) -> Kind {
    Kind::SetAttributes(SetAttributes { ino: ino.0, size: Some(size), ..SetAttributes::default() })
}

fn append(ino: Ino, data: Vec<u8>) -> Kind {
    Kind::Write(WriteFile { ino: ino.0, appended: data.into(), ..WriteFile::default() })
}

fn put(model: &mut Vec<u8>, at: usize, data: &[u8]) {
    model.resize(model.len().max(at + data.len()), 0);
    model[at..][..data.len()].copy_from_slice(data);
}

impl Files {
    fn new() -> Self {
        let mut memory = Memory::new();
        let models = ["a", "b"].map(|name| {
            let ino = memory.make(Ino::ROOT, name, libc::S_IFREG).expect("make");
            memory.change(truncation(ino, BASE)).expect("extend");
            (ino, Vec::new())
        });
        Self { memory, models, blocks: BTreeMap::new(), listed: Vec::new() }
    }

    fn step(&mut self, kind: u8, file: usize, at: usize, data: Vec<u8>) {
        let ((other, source), (ino, model)) =
            (self.models[1 - file].clone(), &mut self.models[file]);
        let mutation = match kind {
            0 => {
                model.extend(&data);
                append(*ino, data)
            }
            1 => {
                model.resize(at, 0);
                truncation(*ino, BASE + at as u64)
            }
            2 if !source.is_empty() => {
                put(model, at, &source);
                Kind::CopyRange(CopyRange {
                    ino: other.0,
                    at: BASE,
                    new_ino: ino.0,
                    new_at: BASE + at as u64,
                    len: 1 << 20,
                })
            }
            3 => {
                self.listed = refusal(packable(&self.memory, i64::MAX, 0)).expect("list");
                return;
            }
            4 => {
                let (block, files) = (self.memory.next_block(), self.listed.clone());
                self.blocks.insert(
                    block,
                    files
                        .iter()
                        .flat_map(|file| &file.slices)
                        .flat_map(|slice| slice.data.clone())
                        .collect(),
                );
                Kind::Pack(PackFiles { block, files })
            }
            _ => {
                put(model, at, &data);
                let whole = Slice::inline(BASE + at as u64, data.into());
                let slices = whole
                    .clip(0..CHUNK_SIZE)
                    .into_iter()
                    .chain(whole.clip(CHUNK_SIZE..u64::MAX))
                    .collect();
                Kind::Write(WriteFile { ino: ino.0, slices, ..WriteFile::default() })
            }
        };
        self.memory.change(mutation).expect("it is valid");
    }

    fn check(&self) {
        let (mut unused, mut inline): (BTreeSet<u64>, _) =
            (self.blocks.keys().copied().collect(), 0);
        for (ino, model) in &self.models {
            let mut found = vec![0; model.len()];
            for slice in refusal(slices(&self.memory, *ino, 0, u64::MAX, usize::MAX)).expect("read")
            {
                let data = if slice.is_inline() {
                    &slice.data[..]
                } else {
                    &self.blocks[&slice.block][slice.offset as usize..]
                };
                put(&mut found, (slice.at - BASE) as usize, &data[..slice.len as usize]);
                inline += slice.data.len() as u64;
                unused.remove(&slice.block);
            }
            assert_eq!(&found, model);
        }
        assert_eq!(refusal(inline_bytes(&self.memory)), Ok(inline));
        assert_eq!(
            refusal(garbage(&self.memory, 0, 0, i64::MAX, usize::MAX)),
            Ok(Vec::from_iter(unused))
        );
    }
}

proptest! {
    #[test]
    fn contents_usage_and_garbage_match_a_model(
        steps in prop::collection::vec(
            (0..7u8, 0..2usize, 0..200usize, prop::collection::vec(1..=255u8, 1..60)),
            1..40,
        )
    ) {
        let mut files = Files::new();
        for (kind, file, at, data) in steps {
            files.step(kind, file, at, data);
            files.check();
        }
    }
}

#[test]
fn inline_data_is_bounded_and_only_cold_files_are_packed() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "log", libc::S_IFREG).expect("make");
    let mut write = |len| memory.change(append(ino, vec![1; len])).map(|reply| reply.to_pack.len());
    assert_eq!(write(INLINE_LEN_MAX + 1), Err(Errno::EINVAL));
    assert_eq!([INLINE_LEN_MAX; 5].map(write), [Ok(0), Ok(0), Ok(1), Ok(1), Err(Errno::ENOSPC)]);
    let due =
        |after, max| refusal(packable(&memory, memory.now_ns + after, max)).expect("list").len();
    assert_eq!([due(0, 0), due(COLD_AFTER_NS, 1 << 20), due(COLD_AFTER_NS, 0)], [0, 0, 1]);
}

#[test]
fn a_write_back_after_a_revocation_overwrites_nothing() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    let at_ns = memory.now_ns;
    memory.change(append(ino, b"newer".to_vec())).expect("write");
    let late = [
        Kind::Write(WriteFile {
            ino: ino.0,
            slices: vec![Slice::inline(0, "old".into())],
            ..WriteFile::default()
        }),
        Kind::SetAttributes(SetAttributes {
            ino: ino.0,
            permissions: Some(0o777),
            ..SetAttributes::default()
        }),
        append(ino, b"line".to_vec()),
    ];
    let done = |number| {
        Some(WriteBackTag {
            number,
            at_ns,
            ino: ino.0,
            delegation: ino.0,
            ..WriteBackTag::default()
        })
    };
    let late =
        late.into_iter().zip(1..).map(|(kind, n)| Mutation { write_back: done(n), ..kind.into() });
    let sizes =
        memory.change_all(late.collect()).into_iter().map(|reply| Ok(reply?.changed[0].size));
    assert_eq!(Vec::from_iter(sizes), [Err(Errno::ESTALE), Err(Errno::ESTALE), Ok(9)]);
}

/// The fixture of format 1. These bytes must stay readable.
#[test]
fn the_stored_records_keep_their_encoding() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    memory.change(append(ino, b"abc".to_vec())).expect("write");
    assert_eq!(&memory.records[&Key::Part(ino, 0)][..], b"\x0a\x07\x10\x03\x2a\x03abc");
    assert_eq!(&memory.records[&Key::Inline(Ino(0), ino.0)][..], b"\x08\x03\x11\x04\0\0\0\0\0\0\0");
    let keys = [Key::Inline, Key::Grants, Key::FreeBlocks];
    assert_eq!(keys.map(|key| key(Ino(0), 0).encode()[8]), [17, 18, 19]);
}
