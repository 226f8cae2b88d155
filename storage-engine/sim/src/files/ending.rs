//! The checks after all faults have healed and all nodes have unmounted. They end by deleting every
//! file, so that any block that remains is a leak.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::policy_change::Kind as Policy;
use curve_api::proto::{self, Lifecycle, SharedCache};
use curve_fs::{Garbage, Maintenance, MetadataClient, Position};
use curve_testbed::hosts::TICK;
use curve_types::Ino;
use tokio::time::sleep;

use super::admin::Admin;
use super::calls::{File, Name, is_directory};
use super::features::Trash;
use super::mount::Mount;
use super::tree::{self, Detail};
use super::world::{FILE_SYSTEM, RESTORED, pattern};
use super::{ADMIN, EXTRA_EXPIRIES, handovers};
use crate::faults::RECORDS_ROT;
use crate::invariants::compare_replicas;

const IDLE_NAME: Name = Name::from_static(b"idle");
const IDLE_LEN: usize = 50_000;
/// Much shorter than the period of keep-alives, so that a step follows the last one.
const STEP_PERIOD: Duration = Duration::from_millis(250);

pub async fn run(admin: &Admin) -> Result<()> {
    let world = &admin.world;
    world.is_collecting.set(false);
    admin.retry("stop the policies", async || stop_policies(admin).await).await;
    let attach = async || Ok(Maintenance::attach_briefly(&admin.mds, FILE_SYSTEM, ADMIN).await?);
    let maintenance = admin.retry("attach", attach).await;
    let attach = async || Ok(MetadataClient::attach_briefly(&admin.mds, FILE_SYSTEM, ADMIN).await?);
    let client = admin.retry("attach", attach).await;
    handovers::check(admin).await?;
    if world.tally.counted(RECORDS_ROT) > 0 {
        admin.retry("scrub", async || compare_replicas(&admin.mds, &world.tally).await).await;
    }
    let check_and_empty = async |mount: &_| {
        let workloads = world.workloads();
        workloads.projects.check(world, mount).await.map_err(|error| error.context("model"))?;
        workloads.log.check(world, mount).await?;
        workloads.counter.check(mount).await?;
        workloads.races.check(world, mount).await?;
        workloads.versions.check(mount).await?;
        workloads.unmounts.check(mount).await?;
        let restored = workloads.scratch.check(mount, &maintenance).await?;
        world.tally.add(RESTORED, restored as u64);
        // A file that has grown after its removal counts until it is collected.
        if check_quota(mount, &client, Ino::ROOT).await.is_err() {
            collect(admin, &maintenance).await;
        }
        for root in workloads.quotas.iter().rev() {
            check_quota(mount, &client, *root).await?;
        }
        check_structure(&maintenance).await?;
        if world.features.has_idle_writer {
            let root = workloads.races.root;
            let file = check_idle_writer(mount, &client, root).await?;
            mount.remove(root, &IDLE_NAME, false).await?;
            check_open_orphan(admin, mount, &maintenance, file).await?;
        }
        admin.retry("delete everything", async || delete_all(mount).await).await;
        Ok(())
    };
    admin.with_mount(check_and_empty).await?;
    let no_cache = async || admin.set_policy(Policy::Cache(SharedCache::default())).await;
    admin.retry("remove the shared cache", no_cache).await;
    for _ in 0..=EXTRA_EXPIRIES {
        expire_reservations(admin, &maintenance).await;
        collect(admin, &maintenance).await;
        if world.bucket.keys_without_late_upload().is_empty() {
            break;
        }
    }
    let left = world.bucket.keys_without_late_upload();
    ensure!(left.is_empty(), "space: the collector has left {left:?}");
    if !world.bucket.keys().is_empty() {
        let sweep =
            async || Ok(maintenance.delete_garbage(&maintenance.find_garbage().await?).await?);
        admin.retry("delete the leaked objects", sweep).await;
    }
    let left = world.bucket.keys();
    ensure!(left.is_empty(), "space: the bucket still has {left:?}");
    let used = client.quota(Ino::ROOT).await?.unwrap_or_default();
    ensure!(
        used.bytes == 0
            && used.hole_bytes == 0
            && used.moved_bytes == 0
            && used.snapshot_bytes == 0,
        "quota: {used:?} is left"
    );
    check_structure(&maintenance).await
}

/// Waits until the metaservers have learned that nothing expires or goes to the trash any more.
async fn stop_policies(admin: &Admin) -> Result<()> {
    admin.set_policy(Policy::Lifecycle(Lifecycle::default())).await?;
    if admin.world.features.trash != Trash::Off {
        let trash = proto::Trash { retention_secs: 30 * 86_400, on_delete: false };
        admin.set_policy(Policy::Trash(trash)).await?;
        sleep(Duration::from_secs(5)).await;
    }
    Ok(())
}

