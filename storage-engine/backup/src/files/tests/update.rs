//! Compressed backups of files, and the updates that turn one backup's tree into another's.

use super::*;

impl World {
    /// Updates a tree that has the backup `old`. Returns the bytes that this has written.
    async fn update(&self, target: &Arc<Mutex<Files>>, old: &Backup, new: &Backup) -> u64 {
        let manifests = [&old.manifest, &new.manifest];
        let updated = extract::update(&self.series, manifests, target.clone(), Ino(TOP)).await;
        updated.expect("updated").1
    }

    async fn first_copy(&self) -> (Backup, Arc<Mutex<Files>>) {
        let backup = self.try_back_up().await.expect("backed up");
        let target = Arc::new(Mutex::new(Files::new()));
        let restored = extract::run(&self.series, &backup.manifest, target.clone(), Ino(TOP));
        restored.await.expect("restored");
        (backup, target)
    }
}

/// The parent, the name and the inode of every entry below a directory.
fn entries(files: &Files, parent: u64) -> Vec<(u64, Bytes, u64)> {
    let own = files.inodes[&parent].entries.values();
    let with_children = |(name, ino): &(Bytes, u64)| {
        [(parent, name.clone(), *ino)].into_iter().chain(entries(files, *ino))
    };
    own.flat_map(with_children).collect()
}

/// Uses few names, so that they often change their type or their inode.
fn change_at_random(files: &mut Files, rng: &mut StdRng) {
    let all = entries(files, TOP);
    let is_directory =
        |ino: u64| files.inodes[&ino].attributes.mode & libc::S_IFMT == libc::S_IFDIR;
    let inodes = all.iter().map(|(.., ino)| *ino);
    let directories = Vec::from_iter(inodes.filter(|ino| is_directory(*ino)).chain([TOP]));
    let parent = directories[rng.random_range(0..directories.len())];
    let name = Bytes::from(rng.random_range(0..5_u8).to_string());
    let is_free = !all.iter().any(|entry| (entry.0, &entry.1) == (parent, &name));
    let bytes = data(rng.random(), [1, 5000, 1_200_000][rng.random_range(0..3)]);
    let at = rng.random_range(0..5 * MIB);
    if is_free && rng.random_bool(0.3) || all.is_empty() {
        match rng.random_bool(0.4) {
            true => files.make(parent, name, DIRECTORY),
            false => files.file(parent, name, &bytes),
        };
        return;
    }
    let (old_parent, old_name, ino) = all[rng.random_range(0..all.len())].clone();
    let is_file = !is_directory(ino);
    let contains_parent = ino == parent || entries(files, ino).iter().any(|it| it.2 == parent);
    match rng.random_range(0..9) {
        0 | 1 if is_file => files.write(ino, at, &bytes),
        2 if is_file => files.truncate(ino, at),
        3 if is_file => _ = files.punch(ino, at / 4..at / 4 + bytes.len() as u64),
        4 if is_file && is_free => files.link(parent, name, ino),
        5 if is_free && !contains_parent => {
            files.unlink(old_parent, old_name);
            files.link(parent, name, ino);
        }
        6 if files.inodes[&ino].entries.is_empty() => _ = files.unlink(old_parent, old_name),
        7 => {
            let xattrs = &mut files.touch(ino).xattrs;
            if xattrs.remove(&name).is_none() {
                xattrs.insert(name, bytes[..1].to_vec().into());
            }
        }
        _ => files.touch(ino).attributes.uid = rng.random(),
    }
}

#[tokio::test]
async fn an_update_gives_exactly_the_tree_of_the_next_backup() {
    for seed in 0..4 {
        let mut world = World { is_compressed: true, ..World::new() };
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut old, target) = world.first_copy().await;
        for round in 0..25 {
            (0..8).for_each(|_| change_at_random(&mut world.files, &mut rng));
            let new = world.try_back_up().await.expect("backed up");
            world.update(&target, &old, &new).await;
            assert_eq!(target.lock().describe(), world.files.describe(), "{seed} {round}");
            old = new;
        }
    }
}

#[tokio::test]
async fn an_update_changes_and_removes_immutable_files() {
    let mut world = World { is_compressed: true, ..World::new() };
    let (empty, target) = world.first_copy().await;
    let mut old = empty.clone();
    for is_changed in [false, true] {
        world.files = sample();
        if is_changed {
            let (.., text) =
                entries(&world.files, TOP).into_iter().find(|it| it.1 == "link").expect("it");
            world.files.inodes.get_mut(&text).expect("an inode").attributes.flags = 0;
            world.files.write(text, 2, b"changed");
            world.files.link(TOP, "further", text);
            world.files.touch(text).attributes.flags = IMMUTABLE;
        }
        let new = world.try_back_up().await.expect("backed up");
        world.update(&target, &old, &new).await;
        assert_eq!(target.lock().describe(), world.files.describe());
        old = new;
    }
    world.update(&target, &old, &empty).await;
    assert_eq!(target.lock().describe(), Files::new().describe());
}

#[tokio::test]
async fn an_update_writes_only_the_chunks_that_have_changed() {
    let mut world = World { is_compressed: true, ..World::new() };
    world.add_small_files(3);
    let large = world.files.file(TOP, "large", &data(1, 9 * MIB));
    let (old, target) = world.first_copy().await;
    assert!(old.manifest.uploaded < MIB, "{} bytes are not compressed", old.manifest.uploaded);
    world.files.write(large, 5 * MIB + 1, b"change");
    let new = world.try_back_up().await.expect("backed up");
    assert_eq!(world.update(&target, &old, &new).await, MIB);
    assert_eq!(target.lock().describe(), world.files.describe());
}
