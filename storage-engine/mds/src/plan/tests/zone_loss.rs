//! 100 chunkservers in three zones lose one zone. Reports the rebuild traffic that the schedulers
//! order, and the MDS's work. A replica is copied in one simulated second, whatever its size.

use std::time::Instant;

use prost::Message;

use super::*;
use crate::status::health::cluster_status;

const SERVERS: u8 = 100;

#[derive(Debug, Default)]
struct Cost {
    replicas_copied: usize,
    most_copied_to_one_server: usize,
    most_copies_at_once: usize,
    log_commands: usize,
    /// These three are maxima for one second: all heartbeats, two plans and one status.
    commands_per_second: usize,
    reply_bytes_per_second: usize,
    cpu_per_second: Duration,
}

/// Runs until the schedulers have been idle for longer than any of their timeouts.
fn run(world: &mut World) -> Cost {
    let (mut cost, mut received, mut idle) = (Cost::default(), BTreeMap::<_, usize>::new(), 0);
    while idle < OUT_AFTER.as_secs() + 10 {
        let before = world.hosted.clone();
        let commands = world.pass();
        for (device, replicas) in &world.hosted {
            *received.entry(*device).or_default() += replicas.difference(&before[device]).count();
        }
        idle = if commands == 0 { idle + 1 } else { 0 };
        let copying = world.state.copysets.values().filter(|copyset| copyset.joining.is_some());
        cost.most_copies_at_once = cost.most_copies_at_once.max(copying.count());
        cost.log_commands += commands;
        cost.commands_per_second = cost.commands_per_second.max(commands);

        let (began, view) = (Instant::now(), world.view());
        let replies = world.alive.keys().map(|id| heartbeat_response(view, *id, u64::MAX, TERM));
        let bytes = replies.map(|reply| reply.encoded_len()).sum();
        std::hint::black_box((plan(view), plan(view), cluster_status(view, &[])));
        cost.cpu_per_second = cost.cpu_per_second.max(began.elapsed());
        cost.reply_bytes_per_second = cost.reply_bytes_per_second.max(bytes);
    }
    cost.replicas_copied = received.values().sum();
    cost.most_copied_to_one_server = received.into_values().max().unwrap_or(0);
    cost
}

#[test]
#[ignore = "long: a measurement"]
fn a_lost_zone_is_rebuilt_once_and_evenly_when_it_is_replaced() {
    let mut world = domains::zoned(&Vec::from_iter(1..=SERVERS));
    (1..=SERVERS).for_each(|n| world.report_zone(n, &format!("zone-{}", n % 3)));
    run(&mut world);
    let copysets = world.state.copysets.len();
    println!("{copysets} copysets; healthy: {:?}", run(&mut world));

    let lost: Vec<u8> = (1..=SERVERS).filter(|n| n % 3 == 0).collect();
    lost.iter().for_each(|n| _ = world.alive.remove(&device(*n)));
    let outage = run(&mut world);
    println!("{} servers lost: {outage:?}", lost.len());
    let status = cluster_status(world.view(), &[]);
    assert_eq!((status.copysets_degraded as usize, status.copysets_unavailable), (copysets, 0));
    assert_eq!(outage.replicas_copied, 0, "two zones cannot hold three replicas");

    for n in &lost {
        world.register(SERVERS + n, &format!("cs-{}", n - 1), SERVERS + n);
        world.report_zone(SERVERS + n, "zone-0");
    }
    let rebuild = run(&mut world);
    println!("replaced by blank servers: {rebuild:?}");
    assert_eq!(cluster_status(world.view(), &[]).copysets_whole as usize, copysets);
    assert_eq!(rebuild.replicas_copied, copysets);
    assert!(rebuild.most_copied_to_one_server <= copysets.div_ceil(lost.len()) + 1);
}

#[test]
fn a_copyset_lags_while_a_voter_stays_behind() {
    let mut world = World::new(&[1, 2, 3]);
    run(&mut world);
    let lagging = |world: &World| cluster_status(world.view(), &[]).copysets_lagging;
    let name = world.alive.remove(&device(3)).expect("alive");
    for second in 0..5 {
        assert_eq!(lagging(&world), 0, "after {second} s");
        world.report(device(3));
        world.pass();
    }
    assert_eq!(lagging(&world), 8);
    let status = cluster_status(world.view(), &[]);
    assert_eq!(status.health(), curve_api::proto::Health::Warn);
    assert!(status.messages.concat().contains("8 of 8 copysets have a replica that is catching"));
    world.alive.insert(device(3), name);
    world.pass();
    assert_eq!(lagging(&world), 0);
}
