//! Local mutations in a delegated directory, and the life of a delegation.

use std::sync::Arc;

use curve_api::file::query;
use curve_api::proto::{DirectoryEntry, FileName, Invalidation, ListDirectory};

use super::super::tests::{applied, insert_reply, keeps_pages, note_own_write, refused, renew};
use super::*;

const DIRECTORY: Ino = Ino(6);
const FIRST: Ino = Ino(100);

/// The attributes of the empty directory.
fn attributes() -> FileAttributes {
    FileAttributes { ino: DIRECTORY.0, links: 2, ..FileAttributes::default() }
}

/// Acquires the delegation, granted at a log index.
fn delegate(cache: &Arc<Cache>, index: u64) {
    let guard = cache.begin_mutation(DIRECTORY, &Kind::Delegate(DIRECTORY));
    let result = Ok(InodeNumbers { first: FIRST }.into());
    let reply = Response { result, ..applied(index, vec![attributes()]) };
    guard.complete(cache.lease(), &reply);
}

fn is_delegated(cache: &Cache) -> bool {
    cache.state().delegated.contains_key(&DIRECTORY)
}

/// A cache with a delegated directory and no names.
fn cache() -> Arc<Cache> {
    let cache = Arc::new(Cache::new(0, 0, Arc::default(), Arc::default()));
    renew(&cache, &[]);
    delegate(&cache, 10);
    cache
}

fn make(cache: &Cache, name: &'static str) -> Option<Ino> {
    let args = MakeFile { parent: DIRECTORY.0, name: name.into(), ..MakeFile::default() };
    cache.make(&args, |_, _| Ok(())).expect("no error").map(|created| Ino(created.ino))
}

fn remove(cache: &Cache, name: &'static str, is_directory: bool) -> bool {
    let args = RemoveFile { parent: DIRECTORY.0, name: name.into() };
    cache.remove(&args, is_directory, |_, _| Ok(())).expect("no error")
}

fn unlink(cache: &Cache, name: &'static str) -> bool {
    remove(cache, name, false)
}

fn rename(cache: &Cache, name: &'static str, new_name: &'static str) -> bool {
    let (parent, name, new_name) = (DIRECTORY.0, name.into(), new_name.into());
    let args = RenameFile { parent, name, new_parent: parent, new_name, ..RenameFile::default() };
    cache.rename(&args, |_, _| Ok(())).expect("no error")
}

/// Caches a negative lookup reply, with the directory's attributes at that time.
fn insert_missing(cache: &Cache, name: &'static str) {
    insert_reply(cache, query::Attributes(DIRECTORY), 11, query::Reply::Attributes(attributes()));
    let result = Err(query::Failure::Refused(libc::ENOENT));
    let response = query::Response { index: 11, is_leased: true, result };
    cache.insert_response(cache.lease(), &query::LookUp(DIRECTORY, name.into()).into(), &response);
}

#[test]
fn a_file_that_was_created_synchronously_under_a_delegation_is_covered_by_it() {
    let (cache, ino) = (cache(), InodeNumbers { first: FIRST }.range().end);
    let args = MakeFile { parent: DIRECTORY.0, name: "a".into(), ..MakeFile::default() };
    let file = FileAttributes { ino, links: 1, ..FileAttributes::default() };
    let guard = cache.begin_mutation(DIRECTORY, &Kind::Make(args));
    guard.complete(cache.lease(), &applied(11, vec![file, attributes()]));
    assert_eq!(cache.under_delegation(Ino(ino), 0, Some), Some(DIRECTORY));
    let _returning = cache.begin_mutation(DIRECTORY, &Kind::ReturnDelegation(DIRECTORY));
    assert_eq!(cache.under_delegation(Ino(ino), 0, Some), None);
}

#[test]
fn a_mutation_runs_locally_only_if_every_name_is_cached() {
    let cache = cache();
    assert!(make(&cache, "a").is_none() && !unlink(&cache, "a") && !rename(&cache, "a", "b"));
    ["a", "b"].into_iter().for_each(|name| insert_missing(&cache, name));
    assert_eq!((make(&cache, "a"), make(&cache, "a")), (Some(FIRST), None));
    // A late reply to an earlier lookup.
    insert_missing(&cache, "a");
    assert_eq!(cache.look_up(DIRECTORY, b"a"), Some(Some(FIRST)));
    assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.size), Some(1));
    assert!(rename(&cache, "a", "b") && !rename(&cache, "a", "b"));
    assert_eq!(cache.look_up(DIRECTORY, b"a"), Some(None));

    let writing = cache.begin_mutation(FIRST, &Kind::Write(Default::default()));
    assert!(!unlink(&cache, "b"), "a mutation of the file is in flight");
    writing.complete(cache.lease(), &refused());
    let guard = cache.begin_mutation(DIRECTORY, &Kind::RemoveXattr(FileName::default()));
    assert!(make(&cache, "a").is_none(), "a mutation of the directory is in flight");
    guard.complete(cache.lease(), &refused());
    assert!(unlink(&cache, "b") && !unlink(&cache, "b"));
    assert_eq!(cache.attributes(FIRST).map(|file| file.links), Some(0));
    assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.size), Some(0));
}

