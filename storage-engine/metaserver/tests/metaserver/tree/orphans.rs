//! An orphan survives while it is open, and is then deleted with its blocks.

use curve_api::proto::{Inos, LinkFile, OrphanFile, RemoveFile, mutation::Kind};
use curve_metaserver::{Errno, ORPHAN_TIMEOUT_NS, attributes, garbage, orphans};
use curve_types::{CHUNK_SIZE, Ino};

use crate::tree::content::File;
use crate::tree::memory::{Memory, refusal};

fn listed(memory: &Memory) -> Vec<OrphanFile> {
    refusal(orphans(memory, 0, 0, memory.now_ns).collect()).expect("list")
}

#[test]
fn a_removed_file_stays_while_it_is_open_and_then_goes_with_its_blocks() {
    let mut file = File::new();
    // More blocks than one change may free.
    let parts = 1500;
    (0..parts).for_each(|part| file.write(part * CHUNK_SIZE, 1, 1));
    let File { mut memory, ino, .. } = file;
    let removed = RemoveFile { parent: Ino::ROOT.0, name: "file".into() };
    memory.change(Kind::Unlink(removed)).expect("remove");
    let inos = || Inos { inos: vec![ino.0] };
    let delete = |memory: &mut Memory| memory.change(Kind::DeleteOrphans(inos())).expect("delete");
    let found = |memory: &Memory| refusal(attributes(memory, ino)).map(|found| found.links);

    memory.now_ns += ORPHAN_TIMEOUT_NS - 10;
    assert!(
        matches!(listed(&memory)[..], [it @ OrphanFile { is_due: false, .. }] if it.ino == ino.0)
    );
    memory.change(Kind::KeepOrphans(inos())).expect("keep");
    memory.now_ns += ORPHAN_TIMEOUT_NS - 10;
    delete(&mut memory);
    assert_eq!(found(&memory), Ok(0), "it was open lately");

    memory.now_ns += 10;
    assert!(
        matches!(listed(&memory)[..], [file @ OrphanFile { is_due: true, .. }] if file.ino == ino.0)
    );
    delete(&mut memory);
    assert_eq!(found(&memory), Ok(0), "some of it is left");
    memory.change(Kind::KeepOrphans(inos())).expect("too late");
    delete(&mut memory);
    assert_eq!(found(&memory), Err(Errno::ESTALE));
    assert_eq!(listed(&memory), []);
    memory.change(Kind::KeepOrphans(inos())).expect("too late");
    assert_eq!(listed(&memory), []);
    let unused = refusal(garbage(&memory, 0, 0, i64::MAX, usize::MAX)).expect("list");
    assert_eq!(unused.len() as u64, parts);
}

#[test]
fn an_orphan_can_be_linked_only_if_it_is_a_new_tmpfile() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "", libc::S_IFREG | 0o600).expect("make");
    let links = |memory: &Memory| refusal(attributes(memory, ino)).map(|found| found.links);
    assert_eq!((links(&memory), listed(&memory).len()), (Ok(0), 1));
    assert_eq!(refusal(attributes(&memory, Ino::ROOT)).expect("the root").size, 0);
    assert_eq!(memory.make(Ino::ROOT, "", libc::S_IFDIR), Err(Errno::ENOENT));

    memory.change(Kind::KeepOrphans(Inos { inos: vec![ino.0] })).expect("keep");
    let link = || LinkFile { ino: ino.0, new_parent: Ino::ROOT.0, new_name: "file".into() };
    memory.change(Kind::Link(link())).expect("link");
    assert_eq!(memory.look_up(Ino::ROOT, "file"), Ok(ino));
    assert_eq!((links(&memory), listed(&memory)), (Ok(1), vec![]));

    let removed = RemoveFile { parent: Ino::ROOT.0, name: "file".into() };
    memory.change(Kind::Unlink(removed)).expect("remove");
    assert_eq!(memory.change(Kind::Link(link())).map(drop), Err(Errno::ENOENT));
}
