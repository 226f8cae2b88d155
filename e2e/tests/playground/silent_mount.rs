//! A stopped mount delays the requests on the files that it caches, and no others.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Frozen, Playground};

/// Long enough for a change to be applied, and well within the rest of a lease.
const HEAD_START: Duration = Duration::from_millis(200);

#[test]
fn a_stopped_mount_delays_only_the_files_that_it_caches() -> Result<()> {
    let directory = Directory::create("silent-mount")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let mount = |at: &str| Mount::new(&playground, "data", directory.path.join(at));
    let mounts = [mount("silent")?, mount("writer")?, mount("bystander")?];
    directory.bash("touch writer/cached writer/other")?;
    // A busy machine can delay the unrelated requests too, so one fast round suffices.
    let mut was_fast = false;
    for mode in 0o601..0o606 {
        was_fast |= change_behind_a_stopped_mount(&mounts, mode)?;
    }
    ensure!(was_fast, "requests on other files waited for the stopped mount");
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Returns whether unrelated requests overtook the change.
fn change_behind_a_stopped_mount(mounts: &[Mount; 3], mode: u32) -> Result<bool> {
    let [silent, writer, bystander] = mounts;
    let mode_on = |mount: &Mount| {
        fs::metadata(mount.at.join("cached")).map(|found| found.permissions().mode() & 0o777)
    };
    let chmod = |mount: &Mount, name: &str| {
        fs::set_permissions(mount.at.join(name), Permissions::from_mode(mode))
    };
    // The first call only starts the lease.
    for _ in 0..5 {
        mode_on(silent)?;
        thread::sleep(Duration::from_millis(100));
    }
    let frozen = Frozen::new(silent.pid())?;
    thread::scope(|scope| {
        let change = scope.spawn(|| chmod(writer, "cached").map(|()| Instant::now()));
        thread::sleep(HEAD_START);
        chmod(bystander, "other")?;
        ensure!(!bystander.at.join(format!("missing-{mode}")).exists());
        let unrelated_at = Instant::now();
        let seen = mode_on(bystander)?;
        drop(frozen);
        ensure!(seen != mode || mode_on(silent)? == mode, "a mount saw the old mode after the new");
        let changed_at = change.join().expect("no panic")?;
        Ok(unrelated_at + HEAD_START < changed_at)
    })
}
