//! Scrub scheduling: which copysets to scrub next, the orders for their chunkservers, and when a
//! scrub is complete. A chunkserver reads one replica at a time. Requested scrubs go first, then
//! the copyset whose last scrub is oldest.
//!
//! A metaserver reads its replica by computing the digest, so there the digest is ordered first.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_api::proto::{ScrubOrder, ScrubReport};
use curve_types::{CopysetId, DeviceId};

use crate::log::{self, WireId, command::Kind};
use crate::state::{Copyset, RunningScrub, Scheduler};
use crate::view::{ClusterView, Condition, lost_blocks};

/// A copyset is due this long after its last scrub began: short compared with the time in which the
/// other copies of a block become corrupt.
pub const PERIOD: Duration = Duration::from_secs(7 * DAY);
/// Without a schedule, a chunkserver spreads reading all of its data over this time. The load is
/// low (3.4 MiB/s per TiB), and half of `PERIOD` remains for waiting on other chunkservers.
const READ_PERIOD: Duration = Duration::from_secs(7 * DAY / 2);
const DAY: u64 = 24 * 3600;

/// Finishes completed scrubs and starts new ones.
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

/// Whether periodic scrubs may run now.
pub fn is_open(view: ClusterView<'_>) -> bool {
    let schedule = view.state.scrubs.schedule();
    schedule.is_none_or(|schedule| schedule.is_open(view.now_unix_ms / 1000))
}

/// Whether a periodic scrub of the copyset is due.
pub fn is_due(view: ClusterView<'_>, id: CopysetId) -> bool {
    let scrubs = &view.state.scrubs;
    // Shorten the period by the window, so that a scrub begun late in a weekly window is due when
    // the next one opens. A window longer than a day leaves time to catch up.
    let window = scrubs.schedule().map_or(0, |schedule| schedule.window_secs.min(DAY));
    let period = PERIOD.as_secs().saturating_sub(window) * 1000;
    let last = scrubs.get(&id).and_then(|scrub| scrub.last.as_ref());
    last.is_none_or(|last| view.now_unix_ms.saturating_sub(last.began_unix_ms) >= period)
        || lost_blocks::needs_scrub(view, id)
}

/// The voter's latest report on scrub `number`.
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
    let scrubs = view.state.scrubs.iter();
    let running =
        scrubs.filter_map(|(id, scrub)| Some((*id, view.state.copysets.get(id)?, scrub.running?)));
    running.collect()
}

/// Whether a started scrub may make progress now.
fn may_run(view: ClusterView<'_>, run: RunningScrub) -> bool {
    !is_paused(view) && (run.requested || is_open(view))
}

/// Whether the voter has not yet reported reading its whole replica.
fn has_pending_read(
    view: ClusterView<'_>,
    voter: DeviceId,
    id: CopysetId,
    run: RunningScrub,
) -> bool {
    !report(view, voter, id, run.number).is_some_and(|report| report.ended)
}

/// Ends the scrub once every voter has read its replica and all have a digest at the same log
/// index.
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
    // Requested scrubs preempt periodic ones.
    let mut begins = begin(busy_devices(view, |run| run.requested), requested);
    if begins.is_empty() {
        begins = begin(busy_devices(view, |_| true), due);
    }
    begins
}

fn is_requested(view: ClusterView<'_>, id: CopysetId) -> bool {
    view.state.scrubs.get(&id).is_some_and(|scrub| scrub.requested)
}

/// Chunkservers that are reading for a scrub selected by `counts`.
fn busy_devices(
    view: ClusterView<'_>,
    counts: impl Fn(RunningScrub) -> bool,
) -> BTreeSet<DeviceId> {
    let mut taken = BTreeSet::new();
    let counted = running(view).into_iter().filter(|(.., run)| counts(*run));
    for (id, copyset, run) in counted.filter(|(.., run)| may_run(view, *run)) {
        let voters = copyset.voters.iter().copied();
        taken.extend(voters.filter(|voter| has_pending_read(view, *voter, id, run)));
    }
    taken
}

