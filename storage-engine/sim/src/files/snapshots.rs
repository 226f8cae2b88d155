//! The admin takes, reads and deletes snapshots during the faults, and abandons some attempts
//! halfway. A snapshot has everything that was synced before it began, is a consistent tree, and
//! reads the same after the faults. So does a clone of it, once the snapshot is deleted.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_fs::{CloneRequest, FileSystem, MetadataClient, SnapshotError};
use curve_types::Ino;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::admin::Admin;
use super::calls::is_directory;
use super::features::Trash;
use super::mount::Mount;
use super::tree::{self, Detail};
use super::world::{FILE_SYSTEM, Phase};
use super::{ADMIN, imports};

/// The root, and directories with a quota.
const PATHS: [&str; 5] = ["/", "/", "/project-0", "/project-2", "/races"];
/// Reading a snapshot takes many calls.
const KEPT_MAX: usize = 3;
const CLONE: &str = "clone";
const CHECKED: &str = "file snapshots checked";

/// Each path with its mode, mtime, content and extended attribute.
type Contents = BTreeMap<Vec<Bytes>, (u32, i64, Bytes, Option<Bytes>)>;

/// Returns once the checks have begun, and all snapshots are deleted.
pub async fn run(admin: &Admin) -> Result<()> {
    let world = &admin.world;
    if !world.features.has_snapshots {
        return Ok(());
    }
    let (mut rng, mut kept) = (world.new_rng(), Vec::<(String, Contents)>::new());
    for name in (0..).map(|number| format!("s{number}")) {
        sleep(Duration::from_millis(rng.random_range(200..2500))).await;
        match world.phase.get() {
            Phase::Checking => break,
            Phase::Working if !world.is_slow.get() => {}
            _ => continue,
        }
        if kept.len() == KEPT_MAX {
            let (name, _) = kept.swap_remove(rng.random_range(0..KEPT_MAX));
            with_client(admin, async |client| Ok(client.delete_snapshot(&name).await?)).await;
        }
        kept.extend(take(admin, &name, &mut rng).await?.map(|contents| (name, contents)));
    }
    for (name, expected) in &kept {
        with_snapshot(admin, name, async |mount, root| {
            check_counts(mount, root, world.features.trash == Trash::Brief).await?;
            compare(name, &contents(mount, root).await?, expected)
        })
        .await?;
        world.tally.count(CHECKED);
    }
    check_clone(admin, kept.pop(), &mut rng).await
}

/// Repeats `work` with a new client until it succeeds.
async fn with_client<T>(admin: &Admin, work: impl AsyncFn(&MetadataClient) -> Result<T>) -> T {
    let attempt = async || {
        let client = MetadataClient::attach_briefly(&admin.mds, FILE_SYSTEM, ADMIN).await?;
        let done = work(&client).await;
        client.detach().await;
        done
    };
    admin.retry("manage snapshots", attempt).await
}

pub async fn with_snapshot<T>(
    admin: &Admin,
    name: &str,
    work: impl AsyncFnOnce(&Mount, Ino) -> Result<T>,
) -> Result<T> {
    let attach = async || {
        let info = admin.mds.get_file_system(FILE_SYSTEM).await?;
        Ok(FileSystem::attach_snapshot(&admin.mds, &info, name, ADMIN).await?)
    };
    let (fs, mount) = (admin.retry("mount a snapshot", attach).await, Mount::new(ADMIN, false));
    let done = tokio::select! {
        biased;
        done = work(&mount, fs.root()) => done,
        () = mount.serve(&fs, &admin.world) => unreachable!("it serves for ever"),
    };
    fs.detach(pending()).await?;
    done.map_err(|error| error.context(format!("snapshots: {name}")))
}

