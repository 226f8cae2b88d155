//! Playground volumes with standard tools: nbdcopy, qemu-img, mkfs and fsck.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_e2e::journey::Journey;
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::random::noise;
use curve_e2e::wait;
use serde_json::Value;

const MIB: usize = 1 << 20;

fn image(path: &Path, size: usize) -> Result<Vec<u8>> {
    let bytes = noise(size)?;
    std::fs::write(path, &bytes).context("write the image")?;
    Ok(bytes)
}

#[test]
fn standard_tools_work_on_volumes() -> Result<()> {
    Journey::start("volumes", Playground::start_with_volumes)?
        .step(discarded_and_zeroed_ranges_read_as_zeroes)?
        .step(what_nbdcopy_wrote_is_what_qemu_img_and_nbdcopy_read)?
        .step(a_file_system_on_the_attached_device_checks_clean_and_grows)?
        .step(a_forced_export_fences_the_older_one)?
        .step(schedulers_pause_and_resume_on_command)?
        .finish()
}

fn what_nbdcopy_wrote_is_what_qemu_img_and_nbdcopy_read(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["volume", "create", "copied", "--size", "32Mi"])?;
    let socket = directory.path.join("nbd.sock");
    let mut export = playground.export("copied", &socket)?;
    let uri = format!("nbd+unix:///copied?socket={}", socket.display());
    let source = directory.path.join("source");
    let bytes = image(&source, 32 * MIB)?;
    let source = source.to_str().context("path")?;
    run("nbdcopy", &[source, &uri])?;
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", source, &uri])?;
    export.stop()?;
    ensure!(!socket.exists(), "the export left its socket");

    // A later attachment reads the same.
    let _export = playground.export("copied", &socket)?;
    let copy = directory.path.join("copy");
    run("nbdcopy", &[&uri, copy.to_str().context("path")?])?;
    ensure!(std::fs::read(&copy)? == bytes, "nbdcopy read something else");
    Ok(())
}

fn discarded_and_zeroed_ranges_read_as_zeroes(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["volume", "create", "zeroed", "--size", "40Mi"])?;
    let socket = directory.path.join("nbd.sock");
    let _export = playground.export("zeroed", &socket)?;
    let uri = format!("nbd+unix:///zeroed?socket={}", socket.display());
    let commands = [
        "write -P 0xaa 0 16M",
        "discard 4M 4M",
        "write -z -u 9M 512k",
        "write -P 0xbb 512 512",
        "write -P 0xcc 16773632 1536",
        "flush",
        "read -P 0 4M 4M",
        "read -P 0 9M 512k",
        "read -P 0xaa 0 512",
        "read -P 0xbb 512 512",
        "read -P 0xaa 1024 1024",
        "read -P 0xcc 16773632 1536",
        "read -P 0 32M 1M",
    ];
    let mut args = vec!["-f", "raw", "-d", "unmap"];
    commands.iter().for_each(|command| args.extend(["-c", command]));
    args.push(&uri);
    let said = run("qemu-io", &args)?;
    ensure!(!said.contains("failed") && !said.contains("verification"), "{said}");
    // Neither range occupies space any more.
    wait::until("all copysets to report the volume's usage", || {
        let listed = playground.curve(&["volume", "list", "-o", "json"]);
        let listed = listed.map_err(|error| format!("{error:#}"))?;
        let volumes: Value = serde_json::from_str(&listed).map_err(|error| error.to_string())?;
        (volumes[0]["used"] == 12 * MIB - (512 << 10)).then_some(()).ok_or(listed)
    })?;
    Ok(())
}

/// `data` is attached.
const SECOND_COMMANDS: &str = r#"
    serve() { exec $CURVE volume export $1 --nbd unix:$PWD/$2 "${@:3}" &>$2.log; }
    reads() { nbdcopy "nbd+unix:///$1?socket=$PWD/$2" null:; }
    refused 'is attached on' timeout $DEADLINE $CURVE volume export data --read-only --nbd unix:$PWD/no
    refused 'is attached on' $CURVE volume attach data --state-dir other-agent
    $CURVE volume create spare --size 1Mi; $CURVE volume snapshot create spare@s
    serve spare@s old --read-only & old=$!; soon reads spare@s old
    $CURVE volume snapshot changes spare@s; reads spare@s old; kill $old

    serve spare first & first=$!; soon reads spare first
    refused 'is attached on' timeout $DEADLINE $CURVE volume export spare --nbd unix:$PWD/no
    reads spare first; kill -KILL $first; wait $first || true
    serve spare second & second=$!; soon reads spare second; kill $second; wait
"#;

