//! Splits, repair, balance, capacity and health in clusters with terabytes of data.

mod cluster;

use std::ops::Range;

use curve_api::proto::Health;
use curve_types::PoolId;

use self::cluster::{Cluster, disk};
use super::*;
use crate::state::Joining;
use crate::testing::{Rng, cases, size};

const TB: u64 = 1_000_000_000_000;

/// A converged cluster whose disks are filled to `percent` by many small volumes.
fn filled(hosts: u8, capacities: &[u64], percent: u64) -> Cluster {
    let mut cluster = Cluster::new(hosts, capacities);
    cluster.write_evenly(cluster.share(percent));
    cluster.converge();
    cluster
}

/// Returns the number of copies that it took to restore all replicas.
fn lose_and_rebuild(cluster: &mut Cluster, n: u8) -> usize {
    cluster.world.alive.remove(&disk(n));
    let copies = cluster.converge();
    assert_eq!(cluster.replicas_on(n), 0, "replicas are not rebuilt");
    assert!(cluster.fullest() <= 90.0, "{}", cluster.fullest());
    copies
}

fn loss_messages(cluster: &mut Cluster) -> Vec<String> {
    let messages = cluster.status().messages.into_iter();
    messages.filter(|message| message.contains("could not be repaired")).collect()
}

/// Checks the reported capacity against the data that would fill the fullest disk to 95 %, and
/// returns it in percent of the raw capacity.
fn check_capacity(cluster: &mut Cluster) -> f64 {
    let reported = cluster.status().pools[0].logical_capacity as f64;
    let real = cluster.shards.iter().sum::<u64>() as f64 * 95.0 / cluster.fullest();
    assert!((reported / real - 1.0).abs() <= 0.03, "{reported:e} reported, but {real:e} fit");
    reported / cluster.share(1) as f64
}

#[test]
fn a_cluster_that_is_81_or_85_percent_full_rebuilds_a_disk() {
    for (hosts, percent) in size(vec![(4, 85)], vec![(12, 81), (12, 85), (4, 85)]) {
        let mut cluster = filled(hosts, &[8 * TB; 48], percent);
        assert!(!loss_messages(&mut cluster).concat().contains("loss of chunkserver"));
        let replicas = cluster.replicas_on(1);
        assert_eq!(lose_and_rebuild(&mut cluster, 1), replicas, "each is copied once");
        assert_eq!(replicas, 32);
        assert!(check_capacity(&mut cluster) > 92.0);
    }
}

#[test]
fn copysets_are_split_early_but_not_in_small_or_nearly_empty_clusters() {
    let mut cluster = Cluster::new(3, &[8 * TB; 3]);
    cluster.doubles_at_once = false;
    for (percent, copysets) in [(5, 8), (2, 16), (6, 32), (70, 32)] {
        cluster.write_evenly(cluster.share(percent));
        assert_eq!(cluster.converge(), 0);
        assert_eq!(cluster.copysets(), copysets);
    }
    assert_eq!(filled(3, &[100 << 30; 3], 90).copysets(), 8);
}

#[test]
fn a_round_of_splits_is_finished_when_the_data_is_deleted() {
    let mut cluster = Cluster::new(3, &[8 * TB; 3]);
    cluster.doubles_at_once = false;
    cluster.write_evenly(cluster.share(50));
    cluster.step();
    cluster.shards.fill(0);
    cluster.converge();
    assert_eq!(cluster.copysets(), 16);
}

#[test]
fn a_disk_takes_part_in_one_split_at_a_time() {
    let mut cluster = Cluster::new(3, &[8 * TB; 3]);
    cluster.doubles_at_once = false;
    let second = log::CreatePool { name: "second".to_owned(), replicas: 3, ..Default::default() };
    cluster.world.apply(Kind::CreatePool(second));
    cluster.converge();
    cluster.write_evenly(cluster.share(20));
    cluster.step();
    assert_eq!(cluster.copysets(), 17, "both pools have the same disks");
    // One follower is still applying the split.
    let (child, now) = (CopysetId(17), cluster.world.now);
    cluster.world.soft_state.split.insert(child, now);
    cluster.report();
    let slow = cluster.world.state.copysets[&child].voters[2];
    cluster.world.soft_state.devices.get_mut(&slow).expect("seen").replicas.remove(&child);
    assert_eq!(plan(cluster.world.view()).commands, []);
    cluster.converge();
    assert_eq!(cluster.copysets(), 64);
}

