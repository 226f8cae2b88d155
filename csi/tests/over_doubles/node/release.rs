//! What a volume gives back: its free space, and at an unstage its device.

use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use curve_csi::node::Context;
use curve_csi::node::trim::{self, Trimmer};

use super::*;

const FILE_BYTES: u64 = 24 * MIB;

/// The attribute of the volume's loop device in sysfs, which exists while the device is in use.
fn backing_file(volume: &OnNode) -> std::path::PathBuf {
    let device = volume.driver.agent.device().expect("attached");
    Path::new("/sys/block").join(device.file_name().expect("a name")).join("loop/backing_file")
}

fn sync(volume: &OnNode) {
    assert!(Command::new("sync").args(["-f", &volume.staging]).status().expect("sync").success());
}

/// Writes and deletes a file. Returns a check that its space has been returned.
fn leave_garbage(volume: &OnNode) -> impl Fn() -> bool + use<> {
    let backing = std::fs::read_to_string(backing_file(volume)).expect("read");
    let allocated = move || std::fs::metadata(backing.trim()).expect("stat").blocks() * 512;
    let file = Path::new(&volume.staging).join("garbage");
    std::fs::write(&file, vec![7; FILE_BYTES as usize]).expect("write");
    sync(volume);
    let full = allocated();
    std::fs::remove_file(&file).expect("remove");
    move || allocated() + FILE_BYTES * 3 / 4 < full
}

#[tokio::test]
async fn the_space_of_deleted_files_returns_periodically_and_at_an_unstage() {
    require_root();
    for fs_type in ["ext4", "xfs"] {
        let mut volume = OnNode::published(320 * MIB, mount(fs_type, Mode::SingleNodeWriter)).await;
        volume.stage().await.expect("staged");
        std::fs::write(Path::new(&volume.staging).join("kept"), "precious").expect("write");
        let is_returned = leave_garbage(&volume);
        assert!(!is_returned(), "{fs_type}");
        volume.unstage().await;
        assert!(is_returned(), "{fs_type}");

        volume.stage().await.expect("staged");
        let is_returned = leave_garbage(&volume);
        sync(&volume);
        let (agent, trimmer) =
            (volume.driver.agent.clone(), Trimmer::new(Some(Duration::from_millis(200))));
        let context = Arc::new(Context { agent, node_id: String::new(), volumes_max: 0, trimmer });
        let periodic = tokio::spawn(trim::run(context.clone()));
        while !is_returned() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let _ended = context.trimmer.pause(volume.id.parse().expect("a handle")).await;
        periodic.abort();
        assert_eq!(
            std::fs::read(Path::new(&volume.staging).join("kept")).expect("read"),
            b"precious"
        );
        volume.unstage().await;
    }
}

#[tokio::test]
async fn a_copy_of_the_mount_in_another_namespace_does_not_keep_the_device() {
    require_root();
    let mut volume = OnNode::published(32 * MIB, mount("ext4", Mode::SingleNodeWriter)).await;
    volume.stage().await.expect("staged");
    // Its copies of other tests' mounts would keep their devices in turn.
    let script = r#"findmnt -rn -o TARGET,SOURCE | awk '$2 ~ "^/dev/loop" {print $1}' | grep -vxF "$0" |
        xargs -r umount -l; echo; exec cat"#;
    let mut monitor = tokio::process::Command::new("unshare");
    monitor.args(["--mount", "sh", "-c", script, &volume.staging]);
    let monitor = monitor.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
    let mut monitor = monitor.expect("unshare");
    tokio::io::AsyncReadExt::read_u8(monitor.stdout.as_mut().expect("piped")).await.expect("ready");
    let table = format!("/proc/{}/mountinfo", monitor.id().expect("running"));
    let staging = volume.staging.clone();
    let has_copy = || std::fs::read_to_string(&table).expect("read").contains(&staging);
    assert!(has_copy());
    volume.unstage().await;
    assert!(!has_copy() && Path::new(&staging).is_dir());
}
