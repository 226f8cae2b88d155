//! Starts and continues the forced recoveries that an administrator requests.

use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::RecoverCopysetsRequest;
use curve_types::{CopysetId, DeviceId};
use tonic::Status;

use crate::log::{self, WireId, command::Kind};
use crate::node::Node;
use crate::plan::{
    is_recovery_under_way, plan_continuation, plan_recovery, plan_recovery_from,
    plan_repeated_split, recovery_command, source_of,
};
use crate::view::ClusterView;

/// The interval at which a forced recovery looks for a new heartbeat of its survivors.
const SURVIVOR_POLL: Duration = Duration::from_millis(100);

/// The recovery of one copyset.
struct Recovery {
    copyset: CopysetId,
    /// The device with the data from which the copyset continues.
    survivor: DeviceId,
    commands: Vec<Kind>,
}

impl Recovery {
    fn from_replica(view: ClusterView<'_>, recover: log::RecoverCopyset) -> Self {
        Self {
            copyset: CopysetId(recover.copyset),
            survivor: DeviceId::from_wire(&recover.survivor).unwrap_or_default(),
            commands: vec![recovery_command(view, recover)],
        }
    }

    /// `None` if the split is being repeated already, or has just been.
    fn from_source(view: ClusterView<'_>, copyset: CopysetId) -> Result<Option<Self>, String> {
        if view.state.copysets.repeating_parent(copyset).is_some() || view.is_newly_split(copyset) {
            return Ok(None);
        }
        let parent = source_of(view, copyset).ok_or_else(|| {
            format!("copyset {copyset} has a running replica, or no other copyset has its data")
        })?;
        let (survivor, repeat) = plan_repeated_split(view, copyset, parent)?;
        Ok(Some(Self { copyset, survivor, commands: vec![Kind::RepeatSplit(repeat)] }))
    }
}

pub(super) async fn start(node: Arc<Node>, request: RecoverCopysetsRequest) -> Result<(), Status> {
    let RecoverCopysetsRequest { copysets, continued, survivor, from_source } = request;
    let plan = |view: ClusterView<'_>| -> Result<Vec<Recovery>, String> {
        // Requests are retried, so skip copysets whose recovery is already running.
        let due = copysets.iter().filter(|id| !is_running_from(view, CopysetId(**id), &survivor));
        let stalled = continued.iter().filter_map(|id| plan_continuation(view, CopysetId(*id)));
        let started = due.map(|id| match survivor.is_empty() {
            true => plan_recovery(view, CopysetId(*id)),
            false => plan_recovery_from(view, CopysetId(*id), &survivor),
        });
        let mut planned = Vec::new();
        for recover in started.chain(stalled.map(Ok)) {
            planned.push(Recovery::from_replica(view, recover?));
        }
        if from_source != 0 {
            planned.extend(Recovery::from_source(view, CopysetId(from_source))?);
        }
        Ok(planned)
    };
    // Plan all recoveries first, so that none starts if one is impossible.
    let asked = node.now();
    let (planned, _planning) = loop {
        let planning = node.planning.lock().await;
        // A server counts as up for a few seconds after it has stopped. Recovering from it
        // would discard the replicas that are still running.
        let confirmed = node.with_view(|view| {
            let planned = plan(view)?;
            let is_running = |recovery: &Recovery| {
                view.soft_state.devices.get(&recovery.survivor).is_some_and(|seen| seen.at >= asked)
            };
            Ok::<_, String>(planned.iter().all(is_running).then_some(planned))
        });
        if let Some(planned) = confirmed.map_err(Status::failed_precondition)? {
            break (planned, planning);
        }
        drop(planning);
        tokio::time::sleep(SURVIVOR_POLL).await;
    };
    for Recovery { copyset, survivor, commands } in planned {
        tracing::warn!(%copyset, %survivor, "forcing copyset recovery from a single replica");
        for command in commands {
            node.command(command).await?;
        }
    }
    Ok(())
}

/// Whether a recovery is under way from `server`, or from any server if that is empty.
fn is_running_from(view: ClusterView<'_>, id: CopysetId, server: &str) -> bool {
    let survivor = || view.state.devices.get(view.state.copysets.get(&id)?.voters.first()?);
    is_recovery_under_way(view, id)
        && (server.is_empty() || survivor().is_some_and(|it| it.name == server))
}