#[test]
fn an_evicted_name_misses_and_other_names_are_still_free() {
    let cache = cache();
    cache.state().inodes.get_mut(&DIRECTORY).expect("it is cached").has_all_names = true;
    for (name, is_last) in [("a", true), ("b", false)] {
        let ino = make(&cache, name).expect("a free name");
        assert!(is_last || (rename(&cache, name, "away") && rename(&cache, "away", name)));
        cache.on_written_back(
            [DIRECTORY, ino],
            None,
            &Response { is_leased: false, ..applied(12, Vec::new()) },
        );
        let created = MakeFile { parent: DIRECTORY.0, name: name.into(), ..MakeFile::default() };
        cache.evict(&created, ino, 12, || is_last);
    }
    // A reply from before the creation.
    insert_missing(&cache, "a");
    let named = |name: &str| cache.look_up(DIRECTORY, name.as_bytes());
    let expected = [None, Some(None), Some(Some(Ino(FIRST.0 + 1))), Some(None)];
    assert_eq!(["a", "away", "b", "c"].map(named), expected);
    assert!(make(&cache, "a").is_none() && make(&cache, "c").is_some());
}

#[test]
fn a_directory_is_removed_locally_once_it_is_empty() {
    let cache = cache();
    insert_missing(&cache, "a");
    let mode = libc::S_IFDIR | 0o755;
    let args = MakeFile { parent: DIRECTORY.0, name: "a".into(), mode, ..MakeFile::default() };
    let make = |args: &MakeFile| cache.make(args, |_, _| Ok(())).expect("no error");
    let created = make(&args).expect("a free name");
    assert!(!unlink(&cache, "a"));
    let below = MakeFile { parent: created.ino, name: "b".into(), ..args };
    make(&below).expect("nothing is in a new directory");
    assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.links), Some(3));
    // The directory has been written back, but its entry has not.
    let empty = applied(12, vec![created]);
    cache.on_written_back([DIRECTORY, Ino(created.ino)], cache.lease(), &empty);
    assert!(!remove(&cache, "a", true));
    let below = RemoveFile { parent: created.ino, name: "b".into() };
    assert!(cache.remove(&below, true, |_, _| Ok(())).expect("no error"));
    assert!(remove(&cache, "a", true));
    let removed = cache.attributes(Ino(created.ino)).expect("it may be open");
    assert_eq!((removed.links, cache.look_up(DIRECTORY, b"a")), (0, Some(None)));
}

#[test]
fn replies_are_cached_once_all_local_mutations_are_written_back() {
    let cache = cache();
    insert_missing(&cache, "a");
    insert_missing(&cache, "b");
    make(&cache, "a").expect("a free name");
    assert!(rename(&cache, "a", "b"));
    let size = || cache.attributes(FIRST).map(|file| file.size);
    let write_back = |size, index| {
        let changed = vec![FileAttributes { ino: FIRST.0, size, ..FileAttributes::default() }];
        let reply = applied(index, changed);
        cache.on_written_back([DIRECTORY, FIRST], cache.lease(), &reply);
    };
    write_back(5, 12);
    assert_eq!(size(), Some(0), "the rename is not written back yet");
    write_back(5, 13);
    assert_eq!(size(), Some(5));
    cache.on_written_back(
        [DIRECTORY, FIRST],
        cache.lease(),
        &Response { is_leased: false, ..applied(14, Vec::new()) },
    );
    assert_eq!(size(), None, "the reply is not under the lease");
    cache.on_written_back([DIRECTORY, FIRST], cache.lease(), &refused());
    assert!(!is_delegated(&cache), "a lost mutation resets the cache");
}

#[test]
fn a_recalled_delegation_is_not_used_again() {
    let cache = cache();
    insert_missing(&cache, "a");
    let recalled = Invalidation { number: 1, ino: DIRECTORY.0, index: 12, is_recall: true };
    assert_eq!(renew(&cache, &[recalled]), [DIRECTORY]);
    let returning = cache.begin_mutation(DIRECTORY, &Kind::ReturnDelegation(DIRECTORY));
    assert!(!is_delegated(&cache) && make(&cache, "a").is_none());
    delegate(&cache, 12);
    assert!(!is_delegated(&cache), "it was recalled after the grant");
    delegate(&cache, 13);
    assert!(!is_delegated(&cache), "its return is in flight");
    returning.complete(None, &Response::applied(Vec::new(), ()));
    assert!(!cache.should_request_delegation(DIRECTORY));
    delegate(&cache, 14);
    assert!(is_delegated(&cache));
    // The delegation is revoked because the mount was unresponsive.
    let taken = Invalidation { number: 2, index: 15, is_recall: false, ..recalled };
    assert_eq!(renew(&cache, &[taken]), []);
    assert!(!is_delegated(&cache));
}

