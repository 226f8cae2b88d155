//! A server that was away catches up while the load continues.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::length::short_or_long;
use curve_e2e::metrics::scrape;
use curve_e2e::mount::Mount;
use curve_e2e::node::Process;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use curve_wire::pki::Role;
use rustix::fs::{XattrFlags, setxattr};

const COPYSETS: f64 = 8.0;

fn raft_metric(playground: &Playground, server: &str, name: &str) -> Result<f64> {
    let mut ports = playground.ports()?.into_iter();
    let port = ports.find(|port| port.process == server && port.kind == "metrics");
    let tls = playground.dir().join("tls/admin");
    let scraped = scrape(port.context("no such server")?.address, Role::Chunkserver, &tls)?;
    scraped.sum(&format!("curve_raft_{name}"), "").context("no such metric")
}

fn leadership_transfers(playground: &Playground) -> Result<f64> {
    let mut count = 0;
    for nth in 0..3 {
        let log = fs::read_to_string(playground.dir().join(format!("log/chunkserver-{nth}.log")))?;
        count += log.matches("transferred leadership").count();
    }
    Ok(count as f64)
}

/// Waits for `server` to have installed a snapshot, and for the cluster to be healthy after that.
fn await_catch_up(playground: &Playground, server: &str) -> Result<()> {
    wait::until("a snapshot to be installed", || {
        match raft_metric(playground, server, "snapshots_installed_total") {
            Ok(installed) if installed > 0.0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })?;
    playground.wait_healthy().map(drop)
}

#[test]
fn a_chunkserver_needs_at_most_two_snapshots_per_copyset() -> Result<()> {
    let directory = Directory::create("catch-up")?;
    let playground = Playground::start(&directory, &["--device-size", "1Gi", "--mds", "1"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let socket = directory.path.join("nbd");
    let _export = playground.export("data", &socket)?;
    let mut fio = Command::new("fio");
    fio.args(["--name=load", "--thread", "--ioengine=nbd", "--rw=write", "--bs=1M", "--iodepth=8"]);
    fio.args(["--time_based", "--runtime=1000"]).stdout(Stdio::null());
    let mut load =
        Process(fio.arg(format!("--uri=nbd+unix:///?socket={}", socket.display())).spawn()?);

    let frozen = playground.freeze_child("chunkserver-2")?;
    thread::sleep(Duration::from_secs(short_or_long(10, 30)));
    let moved_before = leadership_transfers(&playground)?;
    drop(frozen);
    await_catch_up(&playground, "chunkserver-2")?;
    let installed = || raft_metric(&playground, "chunkserver-2", "snapshots_installed_total");
    let first = installed()?;
    thread::sleep(Duration::from_secs(short_or_long(5, 60)));
    let last = installed()?;
    // The log of such a small device holds under a second of these writes, and only a leader keeps
    // entries for other members. A new leader may therefore have to send a snapshot.
    let moved = leadership_transfers(&playground)? - moved_before;
    let has_ended = last <= first + moved && last <= 2.0 * COPYSETS + moved;
    ensure!(has_ended, "{first} snapshots, then {last}, with {moved} new leaders");
    ensure!(load.0.try_wait()?.is_none(), "the load has failed");
    drop(load);
    playground.stop()
}

#[test]
#[ignore = "long: the metaserver's own tests have a short form"]
fn a_metaserver_gets_only_the_records_that_changed() -> Result<()> {
    /// Their attributes take 24 MB.
    const COLD_FILES: usize = 750;
    const XATTR_LEN: usize = 32 << 10;
    /// Updates that fill the 64 MiB of a metaserver's WAL.
    const UPDATES: usize = 2200;
    let directory = Directory::create("catch-up-files")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let options = ["--options", "writeback"];
    let mount = Mount::with_options(&playground, "data", directory.path.join("mount"), &options)?;
    let label = |name: &str, byte: usize| -> Result<()> {
        let path = mount.at.join(name);
        fs::File::options().create(true).append(true).open(&path)?;
        Ok(setxattr(path, "user.label", &[byte as u8; XATTR_LEN], XattrFlags::empty())?)
    };
    (0..COLD_FILES).try_for_each(|nth| label(&format!("cold-{nth}"), nth))?;
    // Small changes push the cold files out of the most recent generations of changes.
    for nth in 0..12_000 {
        fs::File::create(mount.at.join(format!("empty-{nth}")))?;
    }

    let frozen = playground.freeze_child("metaserver-2")?;
    (0..UPDATES).try_for_each(|nth| label("hot", nth))?;
    drop(frozen);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let mut updates = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
        let load = scope.spawn(move || updates.try_for_each(|nth| label("hot", nth)));
        let caught_up = await_catch_up(&playground, "metaserver-2");
        is_over.store(true, Ordering::Relaxed);
        caught_up.and(load.join().expect("no panic"))
    })?;
    let received = raft_metric(&playground, "metaserver-2", "snapshot_received_bytes_total")?;
    ensure!(received < (COLD_FILES * XATTR_LEN / 2) as f64, "{received} bytes");
    playground.curve(&["fs", "check", "data"])?;
    mount.unmount()?;
    playground.stop()
}
