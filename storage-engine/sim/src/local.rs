//! The seeds whose volume is local, and the faults that are aimed at its moves.

use std::time::Duration;

use curve_testbed::hosts::Hosts;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::faults::{self, Faults};
use crate::run::Run;
use crate::workload::{Shared, moves};

/// Of every `PERIOD` seeds, those from `FIRST` on are local. The first twelve are not, because they
/// must find the planted bugs of replicated volumes.
const PERIOD: u64 = 16;
const FIRST: u64 = 13;
/// Few moves end under the random faults, so `Strikes` first have the cluster to themselves.
pub const STRIKES_FOR: Duration = Duration::from_secs(30);
/// The random faults then join them.
pub const FAULTS_FOR: Duration = Duration::from_secs(12);
const STRUCK: &str = "faults during a move";

pub fn is_local(seed: u64) -> bool {
    seed % PERIOD >= FIRST
}

/// Counter names of local seeds.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    moves::KINDS.into_iter().chain([STRUCK])
}

/// The random faults that a single replica survives.
pub fn drawn() -> Vec<&'static str> {
    let damages_data = |kind: &&str| [faults::BIT_ROT, faults::READ_ERROR].contains(kind);
    faults::DRAWN.into_iter().filter(|kind| !damages_data(kind)).collect()
}

/// Strikes the source or the target of a move soon after one of its configurations is applied. The
/// switch takes milliseconds, so a randomly timed fault would rarely interrupt it.
pub struct Strikes<'a> {
    rng: StdRng,
    run: &'a Run,
    shared: &'a Shared,
    /// `Witnesses::local_configurations` at the last tick.
    configurations: u64,
    due: Option<Duration>,
}

impl<'a> Strikes<'a> {
    pub fn new(run: &'a Run, shared: &'a Shared) -> Self {
        let rng = StdRng::seed_from_u64(!run.seed);
        Self { rng, run, shared, configurations: run.witnesses.local_configurations(), due: None }
    }

    /// Does nothing in a seed without moves.
    pub fn tick(&mut self, faults: &mut Faults<'_>, hosts: &mut Hosts) {
        let Some(ends) = self.shared.last_move() else { return };
        let (now, applied) = (hosts.now(), self.run.witnesses.local_configurations());
        let is_new = std::mem::replace(&mut self.configurations, applied) < applied;
        if is_new && self.due.is_none() && self.rng.random_bool(0.4) {
            // At once, or up to the heartbeat that orders or reports the switch.
            let within_ms = if self.rng.random() { 10 } else { 1500 };
            self.due = Some(now + Duration::from_millis(self.rng.random_range(0..within_ms)));
        }
        if self.due.take_if(|at| *at <= now).is_none() {
            return;
        }
        let choices = [&ends[..1], &ends[1..], &ends[..]];
        for &server in *choices.choose(&mut self.rng).expect("there are some") {
            if !hosts.is_running(server) {
                continue;
            }
            // The MDS aborts a move whose target is down, which takes five seconds.
            let within_ms = if self.rng.random_bool(0.3) { 9000 } else { 2000 };
            let heal = now + Duration::from_millis(self.rng.random_range(100..within_ms));
            match self.rng.random_range(0..3) {
                0 => faults.lose_power(hosts, server),
                1 => faults.keep_down(hosts, server, heal),
                _ => faults.cut_off(server, now, heal),
            }
            self.run.tally.count(STRUCK);
            tracing::info!(kind = STRUCK, server, "fault");
        }
    }
}