#[test]
fn small_disks_among_large_ones_fill_evenly() {
    let capacities = [[8 * TB; 40].as_slice(), &[2 * TB; 8]].concat();
    let mut cluster = filled(12, &capacities, 85);
    assert!(cluster.fullest() <= 87.0, "{}", cluster.fullest());
    assert!(check_capacity(&mut cluster) > 92.0);
    lose_and_rebuild(&mut cluster, 1);
}

#[test]
fn one_huge_volume_fills_all_disks_evenly() {
    let mut cluster = Cluster::new(12, &[8 * TB; 48]);
    cluster.write_volume(1, 50 * TB);
    assert!(cluster.fullest() > 55.0, "the first placement is uneven for it");
    assert!(check_capacity(&mut cluster) < 70.0);
    cluster.converge();
    assert!(cluster.fullest() < 40.0, "{}", cluster.fullest());
    assert!(check_capacity(&mut cluster) > 92.0);
    let limit = cluster.world.state.capacity().provisioned_limit(PoolId(1));
    assert!(limit > cluster.share(92), "the shards are even too: {limit}");
    assert_eq!(cluster.aborts, 0);

    cluster.write_volume(1, 35 * TB);
    assert_eq!(cluster.converge(), 0, "growth moves nothing");
    // A shard cannot be divided, so four disks get a fifth one.
    lose_and_rebuild(&mut cluster, 1);
    assert!(check_capacity(&mut cluster) < 80.0);
}

#[test]
fn a_huge_volume_does_not_overfill_small_disks() {
    let capacities = [[8 * TB; 20].as_slice(), &[2 * TB; 4]].concat();
    let mut cluster = Cluster::new(6, &capacities);
    for _ in 0..8 {
        cluster.write_volume(1, cluster.share(10));
        cluster.converge();
    }
    assert!(cluster.fullest() < 88.0, "{}", cluster.fullest());
    check_capacity(&mut cluster);
}

#[test]
fn a_new_mds_leader_continues_the_moves() {
    let mut cluster = Cluster::new(6, &[8 * TB; 30]);
    cluster.write_volume(1, cluster.share(40));
    let moving = |it: &Cluster| it.world.state.copysets.values().find_map(|it| it.joining);
    while moving(&cluster).is_none() {
        assert!(!cluster.step(), "nothing moves");
    }
    let source = moving(&cluster).expect("a move").remove;
    cluster.report();
    cluster.world.soft_state.since = cluster.world.now;
    cluster.world.soft_state.devices.retain(|id, _| *id == source);
    assert_eq!(repair::plan_replacements(cluster.world.view()), []);
}

#[test]
fn servers_that_report_no_sizes_are_placed_by_replica_count() {
    let mut cluster = Cluster::new(6, &[8 * TB; 6]);
    cluster.reports_sizes = false;
    cluster.write_evenly(cluster.share(50));
    assert_eq!((cluster.converge(), cluster.copysets()), (0, 16));
    lose_and_rebuild(&mut cluster, 1);
}

