//! Tests a file system whose directories span several partitions, while mounts and metaservers die.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_client::Files;
use curve_e2e::mount::{Mount, attach};
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::random::Random;
use curve_e2e::wait;
use curve_types::Ino;
use curve_wire::file::mutation::{self, Failure, Intent, Mutation};
use curve_wire::file::query;
use curve_wire::file::{FRAGMENTED, INLINE_LEN_MAX};
use curve_wire::proto::{ReadFile, RenameFile, Slice};
use nix::fcntl::{OFlag, open, renameat};
use nix::sys::stat::Mode;
use tokio::runtime::Runtime;

const NAME: &str = "models";
/// The partition count of a file system on three metaservers.
const PARTITIONS: u16 = 4;

fn ino(path: &Path) -> Result<Ino> {
    Ok(Ino(fs::metadata(path)?.ino()))
}

async fn slices(files: &Files, path: &Path) -> Result<Vec<Slice>> {
    let ino = ino(path)?;
    let read = query::Read(ReadFile { ino: ino.0, at: 0, len: u64::MAX });
    Ok(files
        .query(ino.partition(), read)
        .await?
        .map_err(|failure| anyhow::anyhow!("{failure:?}"))?
        .slices)
}

/// Creates a directory in each partition.
fn spread(at: &Path, name: &str) -> Result<Vec<PathBuf>> {
    let made: Vec<_> = (0..PARTITIONS).map(|n| at.join(format!("{name}{n}"))).collect();
    let mut partitions = BTreeSet::new();
    for directory in &made {
        fs::create_dir(directory)?;
        partitions.insert(ino(directory)?.partition());
    }
    ensure!(partitions.len() == made.len(), "they lie in {partitions:?}");
    Ok(made)
}

