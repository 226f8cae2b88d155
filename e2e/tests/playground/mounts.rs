//! Tests the guarantees of docs/consistency.md with two mounts of one file system.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::{posix, sharing};
use nix::libc;
use serde_json::Value;

const NAME: &str = "models";
/// The number of files that a mount creates in sequence.
const MANY: usize = 100;

#[test]
fn mounts_share_files_as_the_docs_promise() -> Result<()> {
    let directory = Directory::create("mounts")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let one = Mount::new(&playground, NAME, directory.path.join("one"))?;
    let other = Mount::new(&playground, NAME, directory.path.join("other"))?;
    let kill_metaserver = |number| playground.kill_child(&format!("metaserver-{number}"));
    sharing::check(&one.at, &other.at, kill_metaserver)?;
    refused(&playground, &one.at, &other.at)?;
    playground.curve(&["fs", "check", NAME])?;
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    let again = Mount::new(&playground, NAME, directory.path.join("one"))?;
    ensure!(fs::read(again.at.join("sharing/a/renamed"))?.len() == 5_000_000);
    again.unmount()?;
    playground.stop()
}

#[test]
fn what_was_synced_survives_the_death_of_every_process() -> Result<()> {
    let directory = Directory::create("synced")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let options = ["--options", "writeback"];
    let mount = Mount::with_options(&playground, NAME, directory.path.join("mount"), &options)?;
    let at = |name| mount.at.join(name);
    fs::write(at("old"), "closed")?;
    fs::rename(at("old"), at("closed"))?;
    let mut synced = File::create(at("synced"))?;
    synced.write_all(b"synced")?;
    synced.sync_data()?;
    let mut direct = OpenOptions::new();
    let direct = direct.write(true).create(true).custom_flags(libc::O_DIRECT).open(at("direct"))?;
    direct.write_all_at(&[7; 4096], 0)?;
    // The only mount gets a delegation and creates these in write-back mode.
    fs::create_dir(at("many"))?;
    (0..MANY).try_for_each(|n| File::create_new(at("many").join(n.to_string())).map(|_| ()))?;
    File::open(at("many"))?.sync_all()?;
    fs::create_dir(at("made last"))?;
    File::open(&mount.at)?.sync_all()?;
    // Kill the mount with SIGKILL, and all other processes right after it.
    drop(mount);
    playground.kill_all()?;

    let playground = Playground::start_with_files(&directory)?;
    let mount = Mount::new(&playground, NAME, directory.path.join("again"))?;
    let read = |name| fs::read(mount.at.join(name));
    ensure!(read("closed")? == b"closed" && read("synced")? == b"synced");
    ensure!(read("direct")? == [7; 4096] && read("old").is_err());
    ensure!(mount.at.join("made last").is_dir());
    ensure!(fs::read_dir(mount.at.join("many"))?.count() == MANY);
    playground.curve(&["fs", "check", NAME])?;
    mount.unmount()?;
    playground.stop()
}

/// Runs all of pjdfstest, the POSIX conformance suite.
#[test]
fn what_posix_says_holds() -> Result<()> {
    let directory = Directory::create("posix")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let mount = Mount::new(&playground, NAME, directory.path.join("mount"))?;
    posix::check(&mount.at)?;
    playground.curve(&["fs", "check", NAME])?;
    mount.unmount()?;
    playground.stop()
}

/// A failed direct write does not discard data that other mounts have written.
fn refused(playground: &Playground, here: &Path, there: &Path) -> Result<()> {
    let [ours, theirs] = [here, there].map(|at| at.join("direct"));
    fs::write(&ours, "before")?;
    let mut options = OpenOptions::new();
    let mut direct = options.append(true).custom_flags(libc::O_DIRECT).open(&ours)?;
    ensure!(direct.metadata()?.len() == 6);
    OpenOptions::new().append(true).open(&theirs)?.write_all(&[7; 100_000])?;
    let quota = playground.curve(&["fs", "quota", NAME, "-o", "json"])?;
    let used = serde_json::from_str::<Value>(&quota)?["bytes"].to_string();
    playground.curve(&["fs", "quota", NAME, "--size", &used])?;
    let error = direct.write(&[8; 4096]).expect_err("there is no room");
    ensure!(error.raw_os_error() == Some(libc::EDQUOT), "{error}");
    ensure!(fs::metadata(&theirs)?.len() == 100_006);
    playground.curve(&["fs", "quota", NAME, "--size", "0"])?;
    direct.write_all(&[8; 4096])?;
    ensure!(fs::metadata(&theirs)?.len() == 104_102);
    Ok(())
}
