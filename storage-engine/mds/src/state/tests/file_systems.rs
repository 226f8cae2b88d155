//! File systems and the pool that their directories are in.

use curve_types::METADATA_CLASS;

use super::*;

fn create(name: &str, id: u8) -> Kind {
    let data_volume_id = volume(id + 100).to_wire();
    let (volume_id, name, data_pool) = (volume(id).to_wire(), name.to_owned(), "default".into());
    let create =
        log::CreateFileSystem { volume_id, name, data_volume_id, data_pool, ..Default::default() };
    Kind::CreateFileSystem(create)
}

fn register_metaserver(state: &mut State, n: u8) {
    let Kind::RegisterDevice(mut register) = register(&format!("ms-{n}"), device(n), true, None)
    else {
        unreachable!("it registers")
    };
    register.info.as_mut().expect("info").device_class = METADATA_CLASS.to_owned();
    apply(state, Kind::RegisterDevice(register)).expect("registered");
}

/// With one file system, `a`.
pub(crate) fn with_file_system() -> State {
    let (mut state, _) = with_copyset();
    let (reason, message) = refusal(&mut state, create("a", 1));
    assert_eq!(reason, Reason::Precondition);
    assert!(message.contains("no metaservers"), "{message}");
    for n in 11..=13 {
        register_metaserver(&mut state, n);
    }
    assert_eq!(refusal(&mut state, create("a", 1)).0, Reason::NotReady);
    let voters = ids_to_wire(&[device(11), device(12), device(13)]);
    let placements = (0..8).map(|n| {
        let [shard_first, shard_end] = [n, n + 1].map(|n| n * SHARDS_PER_POOL / 8);
        log::Placement { shard_first, shard_end, voters: voters.clone() }
    });
    let (pool, _) = state.pools.by_name("metadata").expect("it came with the first");
    let add = log::AddCopysets { pool: pool.0, placements: placements.collect() };
    apply(&mut state, Kind::AddCopysets(add)).expect("divided");
    let ids = state.copysets.keys().map(|id| id.0).collect();
    apply(&mut state, Kind::ActivateCopysets(log::CopysetIds { ids })).expect("active");
    apply(&mut state, create("a", 1)).expect("created");
    state
}

#[test]
fn file_systems_and_volumes_have_names_and_pools_of_their_own() {
    let mut state = with_file_system();
    let (reason, message) = refusal(&mut state, create("a", 2));
    assert_eq!((reason, message.as_str()), (Reason::AlreadyExists, "file system \"a\" exists"));
    assert_eq!(refusal(&mut state, create("a/b", 2)).0, Reason::Invalid);
    let volume_in = |name: &str, pool: &str| {
        Kind::CreateVolume(log::CreateVolume {
            volume_id: volume(3).to_wire(),
            name: name.to_owned(),
            pool: pool.to_owned(),
            size: GIB,
            ..Default::default()
        })
    };
    let (reason, message) = refusal(&mut state, volume_in("a", "metadata"));
    assert_eq!(reason, Reason::NotFound);
    assert!(message.ends_with("expected one of default"), "{message}");
    let resize = log::ResizeVolume { volume_id: volume(1).to_wire(), size: GIB };
    let (_, message) = refusal(&mut state, Kind::ResizeVolume(resize));
    assert_eq!(message, "\"a\" is a file system, not a volume");
    apply(&mut state, volume_in("a", "default")).expect("another kind of name");
    apply(&mut state, create("b", 4)).expect("created");
    let names = |found: Vec<(VolumeId, &Volume)>| -> Vec<String> {
        found.iter().map(|(_, volume)| volume.display_name().into_owned()).collect()
    };
    assert_eq!(names(state.volumes.blocks_after("").collect()), ["a"]);
    assert_eq!(names(state.volumes.file_systems_after("").collect()), ["a", "b"]);
    assert_eq!(names(state.volumes.file_systems_after("a").collect()), ["b"]);
}

