//! The data fixture: a playground that was filled, restarted, changed again and killed, so that its
//! devices hold checkpoints as well as log entries that no checkpoint covers.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, chown, symlink};
use std::path::Path;

use anyhow::{Result, ensure};
use curve_api::feature_level::FLOOR;
use curve_e2e::mount::Mount;
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::uncommitted::{Uncommitted, make_files};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::{XattrFlags, setxattr};

use super::{held, level_1, level_2, level_3, moves};

/// One is backed by a pool, the other by a bucket.
pub const FILE_SYSTEMS: [&str; 2] = ["shared", "archive"];
pub const ARCHIVE: &str = "cluster.tar.xz";
const MIB: usize = 1 << 20;
/// Written through the agent and never synced: only the spool has it.
const UNSYNCED: &str = "only in the spool";

/// Starts the fixture's cluster in `directory`, and lets it finish the interrupted work. It was written
/// at `level`, and is held there or at the floor.
pub fn open(fixtures: &Path, directory: &Directory, level: u32) -> Result<Playground> {
    unpack(&fixtures.join(ARCHIVE), directory)?;
    let held = level.max(FLOOR);
    let playground = Playground::start(directory, &["--feature-level", &held.to_string()])?;
    ensure!(playground.status()?["features"]["level"] == held);
    held::resume(fixtures, &playground, &Node::create(directory)?)?;
    let mount = Mount::new(&playground, "shared", directory.path.join("mount"))?;
    let unsynced = fs::read_to_string(mount.at.join("unsynced"))?;
    ensure!(unsynced == UNSYNCED, "the spooled write is lost: the file has {unsynced:?}");
    mount.unmount()?;
    if level >= 3 {
        moves::wait_for_the_end(&playground)?;
    }
    Ok(playground)
}

/// The cluster is held at `level`, which is at least 2.
pub fn write(directory: &Directory, out: &Path, level: u32) -> Result<()> {
    let args = format!("--mds 1 --metaservers 3 --s3 embedded --feature-level {level}");
    if level >= 3 {
        level_3::create_small_devices(directory, &args)?;
    }
    let small = format!("{args} --device-size 256Mi");
    let playground =
        Playground::start(directory, &words(&format!("{small} --log-device-size 16Mi")))?;
    playground.curve(&words("fs create shared --pool default"))?;
    playground.curve(&words("fs create archive"))?;
    write_volumes(&playground, directory)?;
    write_files(&playground, directory, "first")?;
    level_1::write(&playground, directory)?;
    level_2::write(&playground, directory)?;
    if level >= 3 {
        level_3::write(&playground, directory)?;
    }
    playground.stop()?;

    // The fourth chunkserver has its log on its data device.
    let playground = Playground::start(directory, &words(&format!("{small} --chunkservers 4")))?;
    change_volumes(&playground, directory)?;
    write_files(&playground, directory, "second")?;
    level_2::change(&playground, directory)?;
    if level >= 3 {
        level_3::change(&playground, directory)?;
    }
    crash_under_an_agent(playground, directory, out, level)?;
    pack(directory, &out.join(ARCHIVE))
}

fn write_volumes(playground: &Playground, directory: &Directory) -> Result<()> {
    let curve = |line: &str| playground.curve(&words(line));
    curve("pool create zoned --failure-domain zone --overcommit-percent 150")?;
    curve("volume create plain --size 12Mi")?;
    curve("volume create striped --size 36Mi --stripe-unit 64Ki")?;
    curve("volume create limited --size 4Mi --pool zoned --iops 9000 --burst-seconds 7")?;
    curve("volume create deleted --size 4Mi")?;
    for (volume, len) in
        [("plain", 9 * MIB), ("striped", 2 * MIB), ("limited", MIB), ("deleted", MIB)]
    {
        let file = directory.path.join("pattern");
        fs::write(&file, pattern(volume, len))?;
        qemu_io(playground, directory, volume, &[&format!("write -s {} 0 {len}", text(&file))])?;
    }
    curve("volume snapshot create plain@one striped@one deleted@orphan")?;
    curve("volume delete deleted")?;
    curve("volume create clone --from plain@one")?;
    let changes =
        ["write -P 1 4k 4k", "write -P 2 4190208 8k", "discard 1M 256k", "write -z 6M 64k"];
    qemu_io(playground, directory, "plain", &changes)
}

fn change_volumes(playground: &Playground, directory: &Directory) -> Result<()> {
    let curve = |line: &str| playground.curve(&words(line));
    curve("volume snapshot create plain@two")?;
    curve("volume resize plain --size 16Mi")?;
    curve("volume set-qos limited --write-bytes-per-second 200Mi --read-iops 8000")?;
    curve("volume create striped-clone --from striped@one")?;
    playground.curve(&["scrub", "schedule", "0 1 * * *", "--window", "5h"])?;
    for (fill, volume) in (3..).zip(["plain", "striped", "clone", "limited", "striped-clone"]) {
        let writes = ["512 512", "60k 8k", "2M 1M"].map(|range| format!("write -P {fill} {range}"));
        qemu_io(playground, directory, volume, &writes)?;
    }
    Ok(())
}

