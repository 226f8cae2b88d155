//! One mount reads a file the moment after another has closed it. The programs rarely hit this
//! moment: they share all directories, so their mounts queue few uploads.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_fs::Position;
use curve_types::Ino;
use tokio::time::sleep;

use super::admin::Admin;
use super::bucket::Health;
use super::calls::Name;
use super::features::Store;
use super::mount::Mount;
use super::world::pattern;

const FILES: u64 = 8;
const FILE_LEN: usize = 100_000;
/// Longer than a metaserver waits for a recalled delegation.
const OUTAGE: Duration = Duration::from_secs(40);
/// Metaservers refuse new files until they have seen that their disks have room again.
const ROOM_NOTICED_WITHIN: Duration = Duration::from_secs(10);

pub async fn check(admin: &Admin) -> Result<()> {
    if !admin.world.features.has_writeback {
        return Ok(());
    }
    if admin.world.has_been_full.get() {
        sleep(ROOM_NOTICED_WITHIN).await;
    }
    let owner = Mount::new(super::ADMIN, true);
    let with_owner = async |owner: &Rc<Mount>| {
        let with_both = async |other: &Rc<Mount>| {
            let directory = owner.mkdir(Ino::ROOT, &"handovers".into()).await?;
            check_uploads(admin, owner, other, directory).await
        };
        admin.with_mount(with_both).await
    };
    admin.with_mount_as("owner", &owner, with_owner).await.context("handovers")
}

fn name(number: u64) -> Name {
    Name::from(number.to_string())
}

/// A closed file is whole on the other mount, although its upload may be queued behind an outage of
/// the bucket.
async fn check_uploads(admin: &Admin, owner: &Mount, other: &Mount, directory: Ino) -> Result<()> {
    let write = async |number| {
        let file = owner.create(directory, &name(number)).await?;
        owner.write(file, Position::Offset(0), pattern(number, FILE_LEN)).await?;
        owner.flush(file).await?;
        anyhow::Ok(file)
    };
    // These earn the delegation.
    for number in 1..FILES {
        owner.release(write(number).await?).await?;
    }
    admin.world.bucket.set_health(Health::Down);
    let heal = async {
        if admin.world.features.store == Store::Bucket {
            sleep(OUTAGE).await;
        }
        admin.world.bucket.set_health(Health::Well);
        Ok(())
    };
    let read = async {
        let found = other.look_up(directory, &name(0)).await?;
        let data = other.read_file(Ino(found.context("a closed file is missing")?.ino)).await?;
        ensure!(data == pattern(0, FILE_LEN), "a closed file has {} bytes", data.len());
        Ok(())
    };
    let write_and_read = async {
        let file = write(0).await?;
        // The kernel does not wait for a release.
        tokio::try_join!(owner.release(file), read)
    };
    tokio::try_join!(write_and_read, heal).map(drop)
}
