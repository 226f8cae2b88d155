//! Devices grow in place: through power loss at each write, repeatedly, and by a thousand times.

use std::sync::Arc;

use curve_store::{
    BegunRead, Disk, FileDisk, Growth, SimDisk, Store, Usage, format, format_with_log, with_log,
};
use curve_types::{ByteSize, CopysetId, VolumeId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::rig::crashes::{Disks, Log};
use crate::rig::model::{Host, crash_options};
use crate::rig::{checkpoint, chunk, durable, each_format, format_options, open, options};

const MIB: u64 = 1 << 20;

/// Some work, then a power loss. Returns what is left of the disks.
fn work(host: &mut Host, disks: &Disks, rng: &mut SmallRng) -> Disks {
    disks.crash_soon(|| rng.random_range(50..250));
    let _ = host.work(200);
    disks.crash_now();
    disks.torn(rng)
}

fn start(seed: u64, log: Log, is_paged: bool) -> (Host, Disks) {
    let disks = Disks::format(log);
    let (store, _) = Store::open(disks.joined().expect("join"), crash_options()).expect("open");
    let host = Host::new(seed, store);
    if is_paged {
        host.allow_pages();
    }
    (host, disks)
}

#[test]
fn a_growth_survives_a_kill_or_a_power_loss_at_each_operation() {
    for (seed, log) in (0..).zip([Log::OnDevice, Log::Elsewhere].repeat(2)) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut host, disks) = start(seed, log, seed >= 2);
        let left = work(&mut host, &disks, &mut rng);
        let work = host.stop();
        for at in 0.. {
            println!("seed {seed}, operation {at}");
            let larger = left.enlarged(2 * MIB);
            larger.crash_soon(|| at);
            let is_done = larger.grow().is_ok_and(|growth| growth.obstacle(true).is_none());
            for (after, grows_again) in [
                (larger.torn(&mut rng), false),
                (larger.torn(&mut rng), true),
                (larger.killed(), true),
            ] {
                if grows_again {
                    assert_eq!(after.grow().expect("grow").obstacle(true), None);
                }
                work.clone().resumed(after.joined().expect("join"), None).end();
            }
            if is_done {
                assert!(at > 4, "the growth has written nothing");
                break;
            }
        }
    }
}

/// Growths of all sizes alternate with work, so they meet both checkpoint slots, wrapped rings and
/// the migration to format 1, which half of the seeds never make.
#[test]
fn acknowledged_work_survives_repeated_growth_and_crashes() {
    for (seed, log) in (0..).zip([Log::OnDevice, Log::Elsewhere].repeat(2)) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut host, mut disks) = start(seed, log, false);
        for (cycle, added) in [1, 2, 3, 150, 2, 1, 300, 5].into_iter().enumerate() {
            println!("seed {seed}, cycle {cycle}");
            if seed >= 2 && cycle >= 2 {
                host.allow_pages();
            }
            disks = work(&mut host, &disks, &mut rng);
            for _ in 0..rng.random_range(1..3) {
                disks = disks.enlarged(added * MIB);
                assert_eq!(disks.grow().expect("grow").obstacle(true), None);
            }
            host = host.after_crash(disks.joined().expect("join"));
        }
        host.check_live();
        host.end();
    }
}

fn grow(disk: &Arc<SimDisk>, len: u64) -> Arc<SimDisk> {
    let disk = Arc::new(disk.with_len(len));
    let growth = Growth::run((disk.clone(), ByteSize(0)), None, true).expect("grow");
    assert_eq!(growth.obstacle(true), None);
    disk
}

fn formatted(len: u64) -> Arc<SimDisk> {
    let disk = Arc::new(SimDisk::new(len));
    format(&*disk, &format_options(len)).expect("format");
    disk
}

fn limits(usage: Usage) -> [u64; 4] {
    let Usage { data_blocks_total, data_blocks_reserve, .. } = usage;
    [data_blocks_total, data_blocks_reserve, usage.wal_bytes_total, usage.checkpoint_bytes_max]
}

/// Writes 1 MiB to each of these chunks.
fn fill(store: &Store, volume: VolumeId, chunks: std::ops::Range<u32>) {
    let group = store.group(CopysetId(1)).expect("the group");
    for index in chunks {
        let apply = group.begin_apply(index.into()).expect("apply");
        apply
            .write(chunk(volume, index), 0, vec![index as u8 | 1; MIB as usize].into())
            .expect("write");
    }
    checkpoint(store).expect("checkpoint");
}

