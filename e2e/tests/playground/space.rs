//! `write` fails when a quota or the pool is full, accepted data is kept, and space returns soon.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

/// Writes until that fails with `expected`, and returns the open file and the bytes accepted.
fn fill(path: &Path, expected: ErrorKind) -> (File, u64) {
    let (mut file, mut len) = (File::create(path).expect("create"), 0);
    loop {
        match file.write(&vec![7; 256 << 10]) {
            Ok(count) => len += count as u64,
            Err(error) if error.kind() == expected => return (file, len),
            Err(error) => panic!("after {len} bytes: {error}"),
        }
    }
}

fn start(directory: &Directory) -> Result<(Playground, [Mount; 2])> {
    let playground = Playground::start(
        directory,
        &["--device-size", "512Mi", "--mds", "1", "--metaservers", "3"],
    )?;
    playground.curve(&["fs", "create", "data"])?;
    let [a, b] = ["a", "b"].map(|at| Mount::new(&playground, "data", directory.path.join(at)));
    Ok((playground, [a?, b?]))
}

#[test]
fn mounts_that_race_for_a_quota_keep_all_that_write_accepted() -> Result<()> {
    let directory = Directory::create("quota")?;
    let (playground, mounts) = start(&directory)?;
    directory.bash("mkdir a/q; $CURVE fs quota data /q --size 24Mi; mkdir a/q/{1,2}")?;
    let paths = ["a/q/1/a", "b/q/1/b", "b/q/2/b"].map(|name| directory.path.join(name));
    let writers =
        paths.clone().map(|path| thread::spawn(move || fill(&path, ErrorKind::QuotaExceeded)));
    let mut total = 0;
    for ((file, len), path) in
        writers.map(|writer| writer.join().expect("no panic")).into_iter().zip(paths)
    {
        file.sync_all()?;
        ensure!(fs::read(path)? == vec![7; len as usize]);
        total += len;
    }
    ensure!((22 << 20..=24 << 20).contains(&total), "{total} bytes");
    directory.bash("rm a/q/*/*; head -c 24M /dev/zero >b/q/f; $CURVE fs check data")?;
    directory.bash("(echo line >>a/q/f) 2>&1 | grep -i quota; echo line 1<>a/q/f")?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// A block volume provisions all but 48 MiB of the pool, of which files use 24 MiB already.
#[test]
fn files_and_block_volumes_leave_each_other_their_space() -> Result<()> {
    let directory = Directory::create("provisioned")?;
    let (playground, mounts) = start(&directory)?;
    directory.bash("head -c 24M /dev/zero >b/first")?;
    directory.bash(
        r#"pool='.[] | select(.name == "default")'
        soon holds "$pool | .logical_capacity - .provisioned_limit >= 24 * 1048576" pool list
        size=$($CURVE pool list -o json | jq "$pool | .logical_capacity")
        $CURVE volume create db --size $((size / 1048576 - 48))Mi; sleep 4"#,
    )?;
    let path = directory.path.join("a/large");
    let (file, len) = fill(&path, ErrorKind::StorageFull);
    drop(file);
    ensure!((4 << 20..=25 << 20).contains(&len), "{len} bytes");
    ensure!(fs::metadata(directory.path.join("b/large"))?.len() == len, "accepted data is lost");
    directory.bash("refused 'data of file systems' $CURVE volume create more --size 40Mi")?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Each mount's writes defeat the compactions of the other, after those have uploaded their blocks.
#[test]
fn compactions_that_lose_a_race_give_their_space_back() -> Result<()> {
    let directory = Directory::create("lost-compactions")?;
    let (playground, mounts) = start(&directory)?;
    directory.bash(
        r#"head -c 2M /dev/urandom >a/file
        fio --rw=randwrite --bs=4k --size=2M --direct=1 --number_ios=500 --norandommap --randrepeat=0 \
            --name=a --filename=a/file --name=b --filename=b/file
        used='.[] | select(.name == "default") | .used'
        soon holds "$used > 8 * 1048576" pool list; truncate -s 0 a/file
        soon holds "$used < 1048576" pool list; $CURVE fs check data"#,
    )?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
#[ignore = "long: waits for garbage collection"]
fn a_full_pool_refuses_writes_and_has_room_within_a_minute_of_a_removal() -> Result<()> {
    let directory = Directory::create("full-pool")?;
    let (playground, [a, b]) = start(&directory)?;
    fs::write(a.at.join("open"), "x".repeat(1 << 20))?;
    let open = File::open(b.at.join("open"))?;
    let (_, len) = fill(&a.at.join("large"), ErrorKind::StorageFull);
    ensure!(fs::metadata(b.at.join("large"))?.len() == len, "accepted data is lost");
    // A new cluster balances its leaders, and a new leader waits two minutes for unknown mounts.
    thread::sleep(Duration::from_secs(160));
    let removed_at = Instant::now();
    directory.bash("rm a/open a/large")?;
    wait::until("room", || {
        fs::write(a.at.join("new"), vec![1; 64 << 20]).map_err(|error| error.to_string())
    })?;
    println!("room after {:?}", removed_at.elapsed());
    ensure!(std::io::read_to_string(open)? == "x".repeat(1 << 20), "an open file was deleted");
    [a, b].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
