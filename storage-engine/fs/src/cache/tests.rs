//! The cache under leases, invalidations and mutations.

use curve_api::file::mutation::{Changed, Failure, Response};
use curve_api::proto::RenameFile;

use super::*;

const FILE: Ino = Ino(5);
const DIRECTORY: Ino = Ino(6);

/// A cache with a lease that outlasts the test.
pub fn cache() -> Arc<Cache> {
    let cache = Arc::new(Cache::new(0, 0, Arc::default(), Arc::default()));
    assert_eq!(cache.lease(), None, "the lease is not granted yet");
    renew(&cache, &[]);
    cache
}

/// Returns the recalled delegations. The cache reads the real clock, so the renewal is dated a day
/// ahead, and the lease cannot expire while a busy machine delays the test.
pub fn renew(cache: &Cache, invalidations: &[Invalidation]) -> Vec<Ino> {
    let reply = Renewal { invalidations: Some(invalidations.to_vec()), accepts_inline: false };
    cache.on_renewed(&cache.renewal(), now() + Duration::from_hours(24), reply)
}

/// Caches the reply to a query at a log index.
pub fn insert_reply(cache: &Cache, query: impl query::Query, index: u64, reply: Reply) {
    let response = query::Response { index, is_leased: true, result: Ok(reply) };
    cache.insert_response(cache.lease(), &query.into(), &response);
}

/// A cacheable response to a mutation at a log index.
pub fn applied(index: u64, changed: Vec<FileAttributes>) -> Response {
    Response { index, is_leased: true, ..Response::applied(changed, ()) }
}

pub fn refused() -> Response {
    Response::failed(Failure::Refused(libc::EPERM))
}

fn attributes(size: u64) -> FileAttributes {
    FileAttributes { ino: FILE.0, size, ..FileAttributes::default() }
}

/// Caches a lookup reply with the file's size at a log index.
fn insert(cache: &Cache, index: u64, size: u64) {
    let found = query::Found { ino: FILE, attributes: Some(attributes(size)) };
    insert_reply(cache, query::LookUp(DIRECTORY, "name".into()), index, Reply::LookUp(found));
}

fn size(cache: &Cache) -> Option<u64> {
    cache.attributes(FILE).map(|attributes| attributes.size)
}

#[test]
fn a_stale_reply_does_not_refill_an_invalidated_entry() {
    let cache = cache();
    insert(&cache, 10, 1);
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, b"name")), (Some(1), Some(Some(FILE))));
    renew(&cache, &[Invalidation { number: 1, ino: FILE.0, index: 12, is_recall: false }]);
    assert_eq!(cache.renewal().acknowledged, 1);
    insert(&cache, 11, 1);
    assert_eq!(size(&cache), None);
    insert(&cache, 12, 2);
    assert_eq!(size(&cache), Some(2));
    // The metaserver no longer knows the lease.
    cache.on_renewed(
        &cache.renewal(),
        now(),
        Renewal { invalidations: None, accepts_inline: false },
    );
    assert_eq!((size(&cache), cache.lease()), (None, None));
    assert!(cache.renewal().is_new);
}

#[test]
fn the_kernel_may_cache_only_valid_attributes() {
    let cache = cache();
    cache.kernel_cache.add_kernel(0, Arc::new(|_| true));
    cache.kernel_cache.note_reference(0, FILE);
    let grants = |size| cache.grant_to_kernel(0, &attributes(size)) > Duration::ZERO;
    assert!(!grants(1), "the inode is not cached");
    insert(&cache, 10, 1);
    assert!(grants(1) && !grants(2));
    let guard = cache.begin_mutation(FILE, &Kind::Write(Default::default()));
    assert!(!grants(1));
    guard.complete(cache.lease(), &refused());
    assert!(grants(1));
    renew(&cache, &[Invalidation { number: 1, ino: FILE.0, index: 12, is_recall: false }]);
    assert!(!grants(1));
}

#[test]
fn inodes_with_a_mutation_in_flight_bypass_the_cache() {
    let cache = cache();
    insert(&cache, 10, 1);
    let name = Bytes::from_static(b"name");
    let unlink = |name| {
        let args = curve_api::proto::RemoveFile { parent: DIRECTORY.0, name };
        cache.begin_mutation(DIRECTORY, &Kind::Unlink(args))
    };
    let guard = unlink(name.clone());
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    let reply = |index| applied(index, vec![attributes(3)]);
    guard.complete(cache.lease(), &reply(11));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (Some(3), Some(None)));
    // A reply that arrives out of order, or under an expired lease.
    unlink("third".into()).complete(cache.lease(), &reply(10));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    unlink(name.clone()).complete(cache.lease().map(|lease| lease - 1), &reply(12));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    insert(&cache, 12, 3);
    // The uncached name could be another link to the file.
    let guard = unlink("other".into());
    assert_eq!(size(&cache), None);
    guard.complete(cache.lease(), &refused());
    assert_eq!(size(&cache), Some(3));
}

