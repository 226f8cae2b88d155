//! Tests that need real devices: a raw block device, discard, and a file system too small for the
//! device file. Needs root, for loop devices and mounts.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::rig::{HANG_TIMEOUT, checkpoint, chunk, durable, entry, format_options, options};
use bytes::Bytes;
use curve_store::raw::{self, Content};
use curve_store::{Disk, FileDisk, FormatOptions, Group, Growth, Store, format, format_with_log};
use curve_types::{ByteSize, CHUNK_SIZE, ClusterId, CopysetId, VolumeId};

const MIB: u64 = 1 << 20;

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

    fn with_sectors(file: &Path, sector: u64) -> Self {
        let args = ["--find", "--show", "--sector-size", &sector.to_string()];
        Self(run("losetup", &args, file).into())
    }

    /// Writes as another program would.
    fn put(&self, at: u64, bytes: &[u8]) {
        let device = File::options().write(true).open(&self.0).expect("open");
        device.write_all_at(bytes, at).and_then(|()| device.sync_all()).expect("write");
    }

    fn open(&self) -> Arc<FileDisk> {
        Arc::new(FileDisk::open(&self.0).expect("open the device"))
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
fn a_block_device_that_was_enlarged_grows_at_its_next_open() {
    let dir = tempfile::tempdir().expect("dir");
    let (file, volume) = (sparse(dir.path(), 80 * MIB), VolumeId::random());
    let device = Loop::over(&file);
    let disk = device.open();
    format(&*disk, &format_options(raw::usable_len(&*disk))).expect("format");
    let grow = || Growth::run((disk.clone(), ByteSize(0)), None, true).expect("grow");
    let growth = grow();
    let (store, _) = Store::open(disk.clone(), options()).expect("open");
    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    fill(&group, volume, 2);
    checkpoint(&store).expect("checkpoint");
    assert_eq!(growth.obstacle(true), None);

    run("truncate", &["--size=200M"], &file);
    run("losetup", &["--set-capacity"], &device.0);
    assert!(growth.obstacle(true).is_some_and(|obstacle| obstacle.needs_restart));
    drop((group, store));
    assert_eq!(grow().obstacle(true), None);
    let (store, found) = Store::open(disk.clone(), options()).expect("open");
    assert_eq!(store.superblock().size, 199 * MIB, "the last MiB stays unused");
    assert!(found[0].group.read(chunk(volume, 1), 0, 4096).expect("read") == content(1)[..4096]);
    assert_eq!(raw::examine(&*disk).expect("examine"), Content::Curve);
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
        assert!(since.elapsed() < HANG_TIMEOUT, "of {full} bytes there are still {}", allocated());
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

#[test]
fn a_new_file_is_sized_by_the_free_space_and_then_keeps_its_size() {
    let dir = tempfile::tempdir().expect("dir");
    let file = sparse(dir.path(), 1024 * MIB);
    run("mkfs.xfs", &["-q", "-m", "rmapbt=1"], &file);
    let mounted = dir.path().join("mounted");
    std::fs::create_dir(&mounted).expect("a mount point");
    run("mount", &["-o", "loop", file.to_str().expect("UTF-8")], &mounted);
    let made = [920 * MIB, 64 * MIB]
        .map(|size| FileDisk::open_or_create(&mounted.join("device"), size).map(|disk| disk.len()));
    run("umount", &[], &mounted);
    let [created, reopened] = made.map(|len| len.expect("open"));
    assert!((800 * MIB..=920 * MIB).contains(&created), "{created}");
    assert_eq!(reopened, created);
}

/// Runs the test on a disk of each sector size, one sector longer than 80 MiB.
fn each_sector_size(test: impl Fn(&Loop, u64)) {
    for sector in [512, 4096] {
        let dir = tempfile::tempdir().expect("dir");
        test(&Loop::with_sectors(&sparse(dir.path(), 80 * MIB + sector), sector), sector);
    }
}

fn format_raw(disk: &dyn Disk) -> FormatOptions {
    let options = format_options(raw::usable_len(disk));
    format(disk, &options).expect("format");
    options
}

#[test]
fn foreign_data_at_either_end_is_named_and_can_be_cleared() {
    each_sector_size(|device, sector| {
        let (md, zfs) = (b"\xfc\x4e\x2b\xa9", b"\x11\x7a\x0c\xb1\x7a\xda\x10\x02");
        let end = 80 * MIB;
        let cases: [(u64, &[u8], &str); 13] = [
            (sector, b"EFI PART", "GPT"),
            (end, b"EFI PART", "backup GPT"),
            (510, b"\x55\xaa", "MBR"),
            (0x218, b"LVM2 001", "LVM"),
            (0, b"LUKS\xba\xbe", "LUKS"),
            (0, b"bluestore block device", "Ceph"),
            (4096, md, "md RAID"),
            (end + sector / 4096 * 4096 - 8192, md, "md RAID"),
            (end - 0x10000, md, "md RAID"),
            (0x1ffd8, zfs, "ZFS"),
            (end - (256 << 10) + 0x1ffd8, zfs, "ZFS"),
            (500_000, b"x", "unknown data at byte 500000"),
            (end + sector - 1, b"x", "unknown data"),
        ];
        let expect_foreign = |name: &str| {
            let disk = device.open();
            let found = raw::examine(&*disk).expect("examine");
            assert!(
                matches!(&found, Content::Foreign { what } if what.contains(name)),
                "{found:?}"
            );
            raw::erase_of_cluster(&*disk, ClusterId::random()).expect_err(name);
            raw::clear(&*disk).expect("clear");
            assert_eq!(raw::examine(&*disk).expect("examine"), Content::Unused, "{name}");
        };
        for (at, bytes, name) in cases {
            device.put(at, bytes);
            expect_foreign(name);
        }
        for (program, name) in [("mkfs.ext4", "ext2/3/4"), ("mkswap", "swap")] {
            run(program, &["-q"], &device.0);
            expect_foreign(name);
        }
    });
}

#[test]
fn a_mounted_disk_is_refused_and_an_open_one_cannot_be_mounted() {
    let dir = tempfile::tempdir().expect("dir");
    let device = Loop::over(&sparse(dir.path(), 80 * MIB));
    run("mkfs.ext4", &["-q"], &device.0);
    let mounted = dir.path().join("mounted");
    std::fs::create_dir(&mounted).expect("a mount point");
    run("mount", &[device.0.to_str().expect("UTF-8")], &mounted);
    let opened = FileDisk::open(&device.0).map(drop).map_err(|error| error.kind());
    run("umount", &[], &mounted);
    assert_eq!(opened, Err(std::io::ErrorKind::ResourceBusy));
    // This also detaches the copies of the mount in namespaces that were created meanwhile.
    std::fs::remove_dir(&mounted).expect("remove the mount point");
    std::fs::create_dir(&mounted).expect("a mount point");
    let _disk = device.open();
    let mount = Command::new("mount").arg(&device.0).arg(&mounted).output().expect("mount");
    if mount.status.success() {
        run("umount", &[], &mounted);
    }
    assert!(!mount.status.success());
}

#[test]
fn an_erased_disk_shows_nothing_of_its_earlier_use() {
    each_sector_size(|device, _| {
        let (disk, volume) = (device.open(), VolumeId::from_bytes([1; 16]));
        let first = format_raw(&*disk);
        let (store, _) = Store::open(disk.clone(), options()).expect("open");
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        fill(&group, volume, 2);
        checkpoint(&store).expect("checkpoint");
        durable(|done| group.append(vec![entry(1, 0, 9000)], done)).expect("append");
        drop((group, store));
        let refused = raw::erase_of_cluster(&*disk, ClusterId::random()).expect_err("not its own");
        assert!(refused.to_string().contains(&first.cluster.to_string()), "{refused}");
        assert_eq!(raw::examine(&*disk).expect("examine"), Content::Curve);
        // The second call is a retry.
        (0..2).for_each(|_| raw::erase_of_cluster(&*disk, first.cluster).expect("erase"));

        format_raw(&*disk);
        let (store, found) = Store::open(disk, options()).expect("open");
        assert!(found.is_empty());
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        let apply = group.begin_apply(1).expect("apply");
        apply.write(chunk(volume, 0), 512, vec![7; 512].into()).expect("write");
        drop(apply);
        checkpoint(&store).expect("checkpoint");
        let mut expected = vec![0; CHUNK_SIZE as usize];
        expected[512..1024].fill(7);
        assert!(group.read(chunk(volume, 0), 0, CHUNK_SIZE as u32).expect("read") == expected);
    });
}

#[test]
fn a_disk_that_was_given_up_is_unused_and_one_that_was_taken_over_is_left_alone() {
    each_sector_size(|device, _| {
        let disk = device.open();
        format_raw(&*disk);
        curve_store::erase(&*disk).expect("erase");
        assert_eq!(raw::examine(&*disk).expect("examine"), Content::Unused);
        for (at, magic) in [(510, &b"\x55\xaa"[..]), (80 * MIB - 0x10000, b"\xfc\x4e\x2b\xa9")] {
            raw::clear(&*disk).expect("clear");
            let cluster = format_raw(&*disk).cluster;
            device.put(at, magic);
            let refused = raw::erase_of_cluster(&*disk, cluster).expect_err("taken over");
            assert!(refused.to_string().contains("but also holds"), "{refused}");
        }
    });
}

#[test]
fn a_log_device_is_erased_only_for_its_cluster() {
    each_sector_size(|device, _| {
        let (log, options) = (device.open(), format_options(64 * MIB));
        let data = Arc::new(curve_store::SimDisk::new(64 * MIB));
        format_with_log(data, log.clone(), &options).expect("format");
        raw::erase_of_cluster(&*log, ClusterId::random()).expect_err("not its own");
        raw::erase_of_cluster(&*log, options.cluster).expect("erase");
        assert_eq!(raw::examine(&*log).expect("examine"), Content::Unused);
    });
}