#[test]
fn a_local_mutation_invalidates_the_listing() {
    let cache = cache();
    let page = ListDirectory { ino: DIRECTORY.0, count_max: 2, ..ListDirectory::default() };
    let reply =
        query::Page { parent: Ino::ROOT, directory: Some(attributes()), entries: Vec::new() };
    let insert = || insert_reply(&cache, query::List(page), 10, query::Reply::List(reply.clone()));
    insert();
    assert!(cache.list(&page).is_some() && make(&cache, "new").is_some());
    assert!(cache.list(&page).is_none());
    // A late reply to an earlier query.
    insert();
    assert!(cache.list(&page).is_none());
}

#[test]
fn a_local_rename_keeps_the_pages_unless_another_mount_writes_before_its_commit() {
    for is_overtaken in [false, true] {
        let cache = cache();
        ["a", "b"].into_iter().for_each(|name| insert_missing(&cache, name));
        make(&cache, "a").expect("a free name");
        note_own_write(&cache, cache.attributes(FIRST).expect("it is cached"));
        assert!(rename(&cache, "a", "b"));
        let renamed = cache.attributes(FIRST).expect("it is cached");
        if is_overtaken {
            renew(&cache, &[Invalidation { number: 1, ino: FIRST.0, index: 12, is_recall: false }]);
        }
        cache.on_written_back([DIRECTORY, FIRST], cache.lease(), &applied(13, vec![renamed]));
        assert_eq!(keeps_pages(&cache, renamed), !is_overtaken);
    }
}

fn subdirectory(ino: u64) -> FileAttributes {
    FileAttributes { ino, mode: libc::S_IFDIR, ..attributes() }
}

/// Caches the listing of a directory in `DIRECTORY`, or of that itself. Names are inode numbers.
fn insert_listing(cache: &Cache, ino: u64, entries: impl Iterator<Item = FileAttributes>) {
    let entry = |found: FileAttributes| DirectoryEntry {
        name: found.ino.to_string().into(),
        cookie: found.ino,
        ino: found.ino,
        attributes: Some(found),
        ..DirectoryEntry::default()
    };
    let (directory, entries) = (Some(subdirectory(ino)), entries.map(entry).collect());
    let reply = query::Reply::List(query::Page { parent: DIRECTORY, directory, entries });
    let page = ListDirectory { ino, count_max: u32::MAX, ..ListDirectory::default() };
    insert_reply(cache, query::List(page), 11, reply);
}

#[test]
fn subdirectories_are_requested_in_batches_and_only_once_without_need() {
    let cache = cache();
    insert_listing(&cache, DIRECTORY.0, (200..300).map(subdirectory));
    let first = cache.delegations_to_remove(DIRECTORY, b"200");
    assert_eq!((first[0], first.len()), (Ino(200), 64));
    assert_eq!(cache.delegations_to_remove(DIRECTORY, b"200"), [], "it was denied");
    cache.state().inodes.values_mut().for_each(|cached| cached.shared_until = Duration::ZERO);
    let counts = [(); 2].map(|()| {
        cache.state().entry(Ino(200)).shared_until = Duration::ZERO;
        cache.delegations_to_remove(DIRECTORY, b"200").len()
    });
    assert_eq!(counts, [1 + 36, 1]);
}

#[test]
fn removed_names_do_not_hide_subdirectories_from_a_batch() {
    let cache = cache();
    insert_listing(&cache, DIRECTORY.0, (200..264).map(subdirectory));
    let removed = (0..100_000).map(|number| (Bytes::from(format!("gone-{number}")), None));
    cache.state().entry(DIRECTORY).names.extend(removed);
    assert_eq!(cache.delegations_to_remove(DIRECTORY, b"200").len(), 64);
}

#[test]
fn a_removal_requests_only_directories_that_no_other_mount_is_likely_to_use() {
    let cache = cache();
    let file = FileAttributes { mode: libc::S_IFREG, ..subdirectory(203) };
    let volume = FileAttributes { has_quota: true, ..subdirectory(204) };
    let entries = (200..203).map(subdirectory).chain([file, volume]);
    insert_listing(&cache, DIRECTORY.0, entries);
    renew(&cache, &[Invalidation { number: 1, ino: 202, index: 11, is_recall: false }]);
    assert_eq!(cache.delegations_to_remove(DIRECTORY, b"203"), []);
    assert_eq!(cache.delegations_to_remove(Ino(200), b"name"), [], "it was not listed");
    insert_listing(&cache, 200, [].into_iter());
    assert_eq!(cache.delegations_to_remove(Ino(200), b"name"), [Ino(200), Ino(201)]);
}

#[test]
fn a_directory_is_requested_before_its_first_file_only_while_new_files_get_attributes() {
    let cache = cache();
    insert_listing(&cache, 200, [].into_iter());
    assert_eq!(cache.delegations_to_create(Ino(200)), []);
    cache.note_new_file_attributes();
    assert_eq!(cache.delegations_to_create(Ino(200)), [Ino(200)]);
}
