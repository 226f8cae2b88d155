//! A file system whose directories span several partitions, while mounts and metaservers die or hang.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use curve_api::file::mutation::{self, Failure, Intent, Mutation};
use curve_api::file::{LEASE, query};
use curve_api::proto::RenameFile;
use curve_client::Files;
use curve_fs::FsError;
use curve_sim::{METASERVERS, Scenario};
use curve_testbed::script;
use curve_types::Ino;
use tokio::time::{Instant, sleep};

use crate::mount::{self, Mount};
use crate::steps::restart;

/// The partition count of a file system on three metaservers.
const PARTITIONS: usize = 4;

/// Creates a directory in each partition. Their names are `prefix` and their index.
pub async fn spread(mount: &Mount, parent: Ino, prefix: &str) -> Result<Vec<Ino>> {
    let mut made = Vec::new();
    for number in 0..PARTITIONS {
        made.push(mount.mkdir(parent, &format!("{prefix}{number}")).await?);
    }
    let partitions = BTreeSet::from_iter(made.iter().map(|ino| ino.partition()));
    ensure!(partitions.len() == PARTITIONS, "they lie in {partitions:?}");
    Ok(made)
}

fn move_request(from: Ino, to: Ino, name: &str) -> RenameFile {
    let name = bytes::Bytes::from(name.to_owned());
    let plain = RenameFile::default();
    RenameFile { parent: from.0, name: name.clone(), new_parent: to.0, new_name: name, ..plain }
}

#[test]
fn two_mounts_see_the_same_files_while_metaservers_are_killed() {
    Scenario::FILES.run(async |stage| {
        let mounts = mount::create(stage, ["a", "b"]).await?;
        let mut made = BTreeSet::new();
        for victim in &METASERVERS[..3] {
            for number in 0..20 {
                if number == 5 {
                    restart(stage, &[victim]).await;
                }
                let name = format!("{victim}-{number}");
                mounts[number % 2].write_file(Ino::ROOT, &name, &[]).await?;
                made.insert(name);
            }
            for mount in &mounts {
                assert_eq!(mount.names(Ino::ROOT).await?, made);
            }
        }
        mount::check(stage).await
    });
}

/// Creates `file` in `from`, and runs the first `steps` steps of its two-phase rename to `to`. Step 3
/// is the commit point. The mount has cached the state before the rename.
async fn die_renaming(mount: &Mount, files: &Files, from: Ino, to: Ino, steps: u32) -> Result<()> {
    mount.write_file(from, "file", b"bytes").await?;
    ensure!(mount.find(from, "file").await?.is_some() && mount.find(to, "file").await?.is_none());
    let rename = Mutation::new(mutation::Rename(move_request(from, to, "file")));
    let begun = files.send_mutation(from.partition(), rename.clone()).await?;
    let Err(Failure::NeedsRemote { intent: id, keys: mut records }) = begun.result else {
        bail!("step 1: {begun:?}");
    };
    for step in 2..=steps {
        let (at, mutation) = match step {
            2 => (to, Mutation::new(mutation::LockRecords(id, records))),
            3 => {
                let intent = Some(Intent { id, remote_records: records });
                (from, Mutation { intent, ..rename.clone() })
            }
            _ => (to, Mutation::new(mutation::ReleaseRecords(id, records))),
        };
        let result = files.send_mutation(at.partition(), mutation).await?.result;
        records = result.map_err(|failure| anyhow!("step {step}: {failure:?}"))?.records;
    }
    Ok(())
}

#[test]
fn a_rename_across_partitions_is_atomic_whenever_its_mount_dies() {
    Scenario::FILES.run(async |stage| {
        let [mount] = mount::create(stage, ["a"]).await?;
        let files = mount::open_session(stage, "dies").await?;
        // No mount accesses these directories, so the metaservers must finish the rename.
        let left = spread(&mount, Ino::ROOT, "left-").await?;
        die_renaming(&mount, &files, left[0], left[1], 3).await?;
        for steps in 1..=4 {
            let directories = spread(&mount, Ino::ROOT, &format!("{steps}-")).await?;
            die_renaming(&mount, &files, directories[0], directories[1], steps).await?;
            let is_moved = mount.find(directories[1], "file").await?.is_some();
            let has_stayed = mount.find(directories[0], "file").await?.is_some();
            assert_eq!((is_moved, has_stayed), (steps >= 3, steps < 3), "after {steps} steps");
        }

        for partition in 0..PARTITIONS as u16 {
            let is_clean = async || match files.query(partition, query::Intents(0)).await {
                Ok(Ok(intents)) if intents.is_empty() => Ok(()),
                other => Err(format!("{other:?}")),
            };
            script::until("metaservers to finish what a mount has left", is_clean).await;
        }
        assert_eq!(mount.find(left[0], "file").await?, None);
        let moved = mount.find(left[1], "file").await?.context("the file is gone")?;
        assert_eq!(mount.read_file(Ino(moved.ino)).await?, b"bytes");
        mount::check(stage).await
    });
}

