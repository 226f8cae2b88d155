//! Runs the decisions against a model of one leader and one member, in steps of 250 ms.

use super::*;

const STEP: Duration = Duration::from_millis(250);
/// Entries that the leader can keep.
const BUDGET: f64 = 100_000.0;
/// The pacer's floor, in entries per second.
const FLOOR: f64 = 50.0;

/// Rates are in entries per second.
#[derive(Clone, Copy, Debug)]
struct Model {
    write_rate: f64,
    /// Of snapshots and of the replay.
    member_rate: f64,
    /// Entries that the member has missed.
    missed: f64,
    /// A snapshot has at most this many, because writes repeat.
    working_set: f64,
}

#[derive(Debug, Default)]
struct Outcome {
    rounds: u32,
    took: Duration,
    throttled_for: Duration,
}

fn run(model: Model) -> Outcome {
    let (began, mut member, mut outcome) = (Instant::now(), CatchUp::default(), Outcome::default());
    let (mut next, mut first, mut head) = (0.0, model.missed, model.missed);
    // The snapshot's index, and the entries that remain to be sent.
    let mut transfer: Option<(f64, f64)> = None;
    while next < first || head - next > 1024.0 {
        assert!(outcome.took < Duration::from_secs(24 * 3600), "{model:?}: {outcome:?}");
        let now = began + outcome.took;
        if next < first && transfer.is_none() {
            member.on_transfer_begin(now, head as u64);
            transfer = Some((head + 1.0, (head - next).min(model.working_set)));
            outcome.rounds += 1;
        }
        let [next_index, first_index, unapplied] = [next, first, head].map(|index| index as u64);
        let seen = Observation {
            is_reachable: true,
            next: next_index,
            first: first_index,
            unapplied,
            is_behind: true,
            is_costly: head - next > BUDGET / 4.0,
        };
        let Demand { hold, entries_per_sec, horizon } = member.step(now, seen);
        let held = hold.map_or(0.0, |hold| head - hold.from as f64);
        let by_budget = horizon.map(|it| (0.9 * BUDGET - held) / it.as_secs_f64());
        let limit = entries_per_sec.into_iter().chain(by_budget).fold(f64::MAX, f64::min);
        let rate = model.write_rate.min(limit.max(FLOOR));
        outcome.throttled_for += STEP * u32::from(rate < model.write_rate);
        outcome.took += STEP;
        head += rate * STEP.as_secs_f64();
        let done = model.member_rate * STEP.as_secs_f64();
        // Raft itself keeps the entries that it is sending.
        let is_replaying = transfer.is_none();
        first = hold
            .filter(|_| held < BUDGET || is_replaying)
            .map_or(head.floor(), |hold| hold.from as f64);
        match &mut transfer {
            Some((_, left)) if *left > done => *left -= done,
            Some((index, _)) => {
                member.on_transfer_end(began + outcome.took, true);
                (next, transfer) = (index.floor(), None);
            }
            None => next = head.min(next + done),
        }
    }
    outcome
}

#[test]
fn a_member_catches_up_at_any_write_rate_and_size() {
    for write_rate in [100.0, 5e3, 2e4, 1e5, 1e6] {
        for missed in [1e4, 1e6, 1e8] {
            for working_set in [5e5, 1e8] {
                let model = Model { write_rate, member_rate: 2e4, missed, working_set };
                let outcome = run(model);
                assert!(outcome.rounds <= 24, "{model:?}: {outcome:?}");
                let first_secs = missed.min(working_set) / model.member_rate;
                let second_secs = (first_secs * write_rate).min(working_set) / model.member_rate;
                if first_secs <= 60.0 && second_secs <= 2.0 * first_secs.max(4.0) {
                    assert!(outcome.rounds <= 2, "{model:?}: {outcome:?}");
                }
            }
        }
    }
}

#[test]
fn writers_are_not_slowed_while_the_log_suffices_or_rounds_shrink() {
    let brief = run(Model { write_rate: 1e3, member_rate: 2e4, missed: 1e6, working_set: 1e8 });
    assert_eq!((brief.rounds, brief.throttled_for), (1, Duration::ZERO));
    let rebuild = run(Model { write_rate: 5e3, member_rate: 2e4, missed: 1e8, working_set: 1e8 });
    assert!(rebuild.took > Duration::from_secs(6000), "{rebuild:?}");
    assert!(rebuild.throttled_for < Duration::from_secs(30), "{rebuild:?}");
}

#[test]
fn a_member_that_is_silent_fails_or_stalls_slows_no_writer() {
    let began = Instant::now();
    let at = |secs| began + Duration::from_secs(secs);
    let seen = Observation {
        is_reachable: true,
        next: 5,
        first: 50,
        unapplied: 99,
        is_behind: true,
        is_costly: true,
    };
    let is_limited = |demand: Demand| demand.horizon.is_some() || demand.entries_per_sec.is_some();
    let mut member = CatchUp::default();
    member.on_transfer_begin(at(0), 10);
    member.on_transfer_end(at(10), true);
    member.on_transfer_begin(at(10), 60);
    let demand = member.step(at(11), seen);
    assert_eq!(demand.hold, Some(Hold { from: 61, is_firm: true }));
    assert!(is_limited(demand));
    assert!(!is_limited(member.step(at(12), Observation { is_reachable: false, ..seen })));
    assert!(!is_limited(member.step(at(50), seen)), "the round takes far too long");
    member.on_transfer_end(at(51), false);
    member.on_transfer_begin(at(52), 70);
    assert!(!is_limited(member.step(at(53), seen)));
    member.on_transfer_end(at(54), true);
    let replaying = |next, unapplied| Observation { next, unapplied, ..seen };
    assert!(!is_limited(member.step(at(55), replaying(71, 99))));
    assert_eq!(member.step(at(57), replaying(79, 109)).entries_per_sec, Some(3.0));
    assert!(!is_limited(member.step(at(59), replaying(79, 115))));
}

#[test]
fn a_cheap_lag_slows_writers_only_once_it_has_lasted() {
    let (began, mut member) = (Instant::now(), CatchUp::default());
    let limited_at = (0..60).find(|secs| {
        let (next, unapplied) = (1000 * secs, 2000 + 1000 * secs);
        let seen = Observation {
            is_reachable: true,
            next,
            first: 0,
            unapplied,
            is_behind: true,
            is_costly: false,
        };
        member.step(began + Duration::from_secs(*secs), seen).entries_per_sec.is_some()
    });
    assert_eq!(limited_at, Some(LASTING_LAG.as_secs()));
}
