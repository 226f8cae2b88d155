//! Lists the background work that is due, so that `view::delays` can time it, and turns on the
//! metadata copies that were never set up.

use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{CopySchedule, PolicyChange};
use curve_types::VolumeId;

use super::scrub::{is_due, is_paused};
use crate::log::{self, WireId, command::Kind};
use crate::state::{State, Volume};
use crate::view::ClusterView;
use crate::view::delays::DueWork;
use crate::view::latest_copy::outdated_copies;

pub fn due_work(view: ClusterView<'_>) -> Vec<DueWork> {
    let (state, mut due) = (view.state, Vec::new());
    let unready = state.pools.keys().filter(|id| state.capacity().check_ready(**id).is_err());
    due.extend(unready.map(|id| DueWork::PoolSetup(*id)));
    for &copyset in state.copysets.keys().filter(|id| !is_paused(view) && is_due(view, **id)) {
        let last = state.scrubs.get(&copyset).and_then(|scrub| scrub.last.as_ref());
        due.push(DueWork::Scrub { copyset, last_unix_ms: last.map_or(0, |it| it.began_unix_ms) });
    }
    let file_systems = state.volumes.file_systems_after("");
    due.extend(file_systems.filter_map(|(id, volume)| due_metadata_copy(view, id, volume)));
    due.extend(outdated_copies(view).map(|(device, stored)| DueWork::StateCopy { device, stored }));
    let keys = view.soft_state.keys.iter().filter(|keys| !keys.rotation_waiting_for.is_empty());
    due.extend(keys.map(|_| DueWork::ClusterKeySwitch));
    due
}

pub fn due_metadata_copy(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> Option<DueWork> {
    let policy = volume.policy()?;
    let (schedule, last) = (policy.active_copies()?, policy.last_copy());
    let since_unix_ms = last.map_or(volume.created_unix_ms, |last| last.created_unix_ms);
    let is_due = view.now_unix_ms.saturating_sub(since_unix_ms) / 1000 >= schedule.every_secs;
    is_due.then(|| DueWork::MetadataCopy { file_system: id, last: last.map_or(0, |it| it.number) })
}

/// Gives the default schedule to each file system that has a bucket and never had a schedule: it got
/// the bucket after its creation, or predates feature level 2.
pub fn plan_default_copies(state: &State) -> Vec<Kind> {
    let is_unset = |(_, volume): &(VolumeId, &Volume)| {
        volume.bucket().is_some() && volume.policy().is_none_or(|policy| policy.copies.is_none())
    };
    let set = |(id, volume): (VolumeId, &Volume)| {
        let schedule = CopySchedule::default_for(state.volumes.data_volume(volume).is_some());
        let change = Some(Box::new(PolicyChange { kind: Some(Change::Copies(schedule)) }));
        Kind::ChangePolicy(log::ChangePolicy { volume_id: id.to_wire(), change, source: None })
    };
    state.volumes.file_systems_after("").filter(is_unset).map(set).collect()
}
