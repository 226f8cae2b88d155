//! Decides what a leader does for one lagging member. Does no IO.
//!
//! A member that needs purged entries gets a snapshot, and then the entries written meanwhile. If
//! those were purged too, it needs another *round*: a snapshot of what changed during the last one.
//!
//! * The first round never slows writers.
//! * After a short round, the next is made the last: writers are slowed just enough for their
//!   entries to fit the budget.
//! * After a long round that would slow them too much. Rounds continue while they get shorter, and
//!   the write rate is halved each time that they do not.
//! * If a member replays the log but does not gain on the writers, they are held below its rate:
//!   at once if its lag is costly, and otherwise once it has lasted.

use std::time::Duration;

use tokio::time::Instant;

/// A round that took at most this long is short.
const SHORT_ROUND: Duration = Duration::from_secs(60);
/// The least time over which the budget is spread. Limits are adjusted several times within it.
const HORIZON_MIN: Duration = Duration::from_secs(4);
/// A round that takes this many times its horizon will not be the last, so writers are released.
const HORIZONS_MAX: u32 = 4;
/// Rounds get shorter if each takes less than this part of the one before.
const SHRINKING: f64 = 0.75;
/// The period over which the replay rate is measured. A shorter lag slows no writer.
const REPLAY_WINDOW: Duration = Duration::from_secs(2);
/// A lag that takes little of the budget slows writers after this time.
const LASTING_LAG: Duration = Duration::from_secs(30);
/// The pacer allows about this many entries per second, so a lower limit would achieve nothing.
const RATE_MIN: f64 = 75.0;
/// The writers' part of the replay rate.
const REPLAY_PART: f64 = 0.75;

/// The leader's view of a member. All numbers are log indexes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub is_reachable: bool,
    /// The first entry that the member is not known to have.
    pub next: u64,
    /// The first entry that the leader has not purged.
    pub first: u64,
    /// The first entry that the leader has not applied.
    pub unapplied: u64,
    pub is_behind: bool,
    /// The entries that it lacks take much of the budget.
    pub is_costly: bool,
}

/// A request to keep the log from an entry on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hold {
    pub from: u64,
    /// Writers are slowed for it if necessary.
    pub is_firm: bool,
}

/// What a member needs of the leader.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Demand {
    pub hold: Option<Hold>,
    pub entries_per_sec: Option<f64>,
    /// Writers may use the remaining budget at a rate that would exhaust it in this time.
    pub horizon: Option<Duration>,
}

/// A completed transfer.
#[derive(Clone, Copy)]
struct Round {
    index: u64,
    began: Instant,
    took: Duration,
    has_shrunk: bool,
}

#[derive(Default)]
pub(super) struct CatchUp {
    /// Snapshot index and start of the transfer in progress.
    transfer: Option<(u64, Instant)>,
    /// Time that interrupted transfers have spent on the current round.
    interrupted: Duration,
    last_round: Option<Round>,
    entries_per_sec: Option<f64>,
    horizon: Option<Duration>,
    /// Start of the current replay window, and the state at that time.
    window: Option<(Instant, Observation)>,
    /// Total length of the earlier windows.
    replayed_for: Duration,
}

impl CatchUp {
    pub fn on_transfer_begin(&mut self, now: Instant, index: u64) {
        (self.transfer, self.window, self.horizon) = (Some((index, now)), None, None);
        match self.last_round {
            None => self.entries_per_sec = None,
            Some(last) if last.took <= SHORT_ROUND => {
                self.horizon = Some(last.took.max(HORIZON_MIN))
            }
            Some(last) if last.has_shrunk => {}
            Some(last) => {
                let written = index.saturating_sub(last.index) as f64;
                let rate = written / (now - last.began).as_secs_f64();
                self.entries_per_sec = (rate > RATE_MIN).then_some(rate / 2.0);
            }
        }
    }

    pub fn on_transfer_end(&mut self, now: Instant, is_complete: bool) {
        let Some((index, began)) = self.transfer.take() else { return };
        let took = std::mem::take(&mut self.interrupted) + (now - began);
        if is_complete {
            let has_shrunk = self.last_round.is_none_or(|last| took < last.took.mul_f64(SHRINKING));
            self.last_round = Some(Round { index, began, took, has_shrunk });
        } else {
            // Slower writers would not help a member whose transfers fail.
            *self = Self { interrupted: took, ..Self::default() };
        }
    }

    /// May be called at any interval below `REPLAY_WINDOW`.
    pub fn step(&mut self, now: Instant, seen: Observation) -> Demand {
        let demand = match self.transfer {
            Some((index, began)) => self.during_transfer(index + 1, now - began, seen),
            None if !seen.is_reachable => {
                *self = Self { interrupted: self.interrupted, ..Self::default() };
                Demand::default()
            }
            None if seen.next >= seen.first => self.during_replay(now, seen),
            None => self.between_transfers(seen),
        };
        if seen.is_reachable { demand } else { Demand { hold: demand.hold, ..Demand::default() } }
    }

    fn during_transfer(&self, from: u64, took: Duration, seen: Observation) -> Demand {
        let has_log = from >= seen.first;
        let horizon = self.horizon.filter(|horizon| has_log && took < *horizon * HORIZONS_MAX);
        let hold = has_log.then_some(Hold { from, is_firm: horizon.is_some() });
        Demand { hold, entries_per_sec: self.entries_per_sec, horizon }
    }

    fn between_transfers(&self, seen: Observation) -> Demand {
        // Raft learns of a completed transfer a moment later.
        if let Some(last) = self.last_round.filter(|last| last.index + 1 >= seen.first) {
            return self.during_transfer(last.index + 1, last.took, seen);
        }
        // The next snapshot may already have been taken, at any unpurged index.
        let is_firm = self.last_round.is_some();
        Demand { hold: Some(Hold { from: seen.first, is_firm }), ..Demand::default() }
    }

    fn during_replay(&mut self, now: Instant, seen: Observation) -> Demand {
        if !seen.is_behind {
            *self = Self::default();
        } else if let (since, before) = *self.window.get_or_insert((now, seen))
            && now - since >= REPLAY_WINDOW
        {
            let rate =
                |from: u64, to: u64| to.saturating_sub(from) as f64 / (now - since).as_secs_f64();
            let (replay, write) =
                (rate(before.next, seen.next), rate(before.unapplied, seen.unapplied));
            self.replayed_for += now - since;
            let is_limited = self.entries_per_sec.is_some() || self.horizon.is_some();
            let is_urgent = seen.is_costly || self.replayed_for >= LASTING_LAG;
            let needs_limit = is_limited || (is_urgent && write > replay * REPLAY_PART);
            // One bad window only halves the write rate. Slower writers would not help a member
            // that makes no progress at all.
            let limit = (replay * REPLAY_PART).max(write / 2.0);
            self.entries_per_sec = (needs_limit && replay > 0.0).then_some(limit);
            (self.window, self.horizon) = (Some((now, seen)), None);
        }
        let hold = Some(Hold { from: seen.next, is_firm: true });
        Demand { hold, entries_per_sec: self.entries_per_sec, horizon: self.horizon }
    }
}

#[cfg(test)]
mod tests;