/// Disks 3 and 6 share a host. They are below the average of the pool of small disks, and far above
/// that of the default pool.
#[test]
fn a_move_for_one_pool_is_not_undone_by_another() {
    const GIB: u64 = 1 << 30;
    let mut cluster = Cluster::new(3, &[TB, TB, 100 * GIB, 100 * GIB, 100 * GIB, 100 * GIB]);
    let (name, device_class) = ("small".to_owned(), "small".to_owned());
    let pool = log::CreatePool { name, device_class, replicas: 3, ..Default::default() };
    cluster.world.apply(Kind::CreatePool(pool));
    cluster.converge();
    let (default, small) = (PoolId(1), PoolId(2));
    let replicas = |cluster: &Cluster, pool: PoolId, n: u8| -> Vec<(CopysetId, usize)> {
        let all = cluster.world.state.copysets.on_device(disk(n));
        let of_pool = all.filter(|(_, copyset)| copyset.pool == pool);
        of_pool.map(|(id, copyset)| (id, copyset.shards.first as usize)).collect()
    };
    // Disk 3 gets more replicas than disk 6, but both get 36 GiB.
    for pool in [default, small] {
        let (id, _) = replicas(&cluster, pool, 6)[0];
        cluster.arrive(id, Joining { add: disk(3), remove: disk(6) });
    }
    let mut own_shards = cluster.shards.clone();
    for (n, count, default_bytes) in [(3, 9, 9 * GIB), (6, 7, 15 * GIB)] {
        assert_eq!(cluster.replicas_on(n) as u64, 2 * count);
        for (_, shard) in replicas(&cluster, default, n) {
            cluster.shards[shard] = default_bytes / count;
        }
        for (_, shard) in replicas(&cluster, small, n) {
            own_shards[shard] = 3 * GIB;
        }
    }
    cluster.own_shards.insert(small, own_shards);
    let before = [default, small].map(|pool| replicas(&cluster, pool, 6));
    cluster.converge();
    assert_eq!([default, small].map(|pool| replicas(&cluster, pool, 6)), before);
}

/// The seeds of the tests below. Each is costly, so they get a tenth of the cases.
fn seeds() -> Range<u64> {
    0..cases(30, 60).div_ceil(10)
}

/// Runs the schedulers of a cluster that has converged.
fn run_on(cluster: &mut Cluster) {
    for _ in 0..size(20, 50) {
        cluster.step();
    }
}

/// Fills random disks so that a few shards hold most of the data, adds a disk, and runs until long
/// after the balancer has finished.
fn settled_cluster(seed: u64, distort: impl Fn(&mut Cluster, &mut Rng)) -> Cluster {
    let mut rng = Rng(seed);
    let hosts = 3 + rng.below(size(2, 5)) as u8;
    let disks = u64::from(hosts) + rng.below(size(3, 10));
    let capacities = Vec::from_iter((0..disks).map(|_| (2 * TB) << rng.below(3)));
    let mut cluster = Cluster::new(hosts, &capacities);
    let capacity = cluster.world.state.capacity().logical(PoolId(1));
    for shard in &mut cluster.shards {
        let weight = if rng.below(16) == 0 { 200 + rng.below(200) } else { rng.below(20) };
        *shard = capacity / 50_000 * weight;
    }
    distort(&mut cluster, &mut rng);
    cluster.converge();
    cluster.add_disk(rng.below(u64::from(hosts) + 1) as u8, 8 * TB);
    let copies = cluster.converge();
    assert!(copies <= cluster.copysets() * 3 / 2, "seed {seed}: {copies} copies");
    assert!(cluster.fullest() <= 90.0, "seed {seed}: {}", cluster.fullest());
    run_on(&mut cluster);
    cluster
}

/// The number of moves that still start in a settled cluster.
fn late_moves(seed: u64, distort: impl Fn(&mut Cluster, &mut Rng)) -> usize {
    let mut cluster = settled_cluster(seed, distort);
    let settled = cluster.copies;
    run_on(&mut cluster);
    cluster.copies - settled
}

#[test]
fn random_clusters_converge() {
    for seed in seeds() {
        assert_eq!(late_moves(seed, |_, _| {}), 0, "seed {seed}");
    }
}

/// Noise may release a move that a threshold held back, and that move may make room for the next.
/// So the test counts only the moves that could be part of a cycle.
#[test]
fn fluctuating_sizes_do_not_keep_replicas_moving() {
    for seed in seeds() {
        let mut cluster = settled_cluster(seed, |cluster, _| cluster.noise_percent = 1);
        run_on(&mut cluster);
        assert_eq!((cluster.setbacks, cluster.aborts), (0, 0), "seed {seed}");
    }
}

