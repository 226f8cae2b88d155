//! Fault injection: which faults occur, when, and how they heal.
//!
//! | Fault | Model |
//! |---|---|
//! | Process killed | Immediate; the disk keeps all writes |
//! | Power lost | Any unsynced 4 KiB may survive; connections are not closed |
//! | Power lost at a vote or split | Right after the vote is sent, or the leader has split |
//! | Messages delayed | A short partition; TCP delivers afterwards |
//! | Messages lost | A longer partition, sometimes one-way; its connections fail |
//! | Answers lost | A server's output is dropped for a moment, then its connections close |
//! | Write error | One `EIO` |
//! | Bit rot | One bit, once a WAL mark covers the write; before that it looks like a torn write |
//! | Read error | A block is unreadable until it is rewritten |
//! | Wall clock jumped | Up to two hours either way, on one host |
//!
//! Clocks always drift as much as leases tolerate, and connections overtake each other. Duplicate
//! writes, membership changes and Raft snapshots follow from these faults.

use std::sync::Arc;
use std::time::Duration;

use curve_store::{DeviceState, SimDisk, inspect, unmarked_payloads};
use curve_testbed::hosts::Hosts;
use curve_testbed::machine::Devices;
use curve_testbed::network::{self, Link};
use curve_types::DeviceId;
use curve_wire::net::SILENCE_MAX;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use crate::cluster::Cluster;
use crate::tally::Tally;
use crate::witness::Witnesses;

const POWER_LOST_AT_A_VOTE: &str = "power lost at a vote";
const POWER_LOST_AT_A_SPLIT: &str = "power lost at a split";
const WRITE_ANSWER_LOST: &str = "answer to a write lost";
const WRITE_ERROR: &str = "write error";
pub const CLIENT_KILLED: &str = "client killed";
pub const CLOCK_JUMPED: &str = "wall clock jumped";
pub const BIT_ROT: &str = "bit rot";
pub const RECORDS_ROT: &str = "bit rot in metadata records";
pub const METASERVER_ROT: &str = "bit rot in a metaserver's device";
pub const MDS_ROT: &str = "bit rot in an MDS device";
pub const READ_ERROR: &str = "read error";

/// Faults that are chosen at random.
pub const DRAWN: [&str; 12] = [
    "process killed",
    "power lost",
    "power of all lost",
    CLIENT_KILLED,
    "messages delayed",
    "messages lost",
    "answers lost",
    "slow disk",
    WRITE_ERROR,
    BIT_ROT,
    READ_ERROR,
    CLOCK_JUMPED,
];

/// Counter names of all fault kinds.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    DRAWN.into_iter().chain([POWER_LOST_AT_A_VOTE, POWER_LOST_AT_A_SPLIT, WRITE_ANSWER_LOST])
}

/// Ends a fault.
enum Heal {
    Start(&'static str),
    Deliver(&'static str, Vec<&'static str>),
    /// Times out the connections without changing the links.
    TimeOut(&'static str, Vec<&'static str>),
    Reconnect(&'static str, Vec<&'static str>),
    SpeedUp(&'static str),
}

pub struct Faults<'a> {
    rng: StdRng,
    /// The part of `DRAWN` that this run injects. Not empty.
    drawn: Vec<&'static str>,
    cluster: &'a Cluster,
    devices: &'a Devices,
    tally: &'a Tally,
    witnesses: &'a Witnesses,
    next: Duration,
    heals: Vec<(Duration, Heal)>,
    /// Pending write errors: server, disk, and the number of the operation that fails.
    failing: Vec<(&'static str, Arc<SimDisk>, u64)>,
    /// Number of splits at the last tick.
    splits: u64,
    /// When to cut the power of chunkservers after a split.
    split_strikes: Option<Duration>,
    /// The only device that gets bit rot and read errors: the system does not guarantee to survive
    /// two bad copies out of three.
    rotten: &'static str,
}

fn time_out(one: &'static str, others: &[&'static str]) {
    others.iter().for_each(|other| network::time_out(one, other));
}

/// Sets the links in both directions.
fn set_links(one: &'static str, others: &[&'static str], link: Link) {
    for other in others {
        network::set_link(one, other, link);
        network::set_link(other, one, link);
    }
}

