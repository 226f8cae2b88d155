//! The records behind data policies: the cache index, moved blocks and conditional renames.

use curve_api::file::MOVED_BLOCK;
use curve_api::file::query::CachePage;
use curve_api::proto::mutation::Kind;
use curve_api::proto::{
    AdmitCached, CachedBlocks, ExpectedFile, FilePins, ListCached, NoteAccess, RenameFile,
    ReserveBlocks,
};
use curve_metaserver::{Errno, attributes, file_pins, list_cached, reserved};
use curve_types::Ino;

use crate::tree::memory::{Memory, refusal};

fn admit(memory: &mut Memory, generation: u64, block: u64) -> Result<(), Errno> {
    let admit = AdmitCached { generation, block, bytes: 10, bytes_max: 30, pins: Vec::new() };
    memory.change(Kind::AdmitCached(admit)).map(drop)
}

fn index(memory: &Memory, generation: u64) -> CachePage {
    let all = ListCached { generation, position: 1 << 63, count_max: 100, blocks: Vec::new() };
    refusal(list_cached(memory, memory.now_ns, &all)).expect("list")
}

#[test]
fn the_cache_index_counts_every_block_that_may_have_data() {
    let mut memory = Memory::new();
    let admitted = [0, 1, 2, 3].map(|block| admit(&mut memory, 1, block).err());
    assert_eq!(admitted, [None, None, None, Some(Errno::ENOSPC)]);
    let blocks = index(&memory, 1).blocks;
    admit(&mut memory, 1, 2).expect("it is refilled during its eviction");
    memory.change(Kind::ForgetCached(CachedBlocks { blocks })).expect("forget");
    assert_eq!(index(&memory, 1).total_bytes, 10);

    let blocks = index(&memory, 2).blocks;
    admit(&mut memory, 2, 7).expect("a new cache is empty");
    assert_eq!(admit(&mut memory, 1, 8), Err(Errno::ESTALE));
    memory.change(Kind::ForgetCached(CachedBlocks { blocks })).expect("forget");
    assert_eq!((index(&memory, 2).blocks.len(), index(&memory, 2).total_bytes), (1, 10));
}

#[test]
fn an_inode_keeps_its_pins_without_a_visible_change() {
    let mut memory = Memory::new();
    let [ino, other] =
        ["file", "other"].map(|name| memory.make(Ino::ROOT, name, libc::S_IFREG).expect("make"));
    let before = refusal(attributes(&memory, ino));
    let pinned = FilePins { ino: ino.0, pins: vec![7, 8], len: 100 };
    memory.change(Kind::PinFile(pinned.clone())).expect("pin");
    assert_eq!(refusal(attributes(&memory, ino)), before);
    let record = &memory.records[&curve_metaserver::Key::Inode(ino)];
    assert!(record.ends_with(b"\x8a\x09\x02\x07\x08\x90\x09\x64"), "the format has changed");
    let too_many = FilePins { pins: vec![7; 65], ..pinned };
    assert_eq!(memory.change(Kind::PinFile(too_many)).err(), Some(Errno::EINVAL));
    assert_eq!(refusal(file_pins(&memory, &[other.0, ino.0, 999])), Ok(vec![pinned]));
}

#[test]
fn listing_reserved_blocks_skips_none_below_the_reservations_for_moves() {
    let mut memory = Memory::new();
    for for_move in [true, false] {
        memory.change(Kind::ReserveBlocks(ReserveBlocks { for_move })).expect("reserve");
    }
    let mut found: Vec<u64> = Vec::new();
    for _ in 0..20 {
        found.extend(
            refusal(reserved(&memory, 0, found.last().map_or(0, |last| last + 1), 10))
                .expect("list"),
        );
    }
    assert_eq!(found, Vec::from_iter((64..=128).chain(MOVED_BLOCK..MOVED_BLOCK + 64)));
}

#[test]
fn a_file_that_was_read_after_the_scan_does_not_expire() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    let expire = |memory: &Memory| {
        let seen = refusal(attributes(memory, ino)).expect("it exists");
        let expected = Some(ExpectedFile {
            ino: ino.0,
            changed_ns: seen.changed_ns,
            accessed_ns: seen.accessed_ns,
        });
        let (parent, name, new_name) = (Ino::ROOT.0, "file".into(), "trashed".into());
        Kind::Rename(RenameFile {
            parent,
            name,
            new_parent: parent,
            new_name,
            expected,
            ..RenameFile::default()
        })
    };
    let (early, before_ns) = (expire(&memory), memory.now_ns);
    memory
        .change(Kind::NoteAccess(NoteAccess { ino: ino.0, before_ns, accessed_ns: 99 }))
        .expect("read");
    assert_eq!(memory.change(early).err(), Some(Errno::EAGAIN));
    memory.change(expire(&memory)).expect("unchanged");
}
