//! A playground's embedded S3 server, which is the default backend for its file systems.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::random::noise;

const NAME: &str = "models";

#[test]
fn files_outlast_the_death_of_the_playgrounds_s3_server() -> Result<()> {
    let directory = Directory::create("embedded")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let s3 = playground.ready["s3"].clone();
    ensure!(s3["bucket"] == "playground", "{}", playground.ready);
    let mode = fs::metadata(playground.config())?.permissions().mode();
    ensure!(mode & 0o777 == 0o600, "others may read the keys: {mode:o}");

    let made = playground.curve(&["fs", "create", NAME])?;
    ensure!(made.contains("s3://playground/models at http://127.0.0.1:"), "{made}");
    let made = playground.curve(&["fs", "create", "pooled", "--pool", "default"])?;
    ensure!(made.contains("pool default"), "{made}");

    let one = Mount::new(&playground, NAME, directory.path.join("one"))?;
    let other = Mount::new(&playground, NAME, directory.path.join("other"))?;
    let data = noise(40_000_001)?;
    let mut file = File::create(one.at.join("file"))?;
    let (first, second) = data.split_at(data.len() / 2);
    file.write_all(first)?;
    // Kills the server while uploads are in flight.
    playground.kill_child("s3")?;
    file.write_all(second)?;
    file.sync_all()?;
    ensure!(fs::read(other.at.join("file"))? == data);
    let objects = fs::read_dir(playground.dir().join("s3/objects"))?.count();
    ensure!(objects >= data.len() >> 22, "{objects} objects");
    drop(file);
    one.unmount()?;
    other.unmount()?;
    playground.stop()?;

    // The S3 configuration persists across restarts.
    let playground = Playground::start(&directory, &[])?;
    ensure!(playground.ready["s3"] == s3, "{}", playground.ready);
    let again = Mount::new(&playground, NAME, directory.path.join("again"))?;
    ensure!(fs::read(again.at.join("file"))? == data);
    again.unmount()?;
    playground.stop()
}
