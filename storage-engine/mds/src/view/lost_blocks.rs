//! The corrupt blocks without an intact replica, as the chunkservers report them.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::feature_level::Feature;
use curve_api::proto;
use curve_types::{CopysetId, DeviceId, VolumeId};

use super::ClusterView;
use crate::log::WireId;
use crate::state::Volume;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LostBlock {
    pub volume: VolumeId,
    pub chunk: u32,
    pub block: u32,
}

/// Has only the devices that report some.
#[derive(Clone, Debug, Default)]
pub struct LostBlocks(BTreeMap<DeviceId, BTreeMap<CopysetId, Vec<LostBlock>>>);

impl LostBlocks {
    pub fn on_report(&mut self, device: DeviceId, reported: Vec<proto::LostBlock>) {
        self.0.remove(&device);
        for proto::LostBlock { copyset, volume_id, chunk, block } in reported {
            let Some(volume) = VolumeId::from_wire(&volume_id) else { continue };
            let blocks = self.0.entry(device).or_default().entry(CopysetId(copyset)).or_default();
            blocks.push(LostBlock { volume, chunk, block });
        }
    }
}

/// The blocks that the servers that are up report, each once.
pub fn reported(view: ClusterView<'_>) -> BTreeMap<CopysetId, BTreeSet<LostBlock>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    let up = view.soft_state.lost_blocks.0.iter().filter(|(device, _)| view.is_up(**device));
    for (device, copysets) in up {
        for (id, blocks) in copysets {
            if view.state.copysets.get(id).is_some_and(|copyset| copyset.is_on(*device)) {
                all.entry(*id).or_default().extend(blocks);
            }
        }
    }
    all
}

/// The chunks of a file system's data volume that have a lost block.
pub fn damaged_chunks(view: ClusterView<'_>, file_system: &Volume) -> Vec<u32> {
    let data = view.state.volumes.data_volume(file_system);
    let own = reported(view).into_values().flatten().filter(|lost| Some(lost.volume) == data);
    Vec::from_iter(BTreeSet::from_iter(own.map(|lost| lost.chunk)))
}

/// Whether the reports contradict the copyset's last scrub. Another scrub then stores a new loss,
/// finds the blocks that a restart has forgotten, or ends the warning about overwritten ones.
pub fn needs_scrub(view: ClusterView<'_>, id: CopysetId) -> bool {
    let Some(copyset) = view.state.copysets.get(&id) else { return false };
    let Some(last) = view.state.scrubs.get(&id).and_then(|scrub| scrub.last.as_ref()) else {
        return false;
    };
    let mut reports = copyset.voters.iter().filter_map(|it| view.soft_state.lost_blocks.0.get(it));
    match reports.any(|copysets| copysets.contains_key(&id)) {
        true => last.total(|found| found.lost + found.unrepaired) == 0,
        false => last.lost() > 0 && view.state.has_feature(Feature::DamageReports),
    }
}