/// Starts each candidate whose chunkservers are neither busy nor reserved by the first blocked
/// candidate.
fn begin(mut taken: BTreeSet<DeviceId>, candidates: Vec<(CopysetId, &Copyset)>) -> Vec<Kind> {
    let mut waits = false;
    let mut begins = Vec::new();
    for (id, copyset) in candidates {
        if !copyset.voters.iter().any(|voter| taken.contains(voter)) {
            begins.push(Kind::BeginScrub(id.0));
        } else if std::mem::replace(&mut waits, true) {
            // Only the first blocked candidate reserves its chunkservers. It starts when they
            // finish, and then the next one reserves.
            continue;
        }
        taken.extend(&copyset.voters);
    }
    begins
}

/// Copysets eligible for a scrub now, oldest scrub first.
fn candidates(view: ClusterView<'_>) -> Vec<(CopysetId, &Copyset)> {
    let (state, open) = (view.state, is_open(view));
    let mut found = Vec::new();
    for (id, copyset) in state.copysets.iter() {
        let scrub = state.scrubs.get(id);
        let wanted = is_requested(view, *id) || open && is_due(view, *id);
        let settled = copyset.active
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

/// Scrub orders for the replicas on a device.
pub fn scrub_orders(view: ClusterView<'_>, device: DeviceId) -> Vec<ScrubOrder> {
    let own = running(view).into_iter().filter(|(_, copyset, _)| copyset.voters.contains(&device));
    let walk = next_read(view, device);
    let is_throttled = |id: CopysetId, run: RunningScrub| {
        let is_urgent = run.requested || lost_blocks::needs_scrub(view, id);
        !is_urgent && view.state.scrubs.schedule().is_none()
    };
    let order = |(id, copyset, run): (CopysetId, &Copyset, RunningScrub)| ScrubOrder {
        copyset: id.0,
        number: run.number,
        walk: walk == Some(id),
        period_secs: if is_throttled(id, run) { READ_PERIOD.as_secs() } else { 0 },
        digest: may_run(view, run) && wants_digest(view, device, id, copyset, run),
    };
    own.map(order).collect()
}

/// The replica that a device reads now.
fn next_read(view: ClusterView<'_>, device: DeviceId) -> Option<CopysetId> {
    let walks = running(view).into_iter().filter(|(id, copyset, run)| {
        copyset.voters.contains(&device)
            && may_run(view, *run)
            && has_pending_read(view, device, *id, *run)
    });
    // Several scrubs may be runnable when a window opens.
    walks.min_by_key(|(.., run)| (!run.requested, run.number)).map(|(id, ..)| id)
}

/// Whether to order a digest: only after all voters have read their replicas, so that corrupt
/// blocks are repaired, and only until all have a digest at the same index. Metaservers must instead
/// be free to read this copyset.
fn wants_digest(
    view: ClusterView<'_>,
    device: DeviceId,
    id: CopysetId,
    copyset: &Copyset,
    run: RunningScrub,
) -> bool {
    let leads = view.soft_state.leader_of(id, view.now).is_some_and(|(leader, _)| leader == device);
    let stores_volumes = view.state.pools[&copyset.pool].stores_volumes();
    let owed = copyset.voters.iter().any(|voter| {
        has_pending_read(view, *voter, id, run)
            && (stores_volumes || next_read(view, *voter) != Some(id))
    });
    // A digest is useless if one voter misses it.
    let healthy = view.condition(id, copyset) == Condition::Healthy;
    // A new digest would replace the one that the faster voters already have.
    let mut reports =
        copyset.voters.iter().filter_map(|voter| report(view, *voter, id, run.number));
    let is_digesting = reports.any(|report| report.is_digesting);
    leads && healthy && !owed && !is_digesting && plan_end(view, id, copyset, run).is_none()
}

#[cfg(test)]
mod tests;
