//! A file system while its metaservers are drained, killed and added.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use curve_e2e::metrics::scrape;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, memory_peak};
use curve_e2e::wait;
use curve_types::{Ino, METADATA_CLASS};
use curve_wire::pki::Role;
use nix::unistd::Pid;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use serde_json::Value;

const NAME: &str = "models";
/// The number of partitions with four metaservers.
const PARTITIONS: usize = 4;
/// Files per partition. At two mutations each, they exceed the entries that log compaction retains.
const FILES: usize = 600;
const XATTR: &str = "user.filler";
/// The xattrs of two partitions fill half of a metaserver's log. That triggers log compaction, so
/// new replicas need snapshots.
const XATTR_LEN: usize = 32 << 10;
/// Each of the three metaservers must lead at least one in this many copysets. The pool has 16, or
/// 8 if the MDS created them before the fourth metaserver registered.
const LED_SHARE: u64 = 4;

#[test]
#[ignore = "long"]
fn files_outlast_metaservers_that_are_drained_killed_and_added() -> Result<()> {
    let directory = Directory::create("metaservers")?;
    let args = ["--device-size", "1Gi", "--mds", "1", "--metaservers", "4"];
    let playground = Playground::start(&directory, &args)?;
    playground.curve(&["fs", "create", NAME])?;
    let writer = Mount::new(&playground, NAME, directory.path.join("writer"))?;
    spread(&writer.at, "old", PARTITIONS)?;
    each_file(&writer.at, write)?;
    writer.unmount()?;

    // Picks the processes that use the most memory: they host partitions, and the others may not.
    let mut pids = playground.pids()?;
    pids.retain(|(name, _)| name.starts_with("metaserver"));
    pids.sort_by_cached_key(|(_, pid)| memory_peak(Pid::from_raw(*pid)).ok());
    let [.., (killed, _), (drained, _)] = &pids[..] else { bail!("only {pids:?} run") };
    let before = snapshots_installed(&playground)?;
    playground.curve(&["disk", "drain", drained.as_str(), "--wait"])?;
    ensure!(snapshots_installed(&playground)? > before, "no replica was filled from a snapshot");
    playground.kill_child(killed)?;
    let reader = Mount::new(&playground, NAME, directory.path.join("reader"))?;
    each_file(&reader.at, verify)?;
    playground.curve(&["fs", "check", NAME])?;
    wait_for_even_leaders(&playground, drained)?;
    reader.unmount()?;
    playground.stop()?;

    // The drained metaserver does not count.
    let playground = Playground::start(&directory, &["--metaservers", "6"])?;
    let mount = Mount::new(&playground, NAME, directory.path.join("again"))?;
    spread(&mount.at, "new", 2 * PARTITIONS)?;
    each_file(&mount.at, verify)?;
    playground.curve(&["fs", "check", NAME])?;
    mount.unmount()?;
    playground.stop()
}

/// Creates one directory in each of `count` partitions.
fn spread(at: &Path, kind: &str, count: usize) -> Result<()> {
    let mut partitions = BTreeSet::new();
    for number in 0..count {
        let directory = at.join(format!("{kind} {number}"));
        fs::create_dir(&directory)?;
        partitions.insert(Ino(fs::metadata(&directory)?.ino()).partition());
    }
    ensure!(partitions.len() == count, "the directories are only in partitions {partitions:?}");
    Ok(())
}

/// Calls `work` with each file's path and name, in all partitions concurrently.
fn each_file(at: &Path, work: fn(&Path, &str) -> Result<()>) -> Result<()> {
    let of_directory = |directory: usize| {
        let mut names = (0..FILES).map(|number| format!("old {directory}/{number}"));
        names.try_for_each(|name| work(&at.join(&name), &name).context(name))
    };
    let of_directory = &of_directory;
    thread::scope(|scope| {
        let all: Vec<_> = (0..PARTITIONS).map(|n| scope.spawn(move || of_directory(n))).collect();
        all.into_iter().try_for_each(|one| one.join().expect("no panic"))
    })
}

fn filler(name: &str) -> Vec<u8> {
    name.as_bytes().repeat(XATTR_LEN.div_ceil(name.len()))[..XATTR_LEN].to_vec()
}

fn write(path: &Path, name: &str) -> Result<()> {
    fs::write(path, name)?;
    Ok(setxattr(path, XATTR, &filler(name), XattrFlags::CREATE)?)
}

fn verify(path: &Path, name: &str) -> Result<()> {
    let mut found = vec![0u8; XATTR_LEN];
    getxattr(path, XATTR, &mut found[..])?;
    ensure!(fs::read_to_string(path)? == name && found == filler(name));
    Ok(())
}

/// The total over all metaservers.
fn snapshots_installed(playground: &Playground) -> Result<u64> {
    let (tls, mut count) = (playground.dir().join("tls/admin"), 0);
    for port in playground.ports()? {
        if port.process.starts_with("metaserver") && port.kind == "metrics" {
            let found = scrape(port.address, Role::Chunkserver, &tls)?;
            count += found
                .sum("curve_raft_snapshots_installed_total", "")
                .context("the snapshot counter")? as u64;
        }
    }
    Ok(count)
}

fn wait_for_even_leaders(playground: &Playground, drained: &str) -> Result<()> {
    let is_even = |disk: &Value| match disk["name"] == drained {
        true => disk["replicas"] == 0,
        false => {
            let [led, all] = ["leaders", "replicas"].map(|key| disk[key].as_u64().unwrap_or(0));
            disk["up"] == true && all >= 8 && led * LED_SHARE >= all
        }
    };
    let metaservers = || -> Result<Vec<Value>> {
        let mut disks: Vec<Value> =
            serde_json::from_str(&playground.curve(&["disk", "list", "-o", "json"])?)?;
        disks.retain(|disk| disk["device_class"] == METADATA_CLASS);
        Ok(disks)
    };
    wait::until("each metaserver to lead its share", || match metaservers() {
        Ok(disks) if disks.len() == 4 && disks.iter().all(is_even) => Ok(()),
        other => Err(format!("{other:?}")),
    })
}