async fn check_structure(maintenance: &Maintenance) -> Result<()> {
    let (faults, _) = maintenance.check().await?;
    ensure!(faults.is_empty(), "fsck: {}", faults[0]);
    let lost = maintenance.check_blocks().await?;
    ensure!(lost.is_empty(), "blocks: {lost:?}");
    Ok(())
}

async fn check_quota(mount: &Mount, client: &MetadataClient, root: Ino) -> Result<()> {
    let tree = tree::read(mount, root, Detail::Names).await?;
    let files = tree.values().map(|found| &found.attributes).filter(|it| !is_directory(it));
    let bytes: u64 = files.map(|file| file.size).sum();
    // The directory itself is charged to the enclosing quota.
    let inodes = tree.len() as u64 - 1;
    let quota = client.quota(root).await?.unwrap_or_default();
    let is_exact = (quota.bytes - quota.xattr_bytes, quota.inodes) == (bytes, inodes);
    ensure!(is_exact, "quota: {root} has {bytes} bytes in {inodes} inodes: {quota:?}");
    Ok(())
}

/// Data that a program neither closes nor syncs is committed within 15 s. `root` has a quota, and
/// only empty files.
async fn check_idle_writer(mount: &Mount, client: &MetadataClient, root: Ino) -> Result<File> {
    let file = mount.create(root, &IDLE_NAME).await?;
    mount.write(file, Position::Offset(0), pattern(0, IDLE_LEN)).await?;
    sleep(Duration::from_millis(15_500)).await;
    let bytes = client.quota(root).await?.unwrap_or_default().bytes;
    ensure!(bytes == IDLE_LEN as u64, "durability: {bytes} bytes are committed after 15 s");
    Ok(file)
}

/// A removed file outlasts the collector while it is open, even if the clocks step meanwhile.
async fn check_open_orphan(
    admin: &Admin,
    mount: &Mount,
    maintenance: &Maintenance,
    file: File,
) -> Result<()> {
    admin.world.wants_aging.set(true);
    sleep(2 * TICK).await;
    let keep_stepping = async {
        loop {
            sleep(STEP_PERIOD).await;
            admin.world.wants_clock_step.set(true);
        }
    };
    tokio::select! {
        biased;
        _ = admin.retry("collect beside an orphan", async || collect_once(maintenance).await) => {}
        () = keep_stepping => {}
    }
    let data = mount.read_to_end(file).await?;
    ensure!(data == pattern(0, IDLE_LEN), "orphans: an open file is damaged");
    mount.close(file).await
}

async fn delete_all(mount: &Mount) -> Result<()> {
    let tree = tree::read(mount, Ino::ROOT, Detail::Names).await?;
    let mut entries = Vec::new();
    let mut unread = vec![Ino::ROOT];
    while let Some(directory) = unread.pop() {
        for (name, ino) in &tree[&directory].entries {
            entries.push((directory, name, is_directory(&tree[ino].attributes)));
            unread.push(*ino);
        }
    }
    for (directory, name, is_directory) in entries.into_iter().rev() {
        mount.remove(directory, name, is_directory).await?;
    }
    Ok(())
}

/// A metaserver notes a reservation in one scan, and ends it in a later one.
async fn expire_reservations(admin: &Admin, maintenance: &Maintenance) {
    for _ in 0..2 {
        admin.world.wants_expiry.set(true);
        sleep(Duration::from_secs(1)).await;
    }
    admin.world.wants_aging.set(true);
    admin.world.is_collecting.set(true);
    admin.retry("end the reservations", async || collect_once(maintenance).await).await;
}

/// Returns the garbage that existed before. Leaves the objects that no record refers to.
async fn collect_once(maintenance: &Maintenance) -> Result<Garbage> {
    let garbage = Garbage { leaked: BTreeMap::new(), ..maintenance.find_garbage().await? };
    maintenance.delete_garbage(&garbage).await?;
    Ok(garbage)
}

/// Lets time pass and runs the collector until no garbage is left.
async fn collect(admin: &Admin, maintenance: &Maintenance) {
    let round = async || {
        admin.world.wants_aging.set(true);
        sleep(2 * TICK).await;
        let garbage = collect_once(maintenance).await?;
        ensure!(garbage.orphans.is_empty() && garbage.blocks.is_empty(), "{garbage:?}");
        Ok(())
    };
    admin.world.is_collecting.set(true);
    admin.retry("collect the garbage", round).await;
    admin.world.is_collecting.set(false);
}