#[test]
fn sizes_that_count_shared_blocks_do_not_keep_replicas_moving() {
    let overcount = |cluster: &mut Cluster, rng: &mut Rng| {
        cluster.overcounted = cluster.shards.iter().map(|bytes| bytes * rng.below(3)).collect();
    };
    for seed in seeds() {
        assert_eq!(late_moves(seed, overcount), 0, "seed {seed}");
    }
}

#[test]
fn health_names_the_hosts_and_disks_whose_loss_could_not_be_repaired() {
    let mut cluster = filled(4, &[8 * TB; 8], 60);
    assert_eq!(cluster.status().health(), Health::Ok);
    cluster.write_evenly(cluster.share(10));
    let hosts = "the loss of host host-0, host-1, host-2 or host-3 could not be repaired, because \
                 the other chunkservers lack the space: add chunkservers or delete data";
    assert_eq!(cluster.status().messages, [hosts]);
    assert_eq!(cluster.status().health(), Health::Warn);
    cluster.write_evenly(cluster.share(10));
    let disks = "the loss of chunkserver cs-1, cs-2, cs-3, cs-4, cs-5 or one of 3 others could not";
    assert!(loss_messages(&mut cluster)[0].starts_with(disks), "{:?}", cluster.status().messages);
    (0..2).for_each(|_| cluster.add_disk(4, 8 * TB));
    cluster.converge();
    assert_eq!(cluster.status().health(), Health::Ok, "{:?}", cluster.status().messages);
}

#[test]
fn the_warning_agrees_with_the_repair() {
    let capacities = [[8 * TB; 6].as_slice(), &[2 * TB; 2]].concat();
    let mut outcomes = BTreeSet::new();
    // The usual fills are on both sides of the limit for the loss of that disk.
    for (lost, usual) in [(1, [70, 78]), (7, [82, 88])] {
        for percent in size(usual.to_vec(), vec![60, 70, 78, 82, 88]) {
            let mut cluster = filled(8, &capacities, percent);
            let message = loss_messages(&mut cluster).concat();
            // The message names the first five disks.
            let is_named = message.contains(if lost == 1 { "cs-1" } else { "one of 3 others" });
            cluster.world.alive.remove(&disk(lost));
            cluster.converge();
            let is_stuck = cluster.replicas_on(lost) > 0;
            assert_eq!(is_named, is_stuck, "cs-{lost} at {percent} %: {message}");
            outcomes.insert(is_stuck);
        }
    }
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn a_cluster_without_a_spare_failure_domain_stays_healthy() {
    let status = filled(3, &[8 * TB; 3], 80).status();
    assert_eq!((status.health(), status.messages), (Health::Ok, Vec::new()));
    // Only the other disk of its host could replace a disk.
    let mut cluster = filled(3, &[8 * TB; 6], 80);
    assert_eq!(cluster.status().health(), Health::Ok);
    assert_eq!(loss_messages(&mut cluster).len(), 1);
}

#[test]
#[ignore = "long: a measurement"]
fn highest_repairable_fill_and_cost_of_a_status() {
    for (hosts, disks) in [(4, 4), (6, 6), (12, 12), (12, 48), (24, 96), (24, 192)] {
        let mut cluster = filled(hosts, &vec![8 * TB; disks], 60);
        let mut highest = [0; 2];
        for percent in 60..90 {
            let messages = loss_messages(&mut cluster).concat();
            for (kind, highest) in ["of chunkserver", "the loss"].iter().zip(&mut highest) {
                *highest = if messages.contains(kind) { *highest } else { percent };
            }
            cluster.write_evenly(cluster.share(1));
        }
        let began = std::time::Instant::now();
        std::hint::black_box(crate::status::health::cluster_status(cluster.world.view(), &[]));
        let status = began.elapsed();
        std::hint::black_box(plan(cluster.world.view()));
        let plan = began.elapsed() - status;
        println!("{disks} disks, {hosts} hosts: {highest:?} %; status {status:?}, plan {plan:?}");
    }
}