#[test]
fn several_partitions_are_one_file_system() -> Result<()> {
    let directory = Directory::create("partitions")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let mount = |at: &str| Mount::new(&playground, NAME, directory.path.join(at));
    let (one, other, runtime) = (mount("one")?, mount("other")?, Runtime::new()?);
    let files = runtime.block_on(async { attach(&playground.mds()?, NAME, "dies").await })?;
    // No mount accesses these directories for a while, so the metaservers must finish the rename.
    let left = runtime.block_on(die_renaming(&files, &spread(&one.at, "left")?, 3))?;
    let (log, lines) = (left[1].with_file_name("log"), 2 * FRAGMENTED);
    let (mut logging, line) = (File::create(&log)?, "line\n".repeat(INLINE_LEN_MAX / 4));
    (0..lines)
        .try_for_each(|_| logging.write_all(line.as_bytes()).and_then(|()| logging.sync_all()))?;
    drop(logging);
    ensure!(runtime.block_on(slices(&files, &log))?.len() == lines);
    for steps in 1..=4 {
        let directories = spread(&one.at, &format!("{steps}-"))?;
        let [old, new] = runtime.block_on(die_renaming(&files, &directories, steps))?;
        ensure!((new.exists(), old.exists()) == (steps >= 3, steps < 3), "after {steps} steps");
    }
    runtime.block_on(copies_share_blocks(&files, &spread(&one.at, "copy")?))?;
    a_quota_is_exact(&playground, &one.at)?;
    fs::create_dir(one.at.join("moves"))?;
    playground.curve(&["fs", "quota", NAME, "/moves", "--size", "1Gi"])?;
    moves_make_no_cycle(&playground, [&one, &other])?;
    for partition in 0..PARTITIONS {
        wait::until("metaservers to finish what a mount has left", || {
            match runtime.block_on(files.query(partition, query::Intents(0))) {
                Ok(Ok(intents)) if intents.is_empty() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
    }
    ensure!(!left[0].exists() && fs::read(&left[1])? == b"bytes");
    wait::until("metaservers to compact a file", || {
        match runtime.block_on(slices(&files, &log)) {
            Ok(slices) if slices.len() == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })?;
    ensure!(fs::read_to_string(&log)? == line.repeat(lines));
    playground.curve(&["fs", "check", NAME])?;
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Runs the first `steps` steps of a two-phase rename from the first directory to the second; step
/// 3 is the commit point. Returns both paths, whose state before the rename the mount has cached.
async fn die_renaming(files: &Files, directories: &[PathBuf], steps: u32) -> Result<[PathBuf; 2]> {
    let names = [0, 1].map(|n| directories[n].join("file"));
    fs::write(&names[0], "bytes")?;
    let (from, to) = (ino(&directories[0])?, ino(&directories[1])?);
    ensure!(names[0].exists() && !names[1].exists());
    let (name, new_name) = ("file".into(), "file".into());
    let args =
        RenameFile { parent: from.0, name, new_parent: to.0, new_name, ..RenameFile::default() };
    let rename = Mutation::new(mutation::Rename(args));
    let begun = files.send_mutation(from.partition(), rename.clone()).await?;
    let Err(Failure::NeedsRemote { intent: id, keys: mut records }) = begun.result else {
        anyhow::bail!("step 1: {begun:?}");
    };
    for step in 2..=steps {
        let (at, mutation) = match step {
            2 => (to, Mutation::new(mutation::LockRecords(id, records))),
            3 => (
                from,
                Mutation { intent: Some(Intent { id, remote_records: records }), ..rename.clone() },
            ),
            _ => (to, Mutation::new(mutation::ReleaseRecords(id, records))),
        };
        let result = files.send_mutation(at.partition(), mutation).await?.result;
        records = result.map_err(|failure| anyhow::anyhow!("step {step}: {failure:?}"))?.records;
    }
    Ok(names)
}

async fn copies_share_blocks(files: &Files, directories: &[PathBuf]) -> Result<()> {
    let bytes: Vec<u8> = (0..9_000_001u32).map(|n| (n / 7) as u8).collect();
    let paths: Vec<_> = directories.iter().map(|at| at.join("file")).collect();
    fs::write(&paths[0], &bytes)?;
    for pair in paths.windows(2) {
        fs::copy(&pair[0], &pair[1])?;
        ensure!(fs::read(&pair[1])? == bytes);
        ensure!(slices(files, &pair[0]).await? == slices(files, &pair[1]).await?);
    }
    Ok(())
}

/// Grows files in all partitions concurrently until the quota stops them all.
fn a_quota_is_exact(playground: &Playground, at: &Path) -> Result<()> {
    fs::create_dir(at.join("team"))?;
    playground.curve(&["fs", "quota", NAME, "/team", "--size", "1Mi"])?;
    let grow = |directory: PathBuf| {
        let file = File::create(directory.join("file"))?;
        loop {
            let len = file.metadata()?.len();
            match file.set_len(len + 4096) {
                Err(error) if error.kind() == ErrorKind::QuotaExceeded => return anyhow::Ok(len),
                grown => grown?,
            }
        }
    };
    let directories = spread(&at.join("team"), "")?.into_iter();
    let growing: Vec<_> = directories.map(|at| thread::spawn(move || grow(at))).collect();
    let taken =
        growing.into_iter().map(|one| one.join().expect("no panic")).sum::<Result<u64>>()?;
    let shown = playground.curve(&["fs", "quota", NAME, "/team", "-o", "json"])?;
    let shown: serde_json::Value = serde_json::from_str(&shown)?;
    ensure!(taken == 1 << 20 && shown["bytes"] == taken && shown["files"] == 8, "{taken}: {shown}");
    Ok(fs::remove_dir_all(at.join("team"))?)
}

/// Two mounts move directories into each other at random. They use open directory descriptors, so
/// that neither kernel sees the whole tree.
fn moves_make_no_cycle(playground: &Playground, mounts: [&Mount; 2]) -> Result<()> {
    const OVERTIME: Duration = Duration::from_secs(90);
    let names: Vec<String> = (0..PARTITIONS).map(|n| n.to_string()).collect();
    spread(&mounts[0].at.join("moves"), "")?;
    let opened = mounts.map(|mount| {
        let paths = names
            .iter()
            .map(String::as_str)
            .chain([""])
            .map(|name| mount.at.join("moves").join(name));
        paths
            .map(|path| open(&path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()))
            .collect::<Result<Vec<_>, _>>()
    });
    let (until, mut moving) = (Instant::now() + Duration::from_secs(15), Vec::new());
    for (seed, directories) in (1..).zip(opened) {
        let (directories, names, mut random) = (directories?, names.clone(), Random(seed));
        moving.push(thread::spawn(move || {
            let mut moved = 0;
            // A busy machine needs longer for enough moves.
            while Instant::now() < until + if moved < 10 { OVERTIME } else { Duration::ZERO } {
                let counts = [directories.len(), directories.len(), names.len()];
                let [from, to, name] = counts.map(|count| random.below(count as u64) as usize);
                let done =
                    renameat(&directories[from], &*names[name], &directories[to], &*names[name]);
                moved += usize::from(from != to && done.is_ok());
            }
            moved
        }));
    }
    thread::sleep(Duration::from_secs(3));
    playground.kill_child("metaserver-0")?;
    thread::sleep(Duration::from_secs(4));
    let frozen = Frozen::new(mounts[1].pid())?;
    thread::sleep(Duration::from_secs(3));
    drop(frozen);
    let moved: Vec<_> = moving.into_iter().map(|one| one.join().expect("no panic")).collect();
    println!("directories were moved {moved:?} times");
    ensure!(moved.iter().all(|moved| *moved >= 10), "{moved:?} moves say nothing");
    let (mut left, mut found) = (vec![mounts[0].at.join("moves")], 0);
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(directory)? {
            left.push(entry?.path());
            found += 1;
        }
    }
    ensure!(found == PARTITIONS, "{found} directories can be reached");
    Ok(())
}
