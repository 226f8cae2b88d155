//! `write` fails when the pool is full, accepted data is kept, and space returns soon.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

/// Writes until the pool is full, and returns the bytes accepted.
fn fill(path: &Path) -> Result<u64> {
    let (mut file, mut len) = (File::create(path)?, 0);
    loop {
        match file.write(&vec![7; 256 << 10]) {
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(len),
            written => len += written? as u64,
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
#[ignore = "long: waits for garbage collection"]
fn a_full_pool_refuses_writes_and_has_room_within_a_minute_of_a_removal() -> Result<()> {
    let directory = Directory::create("full-pool")?;
    let (playground, [a, b]) = start(&directory)?;
    fs::write(a.at.join("open"), "x".repeat(1 << 20))?;
    let open = File::open(b.at.join("open"))?;
    let len = fill(&a.at.join("large"))?;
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