impl<'a> Faults<'a> {
    pub fn new(
        seed: u64,
        drawn: Vec<&'static str>,
        cluster: &'a Cluster,
        devices: &'a Devices,
        tally: &'a Tally,
        witnesses: &'a Witnesses,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let rotten = cluster.topology.chunkservers.choose(&mut rng).expect("there are some");
        Self {
            rng,
            drawn,
            cluster,
            devices,
            tally,
            witnesses,
            next: Duration::ZERO,
            heals: Vec::new(),
            failing: Vec::new(),
            splits: witnesses.splits(),
            split_strikes: None,
            rotten,
        }
    }

    fn some_others(&mut self, than: &str) -> Vec<&'static str> {
        let count = self.rng.random_range(1..6);
        self.cluster.topology.everyone().filter(|name| *name != than).sample(&mut self.rng, count)
    }

    fn after(&mut self, range_ms: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range_ms))
    }

    /// Injects a fault from time to time, and heals those that are due.
    pub fn tick(&mut self, hosts: &mut Hosts) {
        self.heal_due(hosts);
        self.count_write_errors();
        let now = hosts.now();
        if now >= self.next {
            self.next = now + self.after(200..1500);
            self.inject(hosts);
        }
        self.crash_voter(hosts);
        self.crash_after_split(hosts);
        self.lose_write_answer(now);
    }

    /// Before the other faults begin, only loses replies to writes. Most writes of a run happen
    /// then, and their retries find a quorum.
    pub fn tick_quietly(&mut self, hosts: &mut Hosts) {
        self.heal_due(hosts);
        self.splits = self.witnesses.splits();
        self.lose_write_answer(hosts.now());
    }

    /// Occasionally drops the reply to a write that was just applied, so that its retry is applied
    /// too. A randomly timed loss rarely hits the millisecond in which such a reply is in flight.
    fn lose_write_answer(&mut self, now: Duration) {
        let Some(server) = self.witnesses.take_answerer() else { return };
        if self.rng.random_bool(0.98) {
            return;
        }
        let heal = now + self.after(5..50);
        self.lose_messages((server, self.cluster.topology.clients.to_vec()), true, now, heal);
        self.tally.count(WRITE_ANSWER_LOST);
        tracing::info!(kind = WRITE_ANSWER_LOST, server, "fault");
    }

    /// Occasionally cuts a voter's power right after it persists a vote. Votes are so rare that a
    /// randomly timed power loss would almost never hit one.
    fn crash_voter(&mut self, hosts: &mut Hosts) {
        let Some(voter) = self.witnesses.promises.take_voter() else { return };
        if self.rng.random_bool(0.97) {
            return;
        }
        let is_its = |name: &&str| self.device_id(name) == Some(voter);
        if let Some(name) =
            self.cluster.topology.servers().find(|name| hosts.is_running(name) && is_its(name))
        {
            self.lose_power(hosts, name);
            self.tally.count(POWER_LOST_AT_A_VOTE);
            tracing::info!(kind = POWER_LOST_AT_A_VOTE, server = name, "fault");
        }
    }

    /// Occasionally cuts the power of random chunkservers just after a split, while some replicas
    /// have not seen it, it is not yet durable everywhere, or the new copyset is electing a leader.
    fn crash_after_split(&mut self, hosts: &mut Hosts) {
        let now = hosts.now();
        let splits = self.witnesses.splits();
        if std::mem::replace(&mut self.splits, splits) < splits && self.rng.random_bool(0.2) {
            self.split_strikes = Some(now + self.after(0..20));
        }
        if self.split_strikes.take_if(|at| *at <= now).is_none() {
            return;
        }
        for &name in self.cluster.topology.chunkservers {
            if hosts.is_running(name) && self.rng.random() {
                self.lose_power(hosts, name);
                self.tally.count(POWER_LOST_AT_A_SPLIT);
                tracing::info!(kind = POWER_LOST_AT_A_SPLIT, server = name, "fault");
            }
        }
    }

    /// Counts the write errors that have fired. One whose process was killed first does not count.
    fn count_write_errors(&mut self) {
        let (cluster, devices, tally) = (self.cluster, self.devices, self.tally);
        self.failing.retain(|(name, disk, at)| {
            let is_there =
                devices.disk(&cluster.device(name)).is_some_and(|now| Arc::ptr_eq(&now, disk));
            let has_struck = is_there && disk.operations() > *at;
            if has_struck {
                tally.count(WRITE_ERROR);
            }
            is_there && !has_struck
        });
    }

    fn device_id(&self, name: &str) -> Option<DeviceId> {
        let disk = self.devices.disk(&self.cluster.device(name))?;
        match inspect(&*disk) {
            Ok(DeviceState::Formatted(found)) => Some(found.device),
            _ => None,
        }
    }

    /// Heals all faults.
    pub fn stop(&mut self, hosts: &mut Hosts) {
        for (_, action) in std::mem::take(&mut self.heals) {
            self.heal(hosts, action);
        }
    }

    /// Heals the faults that are due, and restarts exited servers after a delay, as the kubelet
    /// does.
    pub fn heal_due(&mut self, hosts: &mut Hosts) {
        let now = hosts.now();
        while let Some(at) = self.heals.iter().position(|(due, _)| *due <= now) {
            let (_, action) = self.heals.remove(at);
            self.heal(hosts, action);
        }
        for name in self.cluster.topology.servers() {
            let due =
                |(_, action): &(Duration, Heal)| matches!(action, Heal::Start(n) if *n == name);
            if !hosts.is_running(name) && !self.heals.iter().any(due) {
                let pause = self.after(100..2000);
                self.heals.push((now + pause, Heal::Start(name)));
            }
        }
    }

    fn heal(&mut self, hosts: &mut Hosts, action: Heal) {
        match action {
            Heal::Start(name) => {
                // A restart clears the disk faults of a process that exited by itself.
                if self.cluster.topology.servers().any(|server| server == name) {
                    self.devices.lose_process(&self.cluster.device(name));
                }
                hosts.start(name);
            }
            Heal::Deliver(one, others) => {
                set_links(one, &others, Link::Open);
            }
            Heal::TimeOut(one, others) => time_out(one, &others),
            Heal::Reconnect(one, others) => {
                time_out(one, &others);
                set_links(one, &others, Link::Open);
            }
            Heal::SpeedUp(name) => self.devices.restore_latency(&self.cluster.device(name)),
        }
    }

    /// Kills a process. Its kernel survives and closes its connections.
    fn kill(&mut self, hosts: &mut Hosts, name: &'static str, start: Duration) {
        hosts.stop(name);
        self.heals.push((start, Heal::Start(name)));
    }

    /// Kills a server for a long time, even if it was about to restart.
    pub fn keep_down(&mut self, hosts: &mut Hosts, name: &'static str, start: Duration) {
        self.heals.retain(|(_, action)| !matches!(action, Heal::Start(n) if *n == name));
        self.devices.lose_process(&self.cluster.device(name));
        self.kill(hosts, name, start);
    }

    /// Drops all messages to and from a host until `heal`.
    pub fn cut_off(&mut self, name: &'static str, now: Duration, heal: Duration) {
        let others = self.cluster.topology.everyone().filter(|other| *other != name).collect();
        self.lose_messages((name, others), false, now, heal);
    }

    /// Cuts a host's power. Its connections are not closed: peers notice through a timeout, or a
    /// reset once the host is back.
    pub fn lose_power(&mut self, hosts: &mut Hosts, name: &'static str) {
        // Do this first, so that nothing the process does while being dropped reaches the disk or
        // the network.
        let rng = &mut self.rng;
        self.devices.lose_power(&self.cluster.device(name), || rng.random());
        network::lose_power(name);
        let now = hosts.now();
        let start = now + self.after(200..6000);
        let topology = self.cluster.topology;
        let peers = topology.everyone().chain(topology.admins.iter().copied());
        let others = peers.filter(|other| *other != name).collect();
        self.heals.push((start.min(now + SILENCE_MAX), Heal::TimeOut(name, others)));
        self.kill(hosts, name, start);
    }

    /// Drops messages from `one`, and to it unless `one_way`, until `heal`. The affected
    /// connections time out, as they would in the kernel.
    fn lose_messages(
        &mut self,
        (one, others): (&'static str, Vec<&'static str>),
        one_way: bool,
        now: Duration,
        heal: Duration,
    ) {
        match one_way {
            true => others.iter().for_each(|other| network::set_link(one, other, Link::Lost)),
            false => set_links(one, &others, Link::Lost),
        }
        if heal > now + SILENCE_MAX {
            self.heals.push((now + SILENCE_MAX, Heal::TimeOut(one, others.clone())));
        }
        self.heals.push((heal, Heal::Reconnect(one, others)));
    }

    /// A short partition, which TCP retransmission turns into a delay.
    fn delay_messages(&mut self, server: &'static str, now: Duration) {
        let others = self.some_others(server);
        let heal = now + self.after(100..SILENCE_MAX.as_millis() as u64);
        set_links(server, &others, Link::Held);
        self.heals.push((heal, Heal::Deliver(server, others)));
    }

    /// Requests arrive and are executed, but the replies are lost. The caller retries on a new
    /// connection once the old one fails.
    fn lose_answers(&mut self, server: &'static str, now: Duration) {
        let heal = now + self.after(20..400);
        // Mostly drop only replies to clients: a request cannot commit if messages between replicas
        // are lost.
        let others = match self.rng.random_bool(0.7) {
            true => self.cluster.topology.clients.to_vec(),
            false => self.some_others(server),
        };
        self.lose_messages((server, others), true, now, heal);
    }

    /// Corrupts a block of the `rotten` device; returns false if it has no data. This skips
    /// batches that no WAL mark covers yet, where recovery cannot tell corruption from a torn write.
    fn rot(&mut self, kind: &str) -> bool {
        let Some(disk) = self.devices.disk(&self.cluster.device(self.rotten)) else { return false };
        let mut data = disk.find_where(|block| block.starts_with(b"CURVEPAT"));
        for survives in [false, true] {
            let left = Arc::new(disk.after_crash(|| survives));
            let Ok(unmarked) = unmarked_payloads(left) else { return false };
            data.retain(|at| !unmarked.contains(at));
        }
        let Some(at) = data.choose(&mut self.rng) else { return false };
        match kind {
            READ_ERROR => disk.fail_reads_of(*at),
            _ => disk.flip_bit(at + self.rng.random_range(0..4096), self.rng.random_range(0..8)),
        }
        true
    }

    fn inject(&mut self, hosts: &mut Hosts) {
        let now = hosts.now();
        let kind = self.drawn[self.rng.random_range(0..self.drawn.len())];
        let Some(server) = self
            .cluster
            .topology
            .servers()
            .filter(|name| hosts.is_running(name))
            .choose(&mut self.rng)
        else {
            return;
        };
        match kind {
            "process killed" => {
                self.devices.lose_process(&self.cluster.device(server));
                let start = now + self.after(100..12_000);
                self.kill(hosts, server, start);
            }
            "power lost" => self.lose_power(hosts, server),
            // Rare, because the cluster takes seconds to recover.
            "power of all lost" if self.rng.random_bool(0.3) => {
                for name in self.cluster.topology.servers() {
                    self.heals
                        .retain(|(_, action)| !matches!(action, Heal::Start(n) if *n == name));
                    self.lose_power(hosts, name);
                }
            }
            CLIENT_KILLED => {
                let clients = self.cluster.topology.clients;
                let client = clients[self.rng.random_range(0..clients.len())];
                if !hosts.is_running(client) {
                    return;
                }
                let start = now + self.after(100..3000);
                self.kill(hosts, client, start);
            }
            "messages delayed" => self.delay_messages(server, now),
            "messages lost" => {
                let heal = now + SILENCE_MAX + self.after(0..7000);
                let one_way = self.rng.random_bool(0.3);
                let others = self.some_others(server);
                self.lose_messages((server, others), one_way, now, heal);
            }
            "answers lost" => self.lose_answers(server, now),
            "slow disk" => {
                let latency = self.after(20..400);
                self.devices.set_latency(&self.cluster.device(server), latency);
                let heal = now + self.after(500..5000);
                self.heals.push((heal, Heal::SpeedUp(server)));
            }
            WRITE_ERROR => {
                let Some(disk) = self.devices.disk(&self.cluster.device(server)) else { return };
                let at = disk.operations() + self.rng.random_range(0..4);
                disk.fail_at(at);
                self.failing.push((server, disk, at));
                // Counted when it fires.
                tracing::info!(kind, server, at, "fault");
                return;
            }
            BIT_ROT | READ_ERROR if self.rot(kind) => {}
            CLOCK_JUMPED => {
                let host =
                    self.cluster.topology.everyone().choose(&mut self.rng).expect("there are some");
                hosts.jump_wall_clock(host, self.rng.random_range(-7200..7200));
            }
            _ => return,
        }
        self.tally.count(kind);
        tracing::info!(kind, server, "fault");
    }
}