#[test]
fn the_metadata_pool_is_reserved_for_metaservers() {
    let mut state = with_file_system();
    let pool = |name: &str| state.pools.by_name(name).expect("it exists").1.clone();
    let (metadata, default) = (pool("metadata"), pool("default"));
    let (metaserver, chunkserver) = (&state.devices[&device(11)], &state.devices[&device(1)]);
    assert!(metaserver.suits(&metadata) && !metaserver.suits(&default));
    assert!(chunkserver.suits(&default) && !chunkserver.suits(&metadata));
    let create = |name: &str, class: &str| {
        Kind::CreatePool(log::CreatePool {
            name: name.to_owned(),
            replicas: 3,
            device_class: class.to_owned(),
            ..Default::default()
        })
    };
    for (name, class) in [("metadata", ""), ("fast", METADATA_CLASS)] {
        let (reason, message) = refusal(&mut state, create(name, class));
        assert_eq!(reason, Reason::Invalid);
        assert!(message.contains("the pool of metaservers"), "{message}");
    }
    let delete = Kind::DeletePool("metadata".to_owned());
    assert_eq!(refusal(&mut state, delete).0, Reason::Precondition);
}

#[test]
fn a_file_system_that_is_mounted_is_not_deleted() {
    let mut state = with_file_system();
    let volume_id = volume(1).to_wire();
    let open = log::OpenSession {
        volume_id: volume_id.clone(),
        node: "node1".to_owned(),
        shared: true,
        unpublished_allowed: true,
        ..Default::default()
    };
    apply(&mut state, Kind::OpenSession(open)).expect("mounted");
    let delete = |live_sessions| {
        let volume_id = volume_id.clone();
        Kind::DeleteVolume(log::DeleteVolume { volume_id, live_sessions })
    };
    let (_, message) = refusal(&mut state, delete(vec![1]));
    assert_eq!(message, "file system \"a\" is mounted on node1: unmount it there first");
    apply(&mut state, delete(Vec::new())).expect("the mount is gone");
    assert!(state.volumes.file_system_by_name("a").is_none());
    apply(&mut state, create("a", 2)).expect("the name is free");
}

#[test]
fn a_deleted_file_system_is_remembered_until_its_bucket_is_empty() {
    let mut state = with_file_system();
    let Kind::CreateFileSystem(mut make) = create("b", 2) else { unreachable!("it creates") };
    make.bucket = Some(log::Bucket { name: "files".into(), layout: 1, ..Default::default() });
    let volumes = state.volumes.len();
    apply(&mut state, Kind::CreateFileSystem(make)).expect("created");
    assert_eq!(state.volumes.len(), volumes + 1, "it has no data volume");

    let options = Some(log::BucketOptions { session_token: "c".into(), ..Default::default() });
    let keys = |id: u8| {
        let (access_key, secret_key) = ("a".to_owned(), "b".to_owned());
        Kind::ChangeKeys(log::ChangeKeys {
            volume_id: volume(id).to_wire(),
            access_key,
            secret_key,
            sealed: None,
            options: options.clone(),
        })
    };
    assert_eq!(refusal(&mut state, keys(1)).1, "\"a\" does not store its data in a bucket");
    apply(&mut state, keys(2)).expect("changed");
    let state_now = State::decode(&state.encode()).expect("it reads what it wrote");
    let bucket = |state: &State| state.volumes[&volume(2)].bucket().cloned();
    let stored = bucket(&state_now).expect("in a bucket");
    assert_eq!((stored.secret_key.as_str(), stored.layout, stored.options), ("b", 1, options));

    let forget = Kind::ForgetBucket(volume(2).to_wire());
    apply(&mut state, forget.clone()).expect("nothing to do");
    assert!(bucket(&state).is_some(), "it is in use");
    let delete = log::DeleteVolume { volume_id: volume(2).to_wire(), live_sessions: Vec::new() };
    apply(&mut state, Kind::DeleteVolume(delete)).expect("deleted");
    assert!(bucket(&state).is_some(), "its objects are still there");
    apply(&mut state, forget).expect("forgotten");
    assert!(bucket(&state).is_none());
}

