//! The schedulers, and which of them are paused.

use std::collections::BTreeSet;
use std::fmt;

use super::refusal::{Applied, Reason, Refusal, done};
use crate::log;

/// A background activity of the MDS that an administrator can pause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scheduler {
    /// Rebuilds the replicas of devices that are out.
    Repair,
    /// Moves replicas off draining devices.
    Drain,
    /// Moves replicas until all devices are about equally full.
    Balance,
    /// Balances and transfers leadership.
    Leaders,
    /// Verifies checksums and compares replicas.
    Scrub,
}

impl Scheduler {
    pub const ALL: [Self; 5] =
        [Self::Repair, Self::Drain, Self::Balance, Self::Leaders, Self::Scrub];

    pub fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Balance => "balance",
            Self::Leaders => "leaders",
            Self::Scrub => "scrub",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scheduler| scheduler.name() == name)
    }
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Paused schedulers start no new work.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PausedSchedulers(BTreeSet<Scheduler>);

read_access!(PausedSchedulers, 0: BTreeSet<Scheduler>, writable in tests);

impl PausedSchedulers {
    pub(super) fn load(paused: BTreeSet<Scheduler>) -> Self {
        Self(paused)
    }

    pub(super) fn set(&mut self, pause: log::PauseSchedulers) -> Applied {
        let named = pause.schedulers.iter().map(|name| {
            Scheduler::from_name(name).ok_or_else(|| {
                let known = Scheduler::ALL.map(Scheduler::name).join(", ");
                let message = format!("scheduler is {name:?}: expected one of {known}");
                Refusal::new(Reason::Invalid, message)
            })
        });
        let mut schedulers = named.collect::<Result<Vec<_>, _>>()?;
        if schedulers.is_empty() {
            schedulers.extend(Scheduler::ALL);
        }
        for scheduler in schedulers {
            match pause.paused {
                true => self.0.insert(scheduler),
                false => self.0.remove(&scheduler),
            };
        }
        done()
    }
}
