//! The cache under leases, invalidations and mutations.

use curve_wire::proto::MutationReply;

use super::*;

const FILE: Ino = Ino(5);
const DIRECTORY: Ino = Ino(6);

/// A cache with a lease of one second.
pub fn cache() -> Arc<Cache> {
    let cache = Arc::new(Cache::new(0, 0, Arc::default(), Arc::default()));
    assert_eq!(cache.lease(), 0, "the lease is not granted yet");
    renew(&cache, &[]);
    cache
}

fn renew(cache: &Cache, dropped: &[Dropped]) {
    let reply = QueryReply { is_leased: true, dropped: dropped.to_vec(), ..QueryReply::default() };
    cache.on_renewed(&cache.renewal(), now(), reply);
}

fn attributes(size: u64) -> FileAttributes {
    FileAttributes { ino: FILE.0, size, ..FileAttributes::default() }
}

/// Caches a lookup reply with the file's size at a log index.
fn insert(cache: &Cache, index: u64, size: u64) {
    let attributes = Some(attributes(size));
    let reply =
        QueryReply { ino: FILE.0, attributes, index, is_leased: true, ..QueryReply::default() };
    let args = FileName { ino: DIRECTORY.0, name: "name".into() };
    cache.insert_reply(cache.lease(), &query::Kind::LookUp(args), &reply);
}

fn size(cache: &Cache) -> Option<u64> {
    cache.attributes(FILE).map(|attributes| attributes.size)
}

#[test]
fn a_stale_reply_does_not_refill_an_invalidated_entry() {
    let cache = cache();
    insert(&cache, 10, 1);
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, b"name")), (Some(1), Some(Some(FILE))));
    renew(&cache, &[Dropped { number: 1, ino: FILE.0, index: 12, is_wanted: false }]);
    assert_eq!(cache.renewal().seen, 1);
    insert(&cache, 11, 1);
    assert_eq!(size(&cache), None);
    insert(&cache, 12, 2);
    assert_eq!(size(&cache), Some(2));
    // The metaserver no longer knows the lease.
    cache.on_renewed(&cache.renewal(), now(), QueryReply::default());
    assert_eq!((size(&cache), cache.lease()), (None, 0));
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
    let guard = cache.begin_mutation(FILE, &mutation::Kind::Write(Default::default()));
    assert!(!grants(1));
    guard.complete(cache.lease(), &MutationReply { errno: 1, ..MutationReply::default() });
    assert!(grants(1));
    renew(&cache, &[Dropped { number: 1, ino: FILE.0, index: 12, is_wanted: false }]);
    assert!(!grants(1));
}

#[test]
fn inodes_with_a_mutation_in_flight_bypass_the_cache() {
    let cache = cache();
    insert(&cache, 10, 1);
    let name = Bytes::from_static(b"name");
    let unlink = |name| {
        let args = curve_wire::proto::RemoveFile { parent: DIRECTORY.0, name };
        cache.begin_mutation(DIRECTORY, &mutation::Kind::Unlink(args))
    };
    let guard = unlink(name.clone());
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    let reply = |index| {
        let changed = vec![attributes(3)];
        MutationReply { changed, index, is_leased: true, ..MutationReply::default() }
    };
    guard.complete(cache.lease(), &reply(11));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (Some(3), Some(None)));
    // A reply that arrives out of order, or under an expired lease.
    unlink("third".into()).complete(cache.lease(), &reply(10));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    unlink(name.clone()).complete(cache.lease() - 1, &reply(12));
    assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
    insert(&cache, 12, 3);
    // The uncached name could be another link to the file.
    let guard = unlink("other".into());
    assert_eq!(size(&cache), None);
    guard.complete(cache.lease(), &MutationReply { errno: 2, ..MutationReply::default() });
    assert_eq!(size(&cache), Some(3));
}

#[test]
fn an_abandoned_mutation_is_in_doubt_until_a_later_one_completes() {
    let cache = cache();
    let write = || cache.begin_mutation(FILE, &mutation::Kind::Write(Default::default()));
    let (concurrent, abandoned) = (write(), write());
    drop(abandoned);
    renew(&cache, &[]);
    let later = write();
    concurrent.complete(0, &MutationReply::default());
    later.complete(0, &MutationReply::default());
    assert_eq!(cache.lease(), 0, "it started while an older mutation was in flight");
    write().complete(0, &MutationReply::default());
    assert_ne!(cache.lease(), 0);
}
