//! Plans the moves to other pools: which ones get an attempt, and which must be unsealed or cancelled.

use curve_types::VolumeId;

use super::local::has_failed_to_form;
use crate::log::{self, Empty, WireId, command, move_step::Kind};
use crate::state::{Move, Volume};
use crate::view::ClusterView;
use crate::view::local_volumes::{is_unavailable, loss};

pub fn step_command(volume: VolumeId, moving: Move, kind: Kind) -> command::Kind {
    let (volume_id, target_id) = (volume.to_wire(), moving.target.to_wire());
    command::Kind::MoveStep(log::MoveStep {
        volume_id,
        target_id,
        round: moving.round,
        kind: Some(kind),
    })
}

/// Cancels a move that has lost a local disk, and ends a seal that no attempt is using.
pub fn plan_interruptions(view: ClusterView<'_>) -> impl Iterator<Item = command::Kind> {
    let is_lost = move |it: &Volume| loss(view, it).is_some() || has_failed_to_form(view, it);
    view.state.volumes.moving().filter_map(move |(id, volume, moving, target)| {
        let is_switching =
            view.soft_state.moves.get(&moving.target).is_some_and(|it| it.is_switching);
        if is_lost(volume) || is_lost(target) {
            return Some(step_command(id, moving, Kind::Cancel(Empty {})));
        }
        let is_abandoned = volume.seal.is_closed() && !is_switching;
        is_abandoned.then(|| step_command(id, moving, Kind::Unseal(Empty {})))
    })
}

/// The volumes whose move can continue, with their targets.
pub fn due(view: ClusterView<'_>) -> Vec<(VolumeId, VolumeId)> {
    let all = view.state.volumes.moving().filter(|(_, volume, _, target)| {
        let is_sealed = volume.seal.is_closed() || volume.is_unsealing;
        let is_ready = !is_sealed && volume.restoring.is_none();
        is_ready && !is_unavailable(view, volume) && !is_unavailable(view, target)
    });
    all.map(|(id, _, moving, _)| (id, moving.target)).collect()
}
