//! A metaserver that was away catches up while the load continues.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use curve_e2e::metrics::scrape;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use curve_wire::pki::Role;
use rustix::fs::{XattrFlags, setxattr};

fn raft_metric(playground: &Playground, server: &str, name: &str) -> Result<f64> {
    let mut ports = playground.ports()?.into_iter();
    let port = ports.find(|port| port.process == server && port.kind == "metrics");
    let tls = playground.dir().join("tls/admin");
    let scraped = scrape(port.context("no such server")?.address, Role::Chunkserver, &tls)?;
    scraped.sum(&format!("curve_raft_{name}"), "").context("no such metric")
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