#[test]
fn partitions_grow_with_the_metaservers_up_to_the_number_of_copysets() {
    let mut state = with_file_system();
    let partitions = (13..=20).map(|n| {
        if n > 13 {
            register_metaserver(&mut state, n);
        }
        state.volumes[&volume(1)].size / curve_types::CHUNK_SIZE
    });
    assert_eq!(partitions.collect::<Vec<_>>(), [4, 4, 8, 8, 8, 8, 8, 8]);
}

#[test]
fn default_mount_memory_has_a_minimum() {
    let mut state = with_file_system();
    let defaults = |memory| Some(log::MountDefaults { memory, options: vec!["noatime".into()] });
    let set = |defaults| {
        Kind::SetMountDefaults(log::SetMountDefaults { volume_id: volume(1).to_wire(), defaults })
    };
    apply(&mut state, set(defaults(GIB))).expect("enough");
    assert_eq!(
        refusal(&mut state, set(defaults(1 << 20))).1,
        "memory is 1 MiB: expected 256 MiB or more"
    );
    assert_eq!(
        state.volumes[&volume(1)].file_system().expect("created").mount_defaults,
        defaults(GIB)
    );
}

#[test]
fn a_lifecycle_cursor_lasts_until_its_run_ends_or_the_rules_change() {
    use curve_api::proto::policy_change::Kind as Change;
    use curve_api::proto::{
        Lifecycle, LifecycleCursor, LifecycleProgress, LifecycleRule, LifecycleRun, PolicyChange,
    };

    let rules = |path: &str| {
        let (name, path) = ("old".to_owned(), path.to_owned());
        vec![LifecycleRule { name, path, after_secs: 60, by_access: false, expires: true }]
    };
    let set = |path, bytes_per_second| {
        Change::Lifecycle(Lifecycle { rules: rules(path), bytes_per_second })
    };
    let report = |path| {
        let cursor = Some(LifecycleCursor { cookies: vec![8], ..LifecycleCursor::default() });
        Change::LifecycleProgress(LifecycleProgress { rules: rules(path), cursor })
    };
    let mut state = with_file_system();
    apply(&mut state, Kind::UpgradeFileSystem(volume(1).to_wire())).expect("upgraded");
    for (change, has_cursor, why) in [
        (set("/a", 0), false, "no run yet"),
        (report("/a"), true, "stored"),
        (set("/a", 64 << 20), true, "only the rate has changed"),
        (set("/b", 0), false, "other rules"),
        (report("/a"), false, "a late report"),
        (report("/b"), true, "stored"),
        (Change::LastRun(LifecycleRun::default()), false, "the run has ended"),
    ] {
        let change = Some(Box::new(PolicyChange { kind: Some(change) }));
        let command = log::ChangePolicy { volume_id: volume(1).to_wire(), change, source: None };
        apply(&mut state, Kind::ChangePolicy(command)).expect(why);
        let policy = state.volumes.live(volume(1)).expect("created").policy().expect("set");
        assert_eq!(policy.cursor.is_some(), has_cursor, "{why}");
    }
}

#[test]
fn stored_names_keep_their_released_form() {
    use prost::Message;

    let mut state = with_file_system();
    apply(&mut state, create("data", 2)).expect("created");
    apply(&mut state, super::create("fs", 3, GIB)).expect("created");
    // Version 0.1.0 logged snapshots of data volumes.
    let snapshot = |of: u8| log::BeginSnapshot {
        volume_id: volume(of).to_wire(),
        name: "one".to_owned(),
        snapshot_id: volume(of + 50).to_wire(),
    };
    let begin = log::BeginSnapshots { snapshots: vec![snapshot(3), snapshot(101)] };
    apply(&mut state, Kind::BeginSnapshots(begin)).expect("begun");
    let stored = log::StoredState::decode(state.encode()).expect("a message");
    let names = Vec::from_iter(stored.volumes.iter().map(|volume| volume.name.as_str()));
    assert_eq!(names, ["fs/a", "fs/data", "fs", "fs@one", "data/a", "data/data", "data/a@one"]);
    assert_eq!(State::decode(&state.encode()).expect("its own bytes"), state);
    let hidden = state.volumes.values().map(Volume::belongs_to_file_system);
    assert_eq!(Vec::from_iter(hidden), [true, true, false, false, true, true, true]);
}