fn check(store: &Store, volume: VolumeId, chunks: std::ops::Range<u32>) {
    let group = store.group(CopysetId(1)).expect("the group");
    for index in chunks {
        let (key, expected) = (chunk(volume, index), vec![index as u8 | 1; MIB as usize]);
        assert!(group.read(key, 0, MIB as u32).expect("read") == expected, "chunk {index}");
        let (sender, fetched) = std::sync::mpsc::channel();
        let send = Box::new(move |read| drop(sender.send(read)));
        let Ok(BegunRead::Pending(reads)) = group.begin_read(key, 0, 8192, send) else { continue };
        reads.submit();
        let read = std::iter::repeat_with(|| reads.reap()).find_map(|_| fetched.try_recv().ok());
        let read = read.expect("endless").into_payload().expect("read").expect("the right blocks");
        assert!(read[..] == expected[..8192], "chunk {index}, read asynchronously");
    }
}

#[test]
fn a_device_that_has_grown_a_thousand_times_has_the_areas_of_a_new_one_and_uses_them() {
    let fresh = limits(open(&formatted(64_000 * MIB)).0.usage());
    each_format(|| {
        let (disk, volume) = (formatted(64 * MIB), VolumeId::random());
        let store = open(&disk).0;
        durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        fill(&store, volume, 0..30);
        let device = store.superblock().device;
        drop(store);
        let disk = grow(&disk, 64_000 * MIB);
        let store = open(&disk).0;
        assert_eq!((store.superblock().device, limits(store.usage())), (device, fresh));
        // Beyond the old data area, and beyond the old range of its reference counts.
        fill(&store, volume, 30..140);
        drop(store);
        check(&open(&disk).0, volume, 0..140);
    });
}

#[test]
fn a_device_still_grows_when_its_superblock_has_no_room_for_more_extents() {
    let mut disk = formatted(64 * MIB);
    let mut blocks = 0;
    for step in 1..=300 {
        disk = Arc::new(grow(&disk, (64 + 8 * step) * MIB).after_kill());
        if step % 100 == 0 {
            let total = open(&disk).0.usage().data_blocks_total;
            assert!(total > blocks + 600 * MIB / 4096, "{total} blocks after {step} steps");
            blocks = total;
        }
    }
}

#[test]
fn a_device_says_what_its_growth_waits_for() {
    let [data, log] = [64, 8].map(|len| Arc::new(SimDisk::new(len * MIB)));
    format_with_log(data.clone(), log.clone(), &format_options(64 * MIB)).expect("format");
    let data = Arc::new(data.with_len(4096 * MIB));
    let run = |log: &Arc<SimDisk>, is_allowed| {
        let log = Some((log.clone() as Arc<dyn Disk>, ByteSize(0)));
        Growth::run((data.clone(), ByteSize(0)), log, is_allowed).expect("run")
    };
    let said = |growth: &Growth, is_allowed| {
        growth.obstacle(is_allowed).map(|it| (it.reason, it.needs_restart)).expect("an obstacle")
    };
    let too_small = "4 GiB needs a WAL device of 16 MiB, but it has 8 MiB";
    assert_eq!(said(&run(&log, true), true), (too_small.into(), false));

    let larger = Arc::new(log.with_len(16 * MIB));
    let (held, change) = (run(&larger, false), "grow its device from 64 MiB to 4 GiB");
    assert_eq!(data.operations() + larger.operations(), 0);
    assert_eq!(
        said(&held, false),
        (format!("the cluster needs feature level 3 to {change}"), false)
    );
    assert_eq!(said(&held, true), (format!("restart it to {change}"), true));

    larger.fail_at(0);
    let (reason, needs_restart) = said(&run(&larger, true), true);
    assert!(reason.contains("Input/output error") && !needs_restart, "{reason}");
    assert_eq!(run(&larger, true).obstacle(true), None);
    assert!(with_log(data, log).is_err(), "the WAL device from before the growth is accepted");
}

#[test]
fn a_file_grows_if_its_file_system_has_room_and_never_shrinks() {
    let dir = tempfile::tempdir().expect("dir");
    let (path, volume) = (dir.path().join("device"), VolumeId::random());
    let disk = Arc::new(FileDisk::open_or_create(&path, 64 * MIB).expect("create"));
    format(&*disk, &format_options(64 * MIB)).expect("format");
    let reopen = |size: u64| {
        let growth = Growth::run((disk.clone(), ByteSize(size)), None, true).expect("run");
        let store = Store::open(disk.clone(), options()).expect("open").0;
        (store, growth.obstacle(true), path.metadata().expect("stat").len() / MIB)
    };
    let (store, ..) = reopen(64 * MIB);
    durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    fill(&store, volume, 0..30);
    drop(store);

    let (store, obstacle, len) = reopen(16 << 40);
    let obstacle = obstacle.expect("no file system of a test is that large");
    assert!(obstacle.reason.contains("but the file system has only") && len == 64, "{obstacle:?}");
    drop(store);
    let (store, obstacle, len) = reopen(160 * MIB);
    assert_eq!((obstacle, len), (None, 160));
    fill(&store, volume, 30..60);
    drop(store);
    let (store, obstacle, len) = reopen(64 * MIB);
    assert_eq!((obstacle, len), (None, 160));
    check(&store, volume, 0..60);
}
