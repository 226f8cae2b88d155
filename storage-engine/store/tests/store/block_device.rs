//! Tests that need real devices: a raw block device, discard, and a file system too small for the
//! device file. Needs root, for loop devices and mounts.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::rig::{checkpoint, chunk, durable, entry, format_options, options};
use bytes::Bytes;
use curve_store::{Disk, FileDisk, Group, Store, format};
use curve_types::{CHUNK_SIZE, CopysetId, VolumeId};

const MIB: u64 = 1 << 20;
/// Long enough for the pauses between discards on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

fn run(program: &str, args: &[&str], last: &Path) -> String {
    let output = Command::new(program).args(args).arg(last).output().expect(program);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?} {} (as root?): {error}", last.display());
    String::from_utf8(output.stdout).expect("a path").trim().to_owned()
}

/// A sparse file of that length.
fn sparse(dir: &Path, len: u64) -> PathBuf {
    let path = dir.join("backing");
    File::create(&path).and_then(|file| file.set_len(len)).expect("a sparse file");
    path
}

/// A loop device.
struct Loop(PathBuf);

impl Loop {
    fn over(file: &Path) -> Self {
        Self(run("losetup", &["--find", "--show", "--direct-io=on"], file).into())
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        run("losetup", &["--detach"], &self.0);
    }
}

/// Writes whole chunks of a volume.
fn fill(group: &Group, volume: VolumeId, chunks: u32) {
    for number in 0..chunks {
        let apply = group.begin_apply(1).expect("apply");
        apply.write(chunk(volume, number), 0, content(number)).expect("write");
    }
}

fn content(number: u32) -> Bytes {
    (0..CHUNK_SIZE as u32).map(|at| (at / 512 + number) as u8).collect::<Vec<u8>>().into()
}

#[test]
fn a_block_device_works_and_free_space_is_discarded() {
    let dir = tempfile::tempdir().expect("dir");
    let file = sparse(dir.path(), 512 * MIB);
    let device = Loop::over(&file);
    let disk = Arc::new(FileDisk::open_or_create(&device.0, MIB).expect("open the device"));
    assert_eq!(disk.len(), 512 * MIB);
    format(&*disk, &format_options(512 * MIB)).expect("format");
    let (store, _) = Store::open(disk.clone(), options()).expect("open");
    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    let [kept, deleted] = [1, 2].map(|n| VolumeId::from_bytes([n; 16]));
    fill(&group, kept, 4);
    fill(&group, deleted, 50);
    durable(|done| group.append(vec![entry(1, 0, 9000)], done)).expect("append");
    checkpoint(&store).expect("checkpoint");
    let allocated = || file.metadata().expect("metadata").blocks() * 512;
    let full = allocated();
    assert!(full > 216 * MIB, "{full}");
    group.begin_apply(2).expect("apply").delete_volume(deleted).expect("delete");
    checkpoint(&store).expect("checkpoint");
    let since = Instant::now();
    while allocated() > full - 190 * MIB {
        assert!(since.elapsed() < PATIENCE, "of {full} bytes there are still {}", allocated());
        std::thread::sleep(Duration::from_millis(10));
    }
    drop((group, store, disk));
    let disk = Arc::new(FileDisk::open(&device.0).expect("open the device again"));
    let (_store, found) = Store::open(disk, options()).expect("open again");
    let group = &found[0].group;
    assert_eq!(group.entries(0..9, 1 << 20).expect("read"), [entry(1, 0, 9000)]);
    for number in 0..4 {
        let got = group.read(chunk(kept, number), 0, CHUNK_SIZE as u32).expect("read");
        assert!(got == content(number), "chunk {number} differs");
    }
}

#[test]
fn failed_preallocation_leaves_an_empty_file() {
    let dir = tempfile::tempdir().expect("dir");
    let file = sparse(dir.path(), 256 * MIB);
    run("mkfs.ext4", &["-q"], &file);
    let mounted = dir.path().join("mounted");
    std::fs::create_dir(&mounted).expect("a mount point");
    run("mount", &["-o", "loop", file.to_str().expect("UTF-8")], &mounted);
    let path = mounted.join("device");
    let made = [1 << 30, 64 * MIB].map(|size| {
        let made = FileDisk::open_or_create(&path, size);
        (
            made.map(|disk| disk.len()).map_err(|error| error.kind()),
            path.metadata().map(|m| m.len()),
        )
    });
    run("umount", &[], &mounted);
    let [(too_large, left), (fits, len)] = made;
    assert_eq!(too_large, Err(std::io::ErrorKind::StorageFull));
    assert_eq!(left.expect("the file"), 0);
    assert_eq!((fits, len.expect("the file")), (Ok(64 * MIB), 64 * MIB));
}
