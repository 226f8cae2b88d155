//! Finds the replicas near a session's node, from which it may read instead of from the leaders.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::NearDevices;
use curve_types::{DeviceId, SessionId, VolumeId};

use super::ClusterView;
use crate::log::WireId;
use crate::state::Device;

/// `None` unless the session is the volume's only writer. `node_zones` are as the operator reported.
pub fn near_devices(
    view: ClusterView<'_>,
    node_zones: &BTreeMap<String, String>,
    id: VolumeId,
    session: SessionId,
) -> Option<NearDevices> {
    let state = view.state;
    let volume = state.volumes.get(&id)?;
    let session = volume.sessions.get(&session).filter(|it| !it.shared && !it.read_only)?;
    let host = session.node.split_once(".cli_").map(|(host, _)| host);
    let host = host.or(session.node.strip_suffix(".cli")).unwrap_or(&session.node);
    let on_host = state.devices.values().find(|it| it.host == host && it.has_zone());
    let zone = on_host.map(|it| &it.zone).or(node_zones.get(host));
    let copysets = state.copysets.with_data(id, volume);
    let mut voters =
        BTreeSet::from_iter(copysets.iter().flat_map(|id| &state.copysets[id].voters).copied());
    voters.retain(|id| view.is_up(*id) && view.slow(*id).is_none());
    let select = |is_near: &dyn Fn(&Device) -> bool| {
        let near = voters.iter().filter(|id| state.devices.get(id).is_some_and(is_near));
        near.copied().map(DeviceId::to_wire).collect()
    };
    Some(NearDevices {
        same_host: select(&|it| it.host == host),
        same_zone: select(&|it| Some(&it.zone) == zone),
    })
}