#[test]
fn an_abandoned_mutation_is_in_doubt_until_a_later_one_completes() {
    let cache = cache();
    let write = || cache.begin_mutation(FILE, &Kind::Write(Default::default()));
    let (concurrent, abandoned) = (write(), write());
    drop(abandoned);
    renew(&cache, &[]);
    let later = write();
    concurrent.complete(None, &Response::applied(Vec::new(), ()));
    later.complete(None, &Response::applied(Vec::new(), ()));
    assert_eq!(cache.lease(), None, "it started while an older mutation was in flight");
    write().complete(None, &Response::applied(Vec::new(), ()));
    assert_ne!(cache.lease(), None);
}

/// Records that mount 0 has changed the file's ctime from 1 to its present one.
pub fn note_own_write(cache: &Cache, attributes: FileAttributes) {
    let before = Some(FileAttributes { changed_ns: 1, ..attributes }.version());
    cache.kernel_cache.own_writes.record(0, &Changed { attributes, before });
}

/// Whether the pages that mount 0 had at ctime 1 are valid for these attributes.
pub fn keeps_pages(cache: &Cache, file: FileAttributes) -> bool {
    cache.kernel_cache.own_writes.page_version(0, file.ino, file.version()).changed_ns == 1
}

fn rename(name: &'static str, new_name: &'static str) -> RenameFile {
    let (parent, name, new_name) = (DIRECTORY.0, name.into(), new_name.into());
    RenameFile { parent, name, new_parent: parent, new_name, ..RenameFile::default() }
}

#[test]
fn a_rename_keeps_the_pages_unless_another_change_may_have_preceded_it() {
    let keeps_pages_after = |meanwhile: fn(&Arc<Cache>) -> Option<MutationGuard>| {
        let cache = cache();
        insert(&cache, 10, 1);
        cache.state().entry(DIRECTORY).has_all_names = true;
        note_own_write(&cache, attributes(1));
        let guard = cache.begin_mutation(DIRECTORY, &Kind::Rename(rename("name", "new")));
        let _other = meanwhile(&cache);
        let renamed = FileAttributes { changed_ns: 9, ..attributes(1) };
        guard.complete(cache.lease(), &applied(12, vec![renamed]));
        keeps_pages(&cache, renamed)
    };
    assert!(keeps_pages_after(|_| None));
    assert!(!keeps_pages_after(|cache| {
        renew(cache, &[Invalidation { number: 1, ino: FILE.0, index: 11, is_recall: false }]);
        None
    }));
    assert!(!keeps_pages_after(|cache| {
        cache.state().expires_at = Some(now());
        None
    }));
    assert!(!keeps_pages_after(|cache| {
        Some(cache.begin_mutation(FILE, &Kind::Write(Default::default())))
    }));
}

#[test]
fn a_rename_leaves_its_names_cached_if_it_has_moved_the_expected_inode() {
    const OTHER: Ino = Ino(7);
    let (known, unknown) = ([Some(None), Some(Some(FILE)), Some(None)], [None; 3]);
    for (exchange, changed, expected) in [
        (false, &[DIRECTORY, FILE][..], known),
        (false, &[OTHER, DIRECTORY, FILE], known),
        (false, &[FILE, DIRECTORY, OTHER], unknown),
        (false, &[], unknown),
        (true, &[DIRECTORY, OTHER, FILE], unknown),
    ] {
        let cache = cache();
        insert(&cache, 10, 1);
        cache.state().entry(DIRECTORY).has_all_names = true;
        let kind = Kind::Rename(RenameFile { exchange, ..rename("name", "new") });
        let attributes = |ino: &Ino| FileAttributes { ino: ino.0, ..FileAttributes::default() };
        let reply = applied(11, changed.iter().map(attributes).collect());
        cache.begin_mutation(DIRECTORY, &kind).complete(cache.lease(), &reply);
        let found = ["name", "new", "third"].map(|name| cache.look_up(DIRECTORY, name.as_bytes()));
        assert_eq!(found, expected, "{changed:?}");
    }
}
