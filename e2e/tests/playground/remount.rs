//! A mount point passes from one `curve fs mount` to the next without losing acknowledged changes.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::mount::{Mount, fence_only_mount};
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::uncommitted::Uncommitted;
use curve_e2e::wait;
use nix::mount::{MntFlags, MsFlags, umount2};

const NAME: &str = "models";
/// Several times as long as a mount takes to attach.
const STALL: Duration = Duration::from_secs(2);

#[test]
fn a_successor_loses_nothing_that_a_live_predecessor_acknowledged() -> Result<()> {
    let directory = Directory::create("remount")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let options = ["--options", "writeback"];
    let mount = || Mount::with_options(&playground, NAME, directory.path.join("mount"), &options);
    let second = names_survive_an_immediate_remount(&playground, mount()?, mount)?;
    let third = buffered_data_survives_a_lazy_unmount(second, mount)?;
    the_umount_command_waits_for_the_commit(&playground, &third)?;
    ensure!(third.wait()?.success(), "the mount failed");
    the_umount_command_waits_although_a_copy_stays_mounted(&playground, mount()?)?;
    playground.curve(&["fs", "check", NAME])?;
    a_mount_that_loses_names_exits_1(&playground, mount()?)?;
    the_umount_command_fails_if_the_mount_is_killed(&playground, mount()?)?;
    playground.stop()
}

/// Unmounts and stops a mount that has not sent its last create. Returns the directory's name.
fn unmount_uncommitted(playground: &Playground, mount: &Mount) -> Result<(String, Frozen)> {
    let Uncommitted { name, last, metaservers } = Uncommitted::create(playground, &mount.at)?;
    drop(last);
    umount2(&mount.at, MntFlags::empty())?;
    let frozen = Frozen::new(mount.pid())?;
    drop(metaservers);
    Ok((name, frozen))
}

fn names_survive_an_immediate_remount(
    playground: &Playground,
    old: Mount,
    mount: impl Fn() -> Result<Mount>,
) -> Result<Mount> {
    let (name, frozen) = unmount_uncommitted(playground, &old)?;
    thread::spawn(move || {
        thread::sleep(STALL);
        drop(frozen);
    });
    let next = mount()?;
    let found = fs::read_dir(next.at.join(name))?.count();
    ensure!(found == Uncommitted::FILES, "{found} of {} files are left", Uncommitted::FILES);
    ensure!(old.wait()?.success(), "the first mount failed");
    Ok(next)
}

/// Writes from a separate process: any child of this one would close the inherited descriptor, and
/// so flush the file.
fn start_writer(mount: &Mount, data: &[u8]) -> Result<(Child, ChildStdin)> {
    let path = mount.at.join("buffered");
    let mut dd = Command::new("dd");
    dd.args(["bs=4096", "conv=fsync", "status=none"]).arg(format!("of={}", path.display()));
    let mut writer = dd.stdin(Stdio::piped()).spawn()?;
    let mut input = writer.stdin.take().context("its stdin")?;
    input.write_all(data)?;
    wait::until("the write", || match fs::metadata(&path) {
        Ok(found) if found.len() == data.len() as u64 => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    Ok((writer, input))
}

fn buffered_data_survives_a_lazy_unmount(
    old: Mount,
    mount: impl Fn() -> Result<Mount>,
) -> Result<Mount> {
    let (mut writer, mut input) = start_writer(&old, b"before, ")?;
    umount2(&old.at, MntFlags::MNT_DETACH)?;
    let next = mount()?;
    input.write_all(b"after")?;
    drop(input);
    ensure!(writer.wait()?.success(), "the open file was fenced");
    ensure!(old.wait()?.success(), "the lazily unmounted mount failed");
    ensure!(fs::read(next.at.join("buffered"))? == b"before, after");
    Ok(next)
}

fn the_umount_command_waits_for_the_commit(playground: &Playground, mount: &Mount) -> Result<()> {
    let Uncommitted { last, metaservers, .. } = Uncommitted::create(playground, &mount.at)?;
    drop(last);
    let at = mount.at.to_string_lossy().into_owned();
    thread::scope(|scope| {
        let umount = scope.spawn(|| playground.curve(&["fs", "umount", &at]));
        thread::sleep(STALL);
        let has_returned = umount.is_finished();
        drop(metaservers);
        umount.join().expect("no panic")?;
        ensure!(!has_returned, "it returned while the metaservers were stopped");
        Ok(())
    })
}

fn the_umount_command_waits_although_a_copy_stays_mounted(
    playground: &Playground,
    mount: Mount,
) -> Result<()> {
    let copy = mount.at.with_file_name("copy");
    fs::create_dir(&copy)?;
    nix::mount::mount(Some(&mount.at), &copy, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    let waited = the_umount_command_waits_for_the_commit(playground, &mount);
    let listed = fs::read_dir(&copy).map(drop);
    umount2(&copy, MntFlags::empty())?;
    waited?;
    listed.context("the copy ended with the original")?;
    ensure!(mount.wait()?.success(), "the mount failed");
    Ok(())
}

fn a_mount_that_loses_names_exits_1(playground: &Playground, mount: Mount) -> Result<()> {
    File::create(mount.at.join("committed"))?.sync_all()?;
    let (_, frozen) = unmount_uncommitted(playground, &mount)?;
    fence_only_mount(playground, NAME)?;
    drop(frozen);
    ensure!(mount.wait()?.code() == Some(1), "it lost a name and did not exit 1");
    Ok(())
}

fn the_umount_command_fails_if_the_mount_is_killed(
    playground: &Playground,
    mount: Mount,
) -> Result<()> {
    let Uncommitted { last, metaservers, .. } = Uncommitted::create(playground, &mount.at)?;
    drop(last);
    let at = mount.at.to_string_lossy().into_owned();
    let answer = thread::scope(|scope| {
        let umount = scope.spawn(|| playground.curve(&["fs", "umount", &at]));
        let unmounted = wait::until("the unmount", || match fs::read_to_string("/proc/mounts") {
            Ok(mounts) if !mounts.contains(&at) => Ok(()),
            _ => Err("it is still mounted".to_owned()),
        });
        drop(mount);
        unmounted.map(|()| umount.join().expect("no panic"))
    })?;
    drop(metaservers);
    let error = answer.err().context("it succeeded although the last name is lost")?;
    ensure!(error.to_string().contains("did not commit all changes"), "{error}");
    Ok(())
}
