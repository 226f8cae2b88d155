//! Scrubs: which copysets are to be scrubbed next, what their chunkservers are told, and when one
//! has ended. A chunkserver reads the replica of one copyset at a time; the copyset whose last
//! scrub is the longest ago comes first, and what a person asked for before everything else.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId};
use curve_wire::proto::{ScrubOrder, ScrubReport};

use crate::log::{self, WireId, command::Kind};
use crate::state::{Copyset, RunningScrub, Scheduler};
use crate::view::{ClusterView, Condition};

/// A copyset is due so long after its last scrub began: short against the time in which other
/// copies of a block go bad.
const PERIOD: Duration = Duration::from_secs(7 * DAY);
/// Where scrubs may run at any time a chunkserver reads all that it stores in so long: little load
/// (3.4 MiB/s for a TiB), and time left in which it waits for others.
const READ_PERIOD: Duration = Duration::from_secs(7 * DAY / 2);
const DAY: u64 = 24 * 3600;

/// Scrubs that end, and those that begin.
pub fn plan_scrubs(view: ClusterView<'_>) -> Vec<Kind> {
    if is_paused(view) {
        return Vec::new();
    }
    let running = running(view);
    let ends =
        running.into_iter().filter_map(|(id, copyset, run)| plan_end(view, id, copyset, run));
    ends.chain(plan_begins(view)).collect()
}

pub fn is_paused(view: ClusterView<'_>) -> bool {
    view.state.paused.contains(&Scheduler::Scrub)
}

/// Whether scrubs that nobody asked for may run now.
pub fn is_open(view: ClusterView<'_>) -> bool {
    let schedule = view.state.scrubs.schedule.as_ref();
    schedule.is_none_or(|schedule| schedule.is_open(view.now_unix_ms / 1000))
}

/// Whether nobody has asked for a scrub of the copyset, but it is time for one.
pub fn is_due(view: ClusterView<'_>, id: CopysetId) -> bool {
    let scrubs = &view.state.scrubs;
    // Where a window opens once a week: what its end cut off last week is not to slip out of it.
    // A window that is longer than a day leaves time to catch up.
    let window = scrubs.schedule.as_ref().map_or(0, |schedule| schedule.window_secs.min(DAY));
    let period = PERIOD.as_secs().saturating_sub(window) * 1000;
    let last = scrubs.copysets.get(&id).and_then(|scrub| scrub.last.as_ref());
    last.is_none_or(|last| view.now_unix_ms.saturating_sub(last.began_unix_ms) >= period)
}

/// What a voter last said of this scrub.
pub fn report(
    view: ClusterView<'_>,
    voter: DeviceId,
    id: CopysetId,
    number: u64,
) -> Option<ScrubReport> {
    let seen = view.soft_state.devices.get(&voter)?;
    seen.replicas.get(&id)?.scrub.filter(|report| report.number == number)
}

fn running(view: ClusterView<'_>) -> Vec<(CopysetId, &Copyset, RunningScrub)> {
    let scrubs = view.state.scrubs.copysets.iter();
    let running =
        scrubs.filter_map(|(id, scrub)| Some((*id, view.state.copysets.get(id)?, scrub.running?)));
    running.collect()
}

/// Whether a scrub that has begun is to go on at this moment.
fn may_run(view: ClusterView<'_>, run: RunningScrub) -> bool {
    !is_paused(view) && (run.requested || is_open(view))
}

/// Whether a voter has still to read its replica, or to say that it has.
fn has_pending_read(
    view: ClusterView<'_>,
    voter: DeviceId,
    id: CopysetId,
    run: RunningScrub,
) -> bool {
    !report(view, voter, id, run.number).is_some_and(|report| report.ended)
}

/// The end, once every voter has read its replica and all have digests at one index.
fn plan_end(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    run: RunningScrub,
) -> Option<Kind> {
    let mut index = None;
    let mut replicas = Vec::new();
    for voter in &copyset.voters {
        let report = report(view, *voter, id, run.number).filter(|report| report.ended)?;
        let digest = report.digest?;
        if *index.get_or_insert(digest.index) != digest.index {
            return None;
        }
        replicas.push(log::ReplicaFindings {
            device: voter.to_wire(),
            bytes_read: report.bytes_read,
            repaired: report.repaired,
            lost: report.lost,
            unrepaired: report.unrepaired,
            digest: digest.value,
        });
    }
    let (copyset, number) = (id.0, run.number);
    Some(Kind::EndScrub(log::EndScrub { copyset, number, index: index?, replicas }))
}

