//! Background work of a host: heartbeats, log purging, write limits, completing interrupted
//! membership changes, recording commits, repairing logs, closing unused connections, and updating
//! gauges.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_types::CopysetId;
use futures::future::join_all;
use openraft::ServerState;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::Host;
use super::catch_up::{plan_holds, throttle_writers};
use super::children::start_children;
use super::corruption::repair_reported_logs;
use crate::core::GroupCore;
use crate::group::change::finish_joint_change;
use crate::peers::Lane;

/// Interval of `run_periodic`.
const PERIODIC_INTERVAL: Duration = Duration::from_secs(1);
/// A purge keeps `1 / KEPT_DIVISOR` of the store's purge threshold (in entries) in each log, for
/// members that lag slightly.
const KEPT_DIVISOR: u64 = 128;
/// Minimum interval between purges; the store's requests in between are coalesced.
const PURGE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which write limits are adjusted while there are any.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn start(host: &Arc<Host>) {
    let pressure = Arc::new(Notify::new());
    let pressed = pressure.clone();
    host.shared.store.on_wal_pressure(Box::new(move || pressed.notify_one()));
    let (damaged, reports) = mpsc::channel(1);
    let tasks = [
        tokio::spawn(send_heartbeats(Arc::downgrade(host))),
        tokio::spawn(run_periodic(Arc::downgrade(host), pressure.clone(), damaged)),
        tokio::spawn(purge_on_pressure(Arc::downgrade(host), pressure)),
        tokio::spawn(adjust_write_limits(Arc::downgrade(host), host.catch_up_changed.clone())),
        tokio::spawn(start_children(Arc::downgrade(host), host.shared.children.clone())),
        tokio::spawn(repair_reported_logs(Arc::downgrade(host), reports)),
    ];
    let handles = tasks.iter().map(tokio::task::JoinHandle::abort_handle);
    host.tasks.lock().extend(handles);
}

/// Sends the heartbeats of all groups led by this host together. Separate timers would each wake
/// this process and its peers, and wake-ups are the main cost of an idle group.
async fn send_heartbeats(host: Weak<Host>) {
    loop {
        let Some(host) = host.upgrade() else { return };
        let (interval, groups) = (host.shared.timing.heartbeat, host.all());
        drop(host);
        let next = Instant::now() + interval;
        let led =
            groups.iter().filter(|core| core.with_metrics(|m| m.state == ServerState::Leader));
        // A heartbeat fails only if the replica has failed, which is reported elsewhere.
        let beats = led.map(|core| async move { core.raft.trigger().heartbeat().await });
        // The timeout keeps a stuck group from delaying the others.
        let _ = timeout_at(next, join_all(beats)).await;
        sleep_until(next).await;
    }
}

async fn run_periodic(host: Weak<Host>, pressure: Arc<Notify>, damaged: mpsc::Sender<CopysetId>) {
    loop {
        tokio::time::sleep(PERIODIC_INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        let groups = host.all();
        let me = host.shared.device;
        let members: BTreeSet<_> =
            groups.iter().flat_map(|core| core.members()).filter(|id| *id != me).collect();
        host.shared.peers.retain(&members);
        // Keep a connection to every member, so that votes and probes need not dial.
        for device in members {
            host.shared.peers.link(device, Lane::Control);
        }
        let leaders = groups.iter().filter(|core| core.leadership.borrow().is_leader).count();
        host.shared.metrics.leaders.set(leaders as i64);
        let incomplete = groups.iter().filter(|core| core.group.lost_tail().is_some()).count();
        host.shared.metrics.incomplete.set(incomplete as i64);
        host.shared.metrics.groups.set(groups.len() as i64);
        // Entries retained for a lagging follower at the last purge may be purgeable by now.
        if host.shared.store.usage().log_sixteenths() >= 8 || host.shared.wal_admission.is_urgent()
        {
            pressure.notify_one();
        }
        groups.iter().for_each(|core| core.group.flush_committed());
        // While a repair is waiting, further reports stay in the store.
        if let Ok(permit) = damaged.try_reserve()
            && let Some(group) =
                host.shared.store.groups().iter().find(|it| it.take_damage_report())
        {
            permit.send(group.id());
        }
        groups.iter().for_each(finish_joint_change);
        groups.iter().for_each(|core| core.snapshots.expire(|| core.replica.applied()));
    }
}

async fn adjust_write_limits(host: Weak<Host>, changed: Arc<Notify>) {
    loop {
        let Some(host) = host.upgrade() else { return };
        let throttled = throttle_writers(&host.all());
        host.shared.metrics.throttled.set(throttled as i64);
        drop(host);
        let interval = if throttled > 0 { THROTTLE_INTERVAL } else { PERIODIC_INTERVAL };
        let _ = timeout(interval, changed.notified()).await;
    }
}

/// Purges applied entries from all logs when the store needs WAL space. Each log keeps a few,
/// and a leader also keeps those that `catch_up` holds for other members.
///
/// While space allows, a group that was split keeps its log until a majority has the child group: a
/// member that receives a snapshot instead of the split entry does not create the child.
async fn purge_on_pressure(host: Weak<Host>, pressure: Arc<Notify>) {
    loop {
        pressure.notified().await;
        let Some(host) = host.upgrade() else { return };
        let urgent = host.shared.wal_admission.is_urgent();
        let keep = if urgent { 0 } else { host.shared.store.log_pressure_entries() / KEPT_DIVISOR };
        let mut groups = host.all();
        if !urgent {
            let unconfirmed = groups.iter().filter_map(|core| core.unconfirmed_split());
            let splits: Vec<_> = unconfirmed.chain(host.shared.children.splits()).collect();
            groups.retain(|core| !splits.iter().any(|entry| core.group.holds(*entry)));
        }
        let holds = groups.iter().zip(plan_holds(&groups));
        let purged = join_all(holds.map(|(core, hold)| purge(core, keep, hold))).await;
        if !purged.contains(&true) {
            continue;
        }
        host.shared.store.checkpoint(Box::new(|result| {
            if let Err(error) = result {
                let error = curve_wire::with_causes(&error);
                tracing::error!(error, "checkpoint to free WAL space failed");
            }
        }));
        drop(host);
        tokio::time::sleep(PURGE_INTERVAL).await;
    }
}

/// Keeps the last `keep` applied entries, and all from `hold` on. Returns whether a purge was
/// requested.
async fn purge(core: &Arc<GroupCore>, keep: u64, hold: Option<u64>) -> bool {
    let Some(applied) = core.replica.applied() else { return false };
    let first_kept = (applied.index + 1).saturating_sub(keep).min(hold.unwrap_or(u64::MAX));
    let Some(upto) = first_kept.checked_sub(1) else { return false };
    core.request_purge(upto).await
}