/// Moves the `directories`, which are named by their index, into each other and back to `top`.
/// Ends at `end`, or after ten moves if that is later.
async fn move_at_random(mount: Mount, top: Ino, directories: Vec<Ino>, end: Instant) -> Result<()> {
    let places = [&directories[..], &[top]].concat();
    let mut moved = 0;
    while Instant::now() < end || moved < 10 {
        let [from, to] = [(); 2].map(|()| places[rand::random_range(0..places.len())]);
        let name = rand::random_range(0..directories.len()).to_string();
        match mount.call().rename(move_request(from, to, &name)).await {
            Err(FsError::Refused(libc::ENOENT | libc::EINVAL)) => {}
            done => moved += done.map(|()| usize::from(from != to))?,
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

#[test]
fn two_mounts_that_move_directories_into_each_other_make_no_cycle() {
    Scenario::FILES.run(async |stage| {
        let [one] = mount::create(stage, ["one"]).await?;
        let other = Mount::on_host(stage, "other").await?;
        let top = one.mkdir(Ino::ROOT, "moves").await?;
        mount::set_quota(stage, top, 1 << 30).await?;
        let directories = spread(&one, top, "").await?;
        let end = Instant::now() + 5 * LEASE;
        let faults = async {
            sleep(Duration::from_millis(300)).await;
            restart(stage, &["ms-0"]).await;
            sleep(Duration::from_millis(700)).await;
            script::pause("other").await;
            sleep(3 * LEASE).await;
            script::resume("other").await;
            Ok(())
        };
        tokio::try_join!(
            move_at_random(one.clone(), top, directories.clone(), end),
            script::on("other", move_at_random(other, top, directories.clone(), end)),
            faults
        )?;

        let mut reached = vec![top];
        for index in 0..=PARTITIONS {
            let directory = *reached.get(index).context("a directory cannot be reached")?;
            for name in one.names(directory).await? {
                reached.push(directories[name.parse::<usize>()?]);
            }
        }
        assert_eq!(reached.len(), PARTITIONS + 1);
        mount::check(stage).await
    });
}

#[test]
fn a_hung_mount_delays_only_the_files_that_it_caches() {
    Scenario::FILES.run(async |stage| {
        let [writer, bystander] = mount::create(stage, ["writer", "bystander"]).await?;
        let cached = writer.write_file(Ino::ROOT, "cached", &[]).await?;
        let other = writer.write_file(Ino::ROOT, "other", &[]).await?;
        let hung = Mount::on_host(stage, "hung").await?;
        let mode_on_hung = async || {
            let hung = hung.clone();
            let found = script::on("hung", async move { hung.stat(cached).await }).await?;
            anyhow::Ok(found.mode & 0o777)
        };
        // The first call only starts the lease.
        for _ in 0..3 {
            mode_on_hung().await?;
            sleep(LEASE / 10).await;
        }

        script::pause("hung").await;
        let began = Instant::now();
        let change = async {
            writer.chmod(cached, 0o600).await?;
            anyhow::Ok(began.elapsed())
        };
        let bystand = async {
            sleep(LEASE / 10).await;
            bystander.chmod(other, 0o600).await?;
            assert_eq!(bystander.find(Ino::ROOT, "missing").await?, None);
            assert!(began.elapsed() < LEASE / 5, "requests on other files have waited");
            // It must not see the new mode while the hung mount may still serve the old one.
            assert_eq!(bystander.stat(cached).await?.mode & 0o777, 0o600);
            anyhow::Ok(began.elapsed())
        };
        let (changed_after, seen_after) = tokio::try_join!(change, bystand)?;
        for wait in [changed_after, seen_after] {
            assert!(LEASE / 2 < wait && wait < LEASE * 3 / 2, "{wait:?}");
        }
        script::resume("hung").await;
        assert_eq!(mode_on_hung().await?, 0o600);
        Ok(())
    });
}
