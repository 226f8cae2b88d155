//! Builds the reply to `curve copyset list`. Pure.

use curve_api::proto::{CopysetStatus, Health, ReplicaStatus};
use curve_types::{CopysetId, DeviceId};

use crate::log::WireId;
use crate::plan::{
    candidate_names, is_recovery_pending, plan_recovery, plan_repeated_split, source_of,
};
use crate::state::{Copyset, Device};
use crate::view::{ClusterView, Condition};

pub fn copyset_statuses(view: ClusterView<'_>) -> Vec<CopysetStatus> {
    view.state.copysets.iter().map(|(id, copyset)| status(view, *id, copyset)).collect()
}

fn status(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> CopysetStatus {
    let name = |device: DeviceId| {
        let found: Option<&Device> = view.state.devices.get(&device);
        found.map_or_else(|| device.to_string(), |device| device.name.clone())
    };
    let leader = view.soft_state.leader_of(id, view.now).map(|(leader, _)| leader);
    let replica = |voter: &DeviceId| ReplicaStatus {
        name: name(*voter),
        up: view.is_up(*voter),
        leader: leader == Some(*voter),
    };
    let health = match view.shown_condition(id, copyset) {
        Condition::Healthy => Health::Ok,
        Condition::Degraded { .. } => Health::Warn,
        Condition::Unavailable => Health::Error,
    };
    let source = (health == Health::Error).then(|| source_of(view, id)).flatten();
    let can_split = |parent: CopysetId| {
        let found = &view.state.copysets[&parent];
        found.splitting == Some(id) && view.valid_leader_of(parent, found).is_some()
    };
    let (survivor, irrecoverable) = match source {
        Some(parent) if can_split(parent) => (None, None),
        Some(parent) => (None, plan_repeated_split(view, id, parent).err()),
        None if health != Health::Error => (None, None),
        None => match plan_recovery(view, id) {
            Ok(recover) => (DeviceId::from_wire(&recover.survivor).map(name), None),
            Err(why) => (None, Some(why)),
        },
    };
    CopysetStatus {
        id: id.0,
        pool: view.state.pools[&copyset.pool].name.clone(),
        shards: copyset.shards.len(),
        health: health.into(),
        replicas: view.state.possible_leaders(copyset).iter().map(replica).collect(),
        survivor: survivor.unwrap_or_default(),
        irrecoverable: irrecoverable.unwrap_or_default(),
        candidates: if health == Health::Error { candidate_names(view, id) } else { Vec::new() },
        recovery_pending: is_recovery_pending(view, id, copyset),
        source_copyset: source.unwrap_or_default().0,
    }
}
