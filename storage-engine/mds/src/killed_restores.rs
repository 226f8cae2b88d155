//! Finds the restores whose process has been killed, so that their data holds no space and no quota.

use std::time::Duration;

use curve_types::{SessionId, VolumeId};
use curve_wire::policy::is_staging_volume;
use curve_wire::proto::Origin;

use crate::log::{self, WireId, command::Kind};
use crate::state::Volume;
use crate::view::ClusterView;

/// Two leases, so that a short pause does not void hours of download.
const SILENCE_MAX: Duration = Duration::from_secs(60);

fn is_silent(view: ClusterView<'_>, session: SessionId) -> bool {
    view.soft_state.session_age(session, view.now) > SILENCE_MAX
}

/// Deletes the staging volumes that only a silent restore has attached.
pub fn plan_deletions(view: ClusterView<'_>) -> impl Iterator<Item = Kind> {
    let is_abandoned = move |(_, volume): &(VolumeId, &Volume)| {
        let mut sessions = volume.sessions.iter();
        is_staging_volume(&volume.name)
            && volume.publications.is_empty()
            && !volume.sessions.is_empty()
            && sessions.all(|(id, it)| it.node.contains("restore.") && is_silent(view, *id))
    };
    let staging = view.state.volumes.blocks_after("restoring-");
    let staging = staging.take_while(|(_, volume)| volume.name.starts_with("restoring-"));
    staging.filter(is_abandoned).map(|(id, _)| {
        Kind::DeleteVolume(log::DeleteVolume { volume_id: id.to_wire(), ..Default::default() })
    })
}

/// The restores of directories whose session is still open, but silent.
pub fn abandoned_directories(view: ClusterView<'_>, file_system: &Volume) -> Vec<Origin> {
    let is_abandoned = |origin: &&Origin| {
        let session = SessionId(origin.session);
        file_system.sessions.contains_key(&session) && is_silent(view, session)
    };
    file_system.origins.iter().filter(is_abandoned).cloned().collect()
}
