//! Finds the restores and exports whose process has been killed, so that their data holds no space and no quota.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_api::file::is_export_name;
use curve_api::policy::is_staging_volume;
use curve_api::proto::Origin;
use curve_types::{SessionId, VolumeId};
use tokio::time::{Instant, sleep};

use crate::log::{WireId, command::Kind};
use crate::node::Node;
use crate::state::Volume;
use crate::view::{ClusterView, SESSION_LEASE};

/// Follows the end of a restore's lease, so that a short pause does not void hours of download.
const GRACE: Duration = Duration::from_secs(30);
const PERIOD: Duration = Duration::from_secs(2);

fn is_silent(view: ClusterView<'_>, session: SessionId) -> bool {
    view.soft_state.session_age(session, view.now) > SESSION_LEASE + GRACE
}

/// Deletes the staging volumes that stay unused. Runs in the leader until it is dropped.
pub async fn delete_staging_volumes(node: &Node) {
    let mut unused_since = BTreeMap::<VolumeId, Instant>::new();
    loop {
        sleep(PERIOD).await;
        let unused = node.with_view(unused_staging_volumes);
        unused_since.retain(|id, _| unused.contains(id));
        for id in unused {
            if unused_since.entry(id).or_insert_with(Instant::now).elapsed() > GRACE {
                let failure = node.command(Kind::DeleteStagingVolume(id.to_wire())).await.err();
                let error = failure.as_ref().map(tonic::Status::message);
                tracing::warn!(volume = %id, error, "deleting the volume of a killed restore");
            }
        }
    }
}

fn unused_staging_volumes(view: ClusterView<'_>) -> Vec<VolumeId> {
    let is_unused = |(_, volume): &(VolumeId, &Volume)| {
        view.state.has_feature(Feature::RecordedRestores)
            && is_staging_volume(&volume.name)
            && volume.publications.is_empty()
            && !volume.sessions.keys().any(|id| view.soft_state.is_live(*id, view.now))
    };
    let staging = view.state.volumes.blocks_after("restoring-");
    let staging = staging.take_while(|(_, volume)| volume.name.starts_with("restoring-"));
    staging.filter(is_unused).map(|(id, _)| id).collect()
}

/// The restores of directories whose session is still open, but silent.
pub fn abandoned_directories(view: ClusterView<'_>, file_system: &Volume) -> Vec<Origin> {
    let is_abandoned = |origin: &&Origin| {
        let session = SessionId(origin.session);
        file_system.sessions.contains_key(&session) && is_silent(view, session)
    };
    file_system.origins.iter().filter(is_abandoned).cloned().collect()
}

/// The silent sessions of exports, each with the name that it shares with its snapshot.
pub fn killed_exports(view: ClusterView<'_>, file_system: &Volume) -> BTreeMap<u64, String> {
    let sessions = file_system
        .sessions
        .iter()
        .filter(|(id, session)| is_export_name(&session.node) && is_silent(view, **id));
    sessions.map(|(id, session)| (id.0, session.node.clone())).collect()
}