fn plan_begins(view: ClusterView<'_>) -> Vec<Kind> {
    let (requested, due): (Vec<_>, Vec<_>) =
        candidates(view).into_iter().partition(|(id, _)| is_requested(view, *id));
    // What a person wants does not wait for what takes its time: that one is put off.
    let mut begins = begin(taken(view, |run| run.requested), requested);
    if begins.is_empty() {
        begins = begin(taken(view, |_| true), due);
    }
    begins
}

fn is_requested(view: ClusterView<'_>, id: CopysetId) -> bool {
    view.state.scrubs.copysets.get(&id).is_some_and(|scrub| scrub.requested)
}

/// Chunkservers that read for one of these scrubs.
fn taken(view: ClusterView<'_>, counts: impl Fn(RunningScrub) -> bool) -> BTreeSet<DeviceId> {
    let mut taken = BTreeSet::new();
    let counted = running(view).into_iter().filter(|(.., run)| counts(*run));
    for (id, copyset, run) in counted.filter(|(.., run)| may_run(view, *run)) {
        let voters = copyset.voters.iter().copied();
        taken.extend(voters.filter(|voter| has_pending_read(view, *voter, id, run)));
    }
    taken
}

/// Begins what it can without chunkservers that are taken, or that the oldest copyset waits for.
fn begin(mut taken: BTreeSet<DeviceId>, candidates: Vec<(CopysetId, &Copyset)>) -> Vec<Kind> {
    let mut waits = false;
    let mut begins = Vec::new();
    for (id, copyset) in candidates {
        if !copyset.voters.iter().any(|voter| taken.contains(voter)) {
            begins.push(Kind::BeginScrub(id.0));
        } else if std::mem::replace(&mut waits, true) {
            // Only the first one that waits: it begins when those that read have ended, and
            // then another one is the first.
            continue;
        }
        taken.extend(&copyset.voters);
    }
    begins
}

/// Copysets that could begin now, in the order in which they should.
fn candidates(view: ClusterView<'_>) -> Vec<(CopysetId, &Copyset)> {
    let (state, open) = (view.state, is_open(view));
    let mut found = Vec::new();
    for (id, copyset) in &state.copysets {
        let scrub = state.scrubs.copysets.get(id);
        let wanted = is_requested(view, *id) || open && is_due(view, *id);
        let settled = state.pools[&copyset.pool].stores_volumes()
            && copyset.active
            && copyset.joining.is_none()
            && view.condition(*id, copyset) == Condition::Healthy;
        if wanted && settled && scrub.is_none_or(|scrub| scrub.running.is_none()) {
            let last = scrub.and_then(|scrub| scrub.last.as_ref());
            let began = last.map_or(0, |last| last.began_unix_ms);
            found.push(((began, *id), copyset));
        }
    }
    found.sort_unstable_by_key(|(rank, _)| *rank);
    found.into_iter().map(|((_, id), copyset)| (id, copyset)).collect()
}

/// What a device is told of the scrubs of its replicas.
pub fn scrub_orders(view: ClusterView<'_>, device: DeviceId) -> Vec<ScrubOrder> {
    let own = running(view).into_iter().filter(|(_, copyset, _)| copyset.voters.contains(&device));
    let own: Vec<_> = own.collect();
    let walks = own
        .iter()
        .filter(|(id, _, run)| may_run(view, *run) && has_pending_read(view, device, *id, *run));
    // Where a window has opened there may be several.
    let walk = walks.min_by_key(|(.., run)| (!run.requested, run.number)).map(|(id, ..)| *id);
    let is_throttled = |run: RunningScrub| !run.requested && view.state.scrubs.schedule.is_none();
    let order = |(id, copyset, run): (CopysetId, &Copyset, RunningScrub)| ScrubOrder {
        copyset: id.0,
        number: run.number,
        walk: walk == Some(id),
        period_secs: if is_throttled(run) { READ_PERIOD.as_secs() } else { 0 },
        digest: may_run(view, run) && wants_digest(view, device, id, copyset, run),
    };
    own.into_iter().map(order).collect()
}

/// Once all have read their replicas, so that what was damaged is repaired. Not before the end is
/// noted: digests that are there already are then at one index.
fn wants_digest(
    view: ClusterView<'_>,
    device: DeviceId,
    id: CopysetId,
    copyset: &Copyset,
    run: RunningScrub,
) -> bool {
    let leads = view.soft_state.leader_of(id, view.now).is_some_and(|(leader, _)| leader == device);
    let owed = copyset.voters.iter().any(|voter| has_pending_read(view, *voter, id, run));
    // A digest of which one voter does not hear is of no use.
    let healthy = view.condition(id, copyset) == Condition::Healthy;
    leads && healthy && !owed && plan_end(view, id, copyset, run).is_none()
}

#[cfg(test)]
mod tests;
