//! The mutations of an import can be repeated, and its records keep their format.

use bytes::Bytes;
use curve_api::proto::{BeginImport, ImportEntry, ImportFiles, SourceObject, mutation::Kind};
use curve_metaserver::{Errno, Key, attributes, slices, used_imports};
use curve_types::Ino;
use prost::Message;

use crate::tree::memory::{Memory, refusal};

/// The first part of a file of 5 bytes, as feature level 3 stores it: block 9, from the object `k` of
/// import 7, with the ETag `e` and the version `v`.
const PART: &[u8] =
    b"\x0a\x1a\x10\x05\x18\x09\x32\x14\x09\x07\0\0\0\0\0\0\0\x12\x01k\x18\x05\x22\x01e\x2a\x01v";

fn with_import() -> (Memory, Ino) {
    let mut memory = Memory::new();
    let top = memory.make(Ino::ROOT, "top", libc::S_IFDIR).expect("created");
    memory.change(Kind::BeginImport(BeginImport { ino: top.0, owner: None })).expect("empty");
    (memory, top)
}

/// One mutation for the file `f`. Returns its inode once it is complete.
fn import(memory: &mut Memory, top: Ino, source: &'static str, size: u64) -> Option<Ino> {
    let first_inode = memory.change(Kind::ReserveInodes(true)).expect("reserved").first_inode;
    let (name, source) = ("f".into(), Bytes::from(source));
    let entries = vec![ImportEntry { parent: top.0, name, source, size, ..ImportEntry::default() }];
    let files = ImportFiles { entries, owner: None, first_inode };
    memory.change(Kind::ImportFiles(files)).expect("imported").numbers.first().copied().map(Ino)
}

#[test]
fn a_large_file_replaces_its_old_version_only_once_it_is_complete() {
    const SIZE: u64 = 9 << 30;
    let (mut memory, top) = with_import();
    let old = import(&mut memory, top, "old", 5).expect("small");
    assert_eq!(import(&mut memory, top, "old", 5), Some(old));
    for source in ["abandoned", "new", "new"] {
        assert_eq!(import(&mut memory, top, source, SIZE), None);
        assert_eq!(memory.look_up(top, "f"), Ok(old));
    }
    let new = import(&mut memory, top, "new", SIZE).expect("complete");
    assert_eq!(memory.look_up(top, "f"), Ok(new));
    let sizes = [top, new].map(|ino| refusal(attributes(&memory, ino)).expect("it exists").size);
    assert_eq!(sizes, [1, SIZE]);
    assert_eq!(memory.make(top, "own", libc::S_IFREG), Err(Errno::EPERM));
}

#[test]
fn a_stored_part_names_its_object() {
    let (mut memory, top) = with_import();
    let file = import(&mut memory, top, "other", 5).expect("small");
    memory.records.insert(Key::Part(file, 0), PART.into());
    let slice = refusal(slices(&memory, file, 0, 5, 1)).expect("read").remove(0);
    let (key, e_tag, version) = ("k".into(), "e".into(), "v".into());
    let expected = SourceObject { import: 7, key, size: 5, e_tag, version, modified_secs: 0 };
    assert_eq!((slice.block, SourceObject::decode(slice.source)), (9, Ok(expected)));
    assert_eq!(refusal(used_imports(&memory, Ino::ROOT)), Ok((vec![7], None)));
}
