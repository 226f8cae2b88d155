//! Power loss at random moments, again and again on the same disks.

use std::sync::Arc;

use curve_store::{
    Disk, Growth, SimDisk, Store, StoreError, format_small, format_small_with_log, with_log,
};
use curve_types::ByteSize;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::format_options;
use super::model::{Host, crash_options};

const SIZE: u64 = 64 << 20;
/// Small enough that a run goes around the ring several times.
const WAL: u64 = 1 << 20;
/// Offset of the ring on a WAL device.
const RING: u64 = 64 << 10;
/// Few enough that blocks are reused soon after they are released.
const BLOCKS: u64 = 2_000;

/// Where the log of a store lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Log {
    OnDevice,
    Elsewhere,
}

/// A store's data device and optional WAL device.
pub struct Disks {
    data: Arc<SimDisk>,
    log: Option<Arc<SimDisk>>,
}

impl Disks {
    pub fn format(log: Log) -> Self {
        let options = format_options(SIZE);
        let data = Arc::new(SimDisk::new(SIZE));
        if log == Log::OnDevice {
            format_small(&*data, &options, WAL, BLOCKS).expect("format");
            return Self { data, log: None };
        }
        let log = Arc::new(SimDisk::new(RING + WAL));
        format_small_with_log(data.clone(), log.clone(), &options, BLOCKS).expect("format");
        Self { data, log: Some(log) }
    }

    fn each(&self) -> impl Iterator<Item = &Arc<SimDisk>> {
        std::iter::once(&self.data).chain(&self.log)
    }

    /// The joined disk that the store opens.
    pub fn joined(&self) -> Result<Arc<dyn Disk>, StoreError> {
        match &self.log {
            None => Ok(self.data.clone()),
            Some(log) => with_log(self.data.clone(), log.clone()),
        }
    }

    /// Each disk loses power independently, at one of its next operations.
    pub fn crash_soon(&self, mut after: impl FnMut() -> u64) {
        self.each().for_each(|disk| disk.crash_at(disk.operations() + after()));
    }

    /// Cuts the power before any queued write reaches the disks.
    pub fn crash_now(&self) {
        self.crash_soon(|| 0);
    }

    /// Copies with a longer data device, and a WAL device that is long enough for it.
    pub fn enlarged(&self, added: u64) -> Self {
        let log = |log: &Arc<SimDisk>| Arc::new(log.with_len((log.len() + WAL).max(8 << 20)));
        let data = Arc::new(self.data.with_len(self.data.len() + added));
        Self { data, log: self.log.as_ref().map(log) }
    }

    pub fn grow(&self) -> Result<Growth, StoreError> {
        let whole = |disk: &Arc<SimDisk>| (disk.clone() as Arc<dyn Disk>, ByteSize(0));
        Growth::run(whole(&self.data), self.log.as_ref().map(whole), true)
    }

    pub fn killed(&self) -> Self {
        let killed = |disk: &Arc<SimDisk>| Arc::new(disk.after_kill());
        Self { data: killed(&self.data), log: self.log.as_ref().map(killed) }
    }

    pub fn torn(&self, rng: &mut SmallRng) -> Self {
        let data = Arc::new(torn(&self.data, rng));
        Self { data, log: self.log.as_ref().map(|log| Arc::new(torn(log, rng))) }
    }
}

/// Works, crashes at a random operation, reopens, a few times on the same disks.
pub fn run(seed: u64, cycles: u32, log: Log) {
    run_with(seed, cycles, log, 150);
}

/// As `run`. Each disk loses power within `operations` of a recovery.
pub fn run_with(seed: u64, cycles: u32, log: Log, operations: u64) {
    println!("seed {seed}, log {log:?}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut disks = Disks::format(log);
    match seed.is_multiple_of(2) {
        true => disks.data.make_sparse(),
        false => disks.data.take_discards(),
    }
    let (store, _) = Store::open(disks.joined().expect("join"), crash_options()).expect("open");
    let mut host = Host::new(seed, store);
    for cycle in 0..cycles {
        disks.crash_soon(|| rng.random_range(0..operations));
        // One seed in five stays at format 0.
        if !seed.is_multiple_of(5) && u64::from(cycle) >= seed % 3 {
            host.allow_pages();
        }
        let _ = host.work(rng.random_range(50..400));
        disks.crash_now();
        let left = disks.torn(&mut rng);
        if rng.random_bool(0.3) {
            // A second crash while recovering.
            left.crash_soon(|| rng.random_range(0..4));
            let _ = left.joined().and_then(|disk| Store::open(disk, crash_options()));
            disks = left.torn(&mut rng);
        } else {
            disks = left;
        }
        host = host.after_crash(disks.joined().expect("join"));
    }
    host.check_live();
    host.end();
}

/// Crashes at `moments` operations of a random workload, which includes the migration to format 1.
pub fn replay(seed: u64, moments: usize) {
    replay_workload(seed, moments, |host| {
        host.work(100)?;
        host.allow_pages();
        host.work(300)
    });
}

/// Crashes right after a batch that contains only a vote, as only 1 or 2 random runs in a hundred do.
pub fn replay_lone_vote(seed: u64) {
    replay_workload(seed, usize::MAX, Host::vote_alone);
}

/// Records one workload, then recovers from crashes at `moments` evenly spaced operations, each
/// with none, some and all of the unsynced blocks.
fn replay_workload(
    seed: u64,
    moments: usize,
    workload: impl FnOnce(&mut Host) -> Result<(), StoreError>,
) {
    println!("seed {seed}, replayed");
    let disks = Disks::format(Log::OnDevice);
    disks.data.take_discards();
    disks.data.record();
    let (store, _) = Store::open(disks.joined().expect("join"), crash_options()).expect("open");
    let mut host = Host::new(seed, store);
    host.follow(&disks.data);
    workload(&mut host).expect("no crash");
    let work = host.stop();
    let (recording, count) = (disks.data.recording().expect("it records"), disks.data.recorded());
    let mut rng = SmallRng::seed_from_u64(seed);
    let moments = moments.min(count);
    for operations in (1..=moments).map(|moment| moment * count / moments) {
        for odds in [0.0, 0.5, 0.9, 1.0] {
            let mut unsynced = 0;
            let left = recording.after_crash(operations, || {
                unsynced += 1;
                rng.random_bool(odds)
            });
            println!("after {operations} of {count} operations, {odds} of {unsynced} blocks");
            work.clone().resumed(Arc::new(left), Some(operations)).end();
            if unsynced == 0 {
                break;
            }
        }
    }
}

fn torn(disk: &SimDisk, rng: &mut SmallRng) -> SimDisk {
    let odds = *[0.0, 0.5, 0.5, 0.9, 1.0].get(rng.random_range(0..5)).expect("in range");
    disk.after_crash(|| rng.random_bool(odds))
}
