//! The steps that move a block volume to another pool. `leader::moves` takes them.
//!
//! Each *round* takes a snapshot, and copies its differences from the previous one to the *target*. The
//! last round begins by sealing the volume, which stops its IO. Then one log entry, the *switch*,
//! exchanges the locations of the volume and the target. Until that entry only the old location is
//! valid, and afterwards only the new one. Existing snapshots and clones stay where they are.

use std::collections::BTreeSet;

use curve_types::{PoolId, VolumeId};
use curve_wire::chunk::Seal;

use super::{Volume, VolumeKind, Volumes};
use crate::log::{self, move_step::Kind};
use crate::state::refusal::{Applied, Reason, Refusal, done, invalid, volume_id};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub target: VolumeId,
    /// Counts the rounds that have begun.
    pub round: u64,
    /// The snapshot of the last finished round.
    pub base: Option<VolumeId>,
    /// That of the running round. An interrupted round continues with the same snapshot, because the
    /// target has some of its blocks.
    pub snapshot: Option<VolumeId>,
    /// The running round has copied all chunks below this index.
    pub next_chunk: u32,
}

impl Move {
    fn parts(self) -> impl Iterator<Item = VolumeId> {
        [Some(self.target), self.base, self.snapshot].into_iter().flatten()
    }
}

impl Volumes {
    /// The volumes that are moving, with their targets.
    pub fn moving(&self) -> impl Iterator<Item = (VolumeId, &Volume, Move, &Volume)> {
        self.by_id.iter().filter_map(|(id, volume)| {
            let moving = volume.moving?;
            Some((*id, volume, moving, self.by_id.get(&moving.target)?))
        })
    }

    /// The caller has checked the volume, and the room for the target.
    pub(in crate::state) fn begin_move(&mut self, id: VolumeId, target: VolumeId, record: Volume) {
        self.cancel_move(id);
        self.add(target, record);
        let moving = Move { target, round: 0, base: None, snapshot: None, next_chunk: 0 };
        self.by_id.entry(id).and_modify(|volume| volume.moving = Some(moving));
    }

    /// Does nothing unless the volume is moving.
    pub(super) fn cancel_move(&mut self, id: VolumeId) {
        let Some(volume) = self.by_id.get_mut(&id) else { return };
        let Some(moving) = volume.moving.take() else { return };
        volume.unseal();
        moving.parts().for_each(|part| self.begin_deletion(part));
    }

    /// Cancels the moves from and to a pool, whose copysets may have lost snapshots or copied blocks.
    pub(in crate::state) fn cancel_moves_of(&mut self, pool: PoolId) {
        let affected =
            self.moving().filter(|(_, from, _, to)| [from.pool, to.pool].contains(&pool));
        for id in Vec::from_iter(affected.map(|(id, ..)| id)) {
            self.cancel_move(id);
        }
    }

    /// `version` is that of the state.
    pub(in crate::state) fn move_step(&mut self, step: log::MoveStep, version: u64) -> Applied {
        let (id, target) = (volume_id(&step.volume_id)?, volume_id(&step.target_id)?);
        let outdated = || Refusal::new(Reason::Precondition, "the move has changed meanwhile");
        let volume = self.live(id)?;
        let mut moving = volume.moving.filter(|it| it.target == target).ok_or_else(outdated)?;
        let (is_sealed, is_in_round) = (volume.seal.is_closed(), moving.snapshot.is_some());
        match step.kind.ok_or_else(|| invalid("the step is empty".to_owned()))? {
            Kind::Cancel(_) => {
                self.cancel_move(id);
                return done();
            }
            _ if step.round != moving.round => return Err(outdated()),
            Kind::BeginRound(begin) if !is_in_round && !is_sealed => {
                let seal = begin.seals.then(|| Seal::closed_at(version));
                let snapshot = volume_id(&begin.snapshot_id)?;
                self.begin_round(id, snapshot, seal)?;
                moving = Move { round: moving.round + 1, snapshot: Some(snapshot), ..moving };
            }
            Kind::NextChunk(next_chunk) if is_in_round => moving.next_chunk = next_chunk,
            Kind::EndRound(_) if is_in_round => {
                moving.base.into_iter().for_each(|base| self.begin_deletion(base));
                moving = Move { base: moving.snapshot, snapshot: None, next_chunk: 0, ..moving };
            }
            Kind::Switch(_) if is_sealed && !is_in_round => return self.switch(id, moving),
            Kind::Unseal(_) => self.live_mut(id)?.unseal(),
            _ => return Err(outdated()),
        }
        self.live_mut(id)?.moving = Some(moving);
        done()
    }

    fn begin_round(
        &mut self,
        id: VolumeId,
        snapshot: VolumeId,
        seal: Option<Seal>,
    ) -> Result<(), Refusal> {
        self.check_new_ids(&[snapshot])?;
        let volume = self.live_mut(id)?;
        if let Some(seal) = seal {
            volume.seal = seal;
            volume.is_unsealing = false;
        }
        let record = Volume {
            local_copyset: volume.local_copyset,
            ..volume.part_of_move(VolumeKind::MoveSnapshot, volume.pool)
        };
        self.add(snapshot, record);
        Ok(())
    }

    /// The new copysets need no fence: only the sessions that are open now get a key for them.
    fn switch(&mut self, id: VolumeId, moving: Move) -> Applied {
        let Volume { pool, local_copyset, .. } = *self.live(moving.target)?;
        let volume = self.live_mut(id)?;
        let old_pool = std::mem::replace(&mut volume.pool, pool);
        let old_copyset = std::mem::replace(&mut volume.local_copyset, local_copyset);
        let old_id = volume.stored_as.replace(moving.target).unwrap_or(id);
        volume.moves += 1;
        volume.seal = Seal::default();
        volume.moving = None;
        let left = self.live_mut(moving.target)?;
        left.pool = old_pool;
        left.local_copyset = old_copyset;
        left.stored_as = Some(old_id);
        moving.parts().for_each(|part| self.begin_deletion(part));
        done()
    }

    pub(super) fn check_move_invariants(&self) {
        let moves = self.by_id.values().filter_map(|volume| volume.moving);
        let used = BTreeSet::from_iter(moves.flat_map(Move::parts));
        let live = self.by_id.iter().filter(|(_, it)| it.is_part_of_move() && !it.deleting);
        assert_eq!(used, live.map(|(id, _)| *id).collect(), "a move has lost or leaked a part");
        for (id, volume) in &self.by_id {
            assert!(volume.moving.is_some() || !volume.seal.is_closed(), "{id} stays sealed");
        }
    }
}

impl Volume {
    pub(in crate::state) fn part_of_move(&self, kind: VolumeKind, pool: PoolId) -> Self {
        Self::empty(self.name.clone(), kind, pool, self.size, self.created_unix_ms)
    }

    fn unseal(&mut self) {
        self.is_unsealing |= self.seal.is_closed();
        self.seal = self.seal.opened();
    }
}