/// Runs qemu-io commands on a volume.
pub fn qemu_io(
    playground: &Playground,
    directory: &Directory,
    volume: &str,
    commands: &[impl AsRef<str>],
) -> Result<()> {
    let socket = directory.path.join(format!("{volume}.sock"));
    // Both programs have this flag, and a snapshot needs it.
    let mode: &[&str] = if volume.contains('@') { &["--read-only"] } else { &[] };
    let mut export = playground.export_with(volume, &socket, mode)?;
    let uri = format!("nbd+unix:///?socket={}", socket.display());
    let mut args = [mode, &["-f", "raw", &uri]].concat();
    args.extend(commands.iter().flat_map(|command| ["-c", command.as_ref()]));
    run("qemu-io", &args)?;
    export.stop()
}

/// Makes the directory `name` in each file system, with every kind of file.
fn write_files(playground: &Playground, directory: &Directory, name: &str) -> Result<()> {
    for file_system in FILE_SYSTEMS {
        let mount = Mount::new(playground, file_system, directory.path.join("mount"))?;
        let at = |file: &str| mount.at.join(name).join(file);
        fs::create_dir(mount.at.join(name))?;
        playground.curve(&[
            "fs",
            "quota",
            file_system,
            &format!("/{name}"),
            "--size",
            "64Mi",
            "--files",
            "500",
        ])?;
        fs::create_dir_all(at("deep/er"))?;
        fs::write(at("small"), name)?;
        fs::write(at("large"), pattern(name, 4 * MIB + 12_345))?;
        File::options().write(true).open(at("large"))?.write_all_at(b"overwritten", 70_000)?;
        File::create(at("sparse"))?.write_all_at(b"end", 9 * MIB as u64)?;
        fs::copy(at("large"), at("copy"))?;
        File::options().write(true).open(at("copy"))?.set_len(100_000)?;
        fs::write(at("removed"), pattern("removed", 5000))?;
        fs::remove_file(at("removed"))?;
        fs::write(at("before"), "renamed")?;
        fs::rename(at("before"), at("deep/er/größe ✓"))?;
        fs::hard_link(at("small"), at("deep/link"))?;
        symlink("deep/er", at("symlink"))?;
        mkfifo(&at("fifo"), Mode::from_bits_truncate(0o640))?;
        chown(at("small"), Some(1000), Some(2000))?;
        fs::set_permissions(at("small"), Permissions::from_mode(0o2750))?;
        setxattr(at("small"), "user.color", b"green", XattrFlags::empty())?;
        run("setfacl", &["-m", "u:1000:rx,d:g:2000:r", &text(&at("deep"))])?;
        make_files(&at("deep"), "empty", 5)?;
        mount.unmount()?;
    }
    Ok(())
}

/// Kills all processes while an agent serves a volume and has uncommitted file changes.
fn crash_under_an_agent(
    playground: Playground,
    directory: &Directory,
    out: &Path,
    level: u32,
) -> Result<()> {
    let node = Node::create(directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    playground.curve(&words("volume create attached --size 4Mi"))?;
    if level >= 3 {
        // The stored session of a moved volume has more keys.
        playground.curve(&words("volume move attached --pool zoned --wait"))?;
    }
    let device =
        playground.curve(&["volume", "attach", "attached", "--state-dir", &node.at("")])?;
    run("qemu-io", &["-f", "raw", "-t", "none", "-c", "write -P 8 8k 16k", device.trim()])?;
    let mounted = node.mount_with("fixture", &["writeback"])?;
    directory.bash(&format!("$CURVE cluster save {}", level_2::SAVED_STATE))?;
    let unsynced = File::create_new(mounted.join("unsynced"))?;
    unsynced.sync_all()?;
    // The write needs the metaservers, which are frozen next. It stays buffered for 15 s.
    unsynced.write_all_at(UNSYNCED.as_bytes(), 0)?;
    let uncommitted = Uncommitted::create(&playground, &mounted)?;
    agent.end(Signal::SIGKILL)?;
    let mds = (level >= 3).then(|| moves::stop_in_the_last_round(&playground)).transpose()?;
    playground.kill_all()?;
    held::save(&node, out)?;
    holder.end(Signal::SIGKILL)?;
    drop((unsynced, uncommitted, mds));
    // A new agent removes the dead one's device and mounts.
    node.start_agent()?.end(Signal::SIGTERM).map(drop)
}

pub fn unpack(archive: &Path, directory: &Directory) -> Result<()> {
    run("tar", &["--xattrs", "-xf", &text(archive), "-C", &text(&directory.path)]).map(drop)
}

/// The S3 server keeps the ETags of its objects in extended attributes.
fn pack(directory: &Directory, archive: &Path) -> Result<()> {
    let script = r#"
        cd "$1"
        rm -r playground/log playground/pids.json
        find playground -type f -size +1M -exec fallocate --dig-holes {} \;
        XZ_OPT=-9 tar --xattrs --sparse --sort=name --owner=0 --group=0 -cJf "$2" playground \
            $(find . -maxdepth 1 -name buckets -o -maxdepth 1 -name '*.mds')"#;
    run("sh", &["-ec", script, "sh", &text(&directory.path), &text(archive)]).map(drop)
}

/// Bytes that compress well, and differ from one 4 KiB block to the next.
pub fn pattern(label: &str, len: usize) -> Vec<u8> {
    let block = |number| format!("{label} {number} ").into_bytes().into_iter().cycle().take(4096);
    (0..).flat_map(block).take(len).collect()
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
