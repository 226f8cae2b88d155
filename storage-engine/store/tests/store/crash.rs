//! Power loss at any point: acknowledged writes survive, nothing is torn, and replay matches the
//! reference model.

use crate::rig::crashes::{Disks, Log, replay, replay_lone_vote, run, run_with};
use crate::rig::model::{Host, crash_options};
use crate::rig::short_or_long;
use curve_store::Store;
use rand::SeedableRng;
use rand::rngs::SmallRng;

#[test]
fn acknowledged_work_survives_crashes_at_random_moments() {
    (0..short_or_long(15, 30)).for_each(|seed| run(seed, 4, Log::OnDevice));
}

#[test]
fn acknowledged_work_survives_crashes_with_a_separate_wal_device() {
    (0..short_or_long(15, 30)).for_each(|seed| run(seed, 4, Log::Elsewhere));
}

/// Few checkpoints complete, so the WAL fills up.
#[test]
fn acknowledged_work_survives_a_crash_loop() {
    (0..short_or_long(2, 4)).for_each(|seed| run_with(seed, 60, Log::Elsewhere, 15));
}

#[test]
#[ignore = "long"]
fn acknowledged_work_survives_a_crash_at_each_operation() {
    for (log, at) in
        [Log::OnDevice, Log::Elsewhere].iter().flat_map(|log| (0..120).map(move |at| (*log, at)))
    {
        let disks = Disks::format(log);
        let (store, _) = Store::open(disks.joined().expect("join"), crash_options()).expect("open");
        let mut host = Host::new(77, store);
        disks.crash_soon(|| at);
        let _ = host.work(150);
        disks.crash_now();
        let left = disks.torn(&mut SmallRng::seed_from_u64(at));
        host.after_crash(left.joined().expect("join")).end();
    }
}

/// A sample of the crash points; the ignored long test covers all.
#[test]
fn acknowledged_work_survives_a_crash_after_each_write_and_sync_of_a_recording() {
    replay(1, short_or_long(60, 150));
}

#[test]
fn an_acknowledged_vote_survives_without_a_later_batch() {
    replay_lone_vote(0);
}

#[test]
#[ignore = "long: set CURVE_STORE_SEEDS to the number of seeds"]
fn acknowledged_work_survives_many_crashes() {
    let variable = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    let first = variable("CURVE_STORE_FIRST_SEED").unwrap_or(1_000);
    for seed in first..first + variable("CURVE_STORE_SEEDS").unwrap_or(500) {
        let log = if seed.is_multiple_of(3) { Log::Elsewhere } else { Log::OnDevice };
        run(seed, 6, log);
        if seed.is_multiple_of(50) {
            replay(seed, usize::MAX);
        }
    }
}