/// Returns the snapshot's contents, unless the faults or the death of its creator prevent it.
async fn take(admin: &Admin, name: &str, rng: &mut StdRng) -> Result<Option<Contents>> {
    let path = *PATHS.choose(rng).expect("not empty");
    let lifetime =
        Duration::from_millis(if rng.random_bool(0.3) { rng.random_range(0..400) } else { 60_000 });
    let synced = admin.world.workloads().versions.clone();
    let create = async |client: &MetadataClient| {
        Ok(matches!(timeout(lifetime, client.create_snapshot(name, path, "")).await, Ok(Ok(_))))
    };
    if !with_client(admin, create).await {
        return Ok(None);
    }
    let read = with_snapshot(admin, name, async |mount, root| {
        if path == "/" {
            synced.check(mount).await?;
        }
        contents(mount, root).await
    });
    read.await.map(Some)
}

async fn contents(mount: &Mount, root: Ino) -> Result<Contents> {
    let tree = tree::read(mount, root, Detail::Contents).await?;
    let (mut contents, mut unread) = (Contents::new(), vec![(Vec::new(), root)]);
    while let Some((path, ino)) = unread.pop() {
        let tree::Found { attributes, entries, content, xattr, .. } = &tree[&ino];
        unread.extend(
            entries
                .iter()
                .map(|(name, ino)| ([&path[..], std::slice::from_ref(name)].concat(), *ino)),
        );
        contents.insert(
            path,
            (attributes.mode, attributes.modified_ns, content.clone(), xattr.clone()),
        );
    }
    Ok(contents)
}

fn compare(name: &str, found: &Contents, expected: &Contents) -> Result<()> {
    let differs = |path: &&Vec<Bytes>| found.get(*path) != expected.get(*path);
    let different = found.keys().chain(expected.keys()).find(differs);
    ensure!(different.is_none(), "snapshots: {name} has changed at {different:?}");
    Ok(())
}

/// Half of a mutation across partitions would leave a wrong count. A purge of the trash unlinks a
/// whole directory first, and its names count as links until the collector has removed them.
async fn check_counts(mount: &Mount, root: Ino, is_trash_purged: bool) -> Result<()> {
    for (ino, found) in tree::read(mount, root, Detail::Names).await? {
        let (stored, counted) = match is_directory(&found.attributes) {
            true => (found.attributes.size, found.entries.len() as u64),
            false => (found.attributes.links.into(), found.names.into()),
        };
        let may_have_purged_names = is_trash_purged && !is_directory(&found.attributes);
        ensure!(
            stored == counted || may_have_purged_names && stored > counted,
            "inode {ino} counts {stored} names or entries, but has {counted}"
        );
    }
    Ok(())
}

/// Clones a snapshot after an interrupted attempt, and deletes all snapshots.
async fn check_clone(
    admin: &Admin,
    of: Option<(String, Contents)>,
    rng: &mut StdRng,
) -> Result<()> {
    if let Some((snapshot, _)) = &of {
        let request = CloneRequest { snapshot, path: CLONE, bytes_max: Some(0) };
        let clone = async || match MetadataClient::clone_snapshot(
            &admin.mds,
            FILE_SYSTEM,
            request,
            |_, _| {},
        )
        .await
        {
            Ok(_) | Err(SnapshotError::TargetExists(_)) => Ok(()),
            Err(error) => Err(error.into()),
        };
        let _ = timeout(Duration::from_millis(rng.random_range(0..1000)), clone()).await;
        admin.retry("clone a snapshot", clone).await;
    }
    let delete_all = async |client: &MetadataClient| {
        for snapshot in client.snapshots().await?.iter().filter(|it| it.path != imports::PATH) {
            client.delete_snapshot(&snapshot.name).await?;
        }
        Ok(())
    };
    with_client(admin, delete_all).await;
    let Some((_, expected)) = of else { return Ok(()) };
    let root = with_client(admin, async |client| Ok(client.directory(CLONE).await?)).await;
    admin.with_mount(async |mount| compare(CLONE, &contents(mount, root).await?, &expected)).await
}