fn a_file_system_on_the_attached_device_checks_clean_and_grows(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["volume", "create", "data", "--size", "128Mi"])?;
    let state = directory.path.join("agent");
    let state = state.to_str().context("path")?;
    let attach = || playground.curve(&["volume", "attach", "data", "--state-dir", state]);
    let device = attach()?.trim().to_owned();
    ensure!(attach()?.trim() == device, "attach is not idempotent");
    directory.bash(SECOND_COMMANDS)?;
    run("mkfs.ext4", &["-q", &device])?;
    let mount_point = directory.path.join("fs");
    std::fs::create_dir_all(&mount_point)?;
    let at = mount_point.to_str().context("path")?;
    run("mount", &["-o", "discard", &device, at])?;
    let worked = work_on(&mount_point, playground, state);
    run("umount", &[at])?;
    worked?;
    run("fsck.ext4", &["-fn", &device])?;
    // Unmounted: growing a mounted ext4 needs CAP_SYS_RESOURCE, which containers rarely have.
    run("fsck.ext4", &["-fp", &device])?;
    run("resize2fs", &[&device])?;
    let detach = || playground.curve(&["volume", "detach", "data", "--state-dir", state]);
    detach()?;
    ensure!(detach().is_err(), "a second detach succeeded");

    let device = attach()?.trim().to_owned();
    run("fsck.ext4", &["-fn", &device])?;
    run("mount", &["-o", "ro", &device, at])?;
    let kept = std::fs::read(mount_point.join("kept"));
    run("umount", &[at])?;
    ensure!(kept? == std::fs::read(directory.path.join("original"))?, "the file has changed");
    detach()?;
    Ok(())
}

fn work_on(mount_point: &Path, playground: &Playground, state: &str) -> Result<()> {
    let original = mount_point.parent().context("parent")?.join("original");
    let bytes = image(&original, 8 * MIB)?;
    std::fs::write(mount_point.join("kept"), &bytes)?;
    std::fs::write(mount_point.join("removed"), &bytes)?;
    std::fs::remove_file(mount_point.join("removed"))?;
    run("sync", &["-f", mount_point.to_str().context("path")?])?;
    let busy = playground.curve(&["volume", "detach", "data", "--state-dir", state]);
    let busy = busy.expect_err("it is mounted").to_string();
    ensure!(busy.contains("in use"), "{busy}");
    let resize = ["volume", "resize", "data", "--size", "192Mi", "--state-dir", state];
    playground.curve(&resize)?;
    let device = run("findmnt", &["-no", "SOURCE", mount_point.to_str().context("path")?])?;
    let device = device.trim();
    let size = run("blockdev", &["--getsize64", device])?;
    ensure!(size.trim() == (192 * MIB).to_string(), "{device} has {size} bytes");
    Ok(())
}

fn a_forced_export_fences_the_older_one(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["volume", "create", "fenced", "--size", "16Mi"])?;
    let sockets = [directory.path.join("old.sock"), directory.path.join("new.sock")];
    let old = playground.export("fenced", &sockets[0])?;
    let uri = |at: usize| format!("nbd+unix:///?socket={}", sockets[at].display());
    run("qemu-io", &["-f", "raw", "-c", "write -P 1 0 64k", &uri(0)])?;
    // The older process must notice by itself.
    let _new = playground.export_with("fenced", &sockets[1], &["--force"])?;
    run("qemu-io", &["-f", "raw", "-c", "write -P 2 0 64k", &uri(1)])?;
    let late = run("qemu-io", &["-f", "raw", "-c", "write -P 1 0 64k", &uri(0)]);
    ensure!(late.map_or(true, |said| said.contains("failed")), "a fenced write was accepted");
    let said = run("qemu-io", &["-f", "raw", "-c", "read -P 2 0 64k", &uri(1)])?;
    ensure!(!said.contains("verification failed"), "a fenced write changed the volume: {said}");
    let pid = old.pid();
    wait::until("the fenced export to end", || {
        let gone = std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .map_or(true, |stat| stat.contains(") Z "));
        if gone { Ok(()) } else { Err("it still runs".to_owned()) }
    })?;
    Ok(())
}

fn schedulers_pause_and_resume_on_command(_: &Directory, playground: &Playground) -> Result<()> {
    playground.curve(&["scheduler", "pause", "repair"])?;
    wait::until("the status to report the pause", || {
        let status = playground.curve(&["status"]).map_err(|error| format!("{error:#}"))?;
        status.contains("HEALTH_WARN: repair paused by command").then_some(()).ok_or(status)
    })?;
    let listed = playground.curve(&["scheduler", "list"])?;
    ensure!(listed.contains("repair   paused") && listed.contains("balance  running"), "{listed}");
    let refused = playground.curve(&["scheduler", "pause", "compaction"]);
    let said = format!("{:#}", refused.err().context("an unknown scheduler was paused")?);
    ensure!(said.contains("[possible values: repair, drain, balance, leaders, scrub]"), "{said}");
    playground.curve(&["scheduler", "resume"])?;
    playground.wait_healthy()?;
    Ok(())
}
