//! Splits of copysets: new ones, those that a restored state lacks, and those that a recovered
//! parent repeats.

use curve_types::{CopysetId, DeviceId, PoolId, ShardRange};

use super::{Copyset, Copysets, GAP};
use crate::log::{self, ids_from_wire};
use crate::state::refusal::{Applied, Reason, Refusal, done, malformed};

impl Copysets {
    pub fn is_splitting(&self, pool: PoolId) -> bool {
        self.of_pool(pool).any(|(_, copyset)| copyset.splitting.is_some())
    }

    /// The parent that is splitting this copyset off again.
    pub fn repeating_parent(&self, id: CopysetId) -> Option<CopysetId> {
        let parent = self.by_id.get(&id)?.split_from?;
        (self.by_id.get(&parent)?.splitting == Some(id)).then_some(parent)
    }

    /// The child of a copyset's running split, and the shards that it takes.
    pub fn running_split(&self, id: CopysetId) -> Option<(CopysetId, ShardRange)> {
        let copyset = self.by_id.get(&id)?;
        let child = copyset.splitting?;
        match self.by_id.contains_key(&child) {
            true => Some((child, self.original_shards(child))),
            false => copyset.shards.halves().map(|(_, upper)| (child, upper)),
        }
    }

    /// The shards of a copyset before any of its own splits, which may have to be repeated too.
    fn original_shards(&self, id: CopysetId) -> ShardRange {
        let ShardRange { first, end } = self.by_id[&id].shards;
        let children = self.by_id.iter().filter(|(_, it)| it.split_from == Some(id));
        let ends = children.map(|(child, _)| self.original_shards(*child).end);
        ShardRange { first, end: ends.fold(end, u32::max) }
    }

    /// Whether the state was restored after this copyset id was allocated.
    fn is_restored_since(&self, id: CopysetId) -> bool {
        self.restorations.last().is_some_and(|first| id.0 < first.saturating_add(GAP))
    }

    /// Checks that the copyset can be split, and returns its pool.
    pub(in crate::state) fn check_splittable(&self, id: u32) -> Result<PoolId, Refusal> {
        let copyset = self.find(id)?;
        if !copyset.is_stable() || copyset.shards.halves().is_none() {
            let message = format!(
                "copyset {id} is being formed, moved, split or recovered, or has only one shard"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        Ok(copyset.pool)
    }

    /// Allocates the id of the copyset that takes the upper half of the shards. The caller has
    /// called `check_splittable`.
    pub(in crate::state) fn begin_split(&mut self, id: u32) -> Applied {
        let child = self.allocate_id();
        let copyset = self.find_mut(id)?;
        debug_assert!(copyset.is_stable(), "copyset {id} is split during another change");
        copyset.splitting = Some(child);
        done()
    }

    /// Resumes a split that happened after a restored copy was made, and returns the pool.
    pub(in crate::state) fn resume_split(
        &mut self,
        split: log::FinishSplit,
    ) -> Result<PoolId, Refusal> {
        let child = CopysetId(split.child);
        let is_known = self.by_id.contains_key(&child)
            || self.by_id.values().any(|copyset| copyset.splitting == Some(child));
        let is_missed = self.may_have_missed(child) && !is_known;
        let copyset = self.find_mut(split.copyset)?;
        if !is_missed || copyset.splitting.is_some() {
            let message =
                format!("copyset {child} is already known, or another split is in progress");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        copyset.splitting = Some(child);
        // Only a stable copyset is split, so any move recorded in the copy had ended.
        copyset.joining = None;
        Ok(copyset.pool)
    }

    /// Records a split that the copyset has committed; lagging replicas split when they reach that
    /// entry. The command names the new copyset, so that a late one from a deposed leader cannot
    /// finish a later split.
    pub(in crate::state) fn finish_split(&mut self, finish: log::FinishSplit) -> Applied {
        let log::FinishSplit { copyset: id, child: new } = finish;
        let is_repeated = self.repeating_parent(CopysetId(new)) == Some(CopysetId(id));
        let copyset = self.find_mut(id)?;
        if is_repeated {
            copyset.splitting = None;
            return done();
        }
        let named = copyset.splitting.filter(|splitting| splitting.0 == new);
        let Some((new, (lower, upper))) = named.zip(copyset.shards.halves()) else {
            let message = format!("copyset {new} is not being split from copyset {id}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        copyset.shards = lower;
        copyset.splitting = None;
        let pool = copyset.pool;
        let mut child =
            Copyset { shards: upper, split_from: Some(CopysetId(id)), ..copyset.clone() };
        // After a recovery or a cluster restore, the new copyset may have formed long ago.
        child.first_members = child.recovering.is_none() && !self.is_restored_since(new);
        // Give the new copyset a different preferred leader.
        child.voters.rotate_left(1);
        self.add(new, child);
        debug_assert!(self.covers_pool(pool), "the split of copyset {id} has lost shards");
        done()
    }

    /// Discards the replicas of a copyset, and has its parent split again. Returns the pool.
    pub(in crate::state) fn repeat_split(
        &mut self,
        repeat: log::RepeatSplit,
    ) -> Result<PoolId, Refusal> {
        let former: Vec<DeviceId> =
            ids_from_wire(&repeat.former_members).ok_or_else(|| malformed("former_members"))?;
        let id = CopysetId(repeat.child);
        let is_idle = |it: &Copyset| it.joining.is_none() && it.splitting.is_none();
        let parent = self.find(id.0)?.split_from;
        let Some(parent) = parent.filter(|it| self.by_id.get(it).is_some_and(is_idle)) else {
            let message = format!("copyset {id} has no parent, or that is being moved or split");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        self.find_mut(id.0)?.discarded.extend(former);
        self.find_mut(parent.0)?.splitting = Some(id);
        self.pass_members_on(parent);
        Ok(self.by_id[&id].pool)
    }

    /// If the copyset is repeating a split, gives the child its members, on which that split
    /// creates the new replicas. The child's other replicas are discarded.
    pub(super) fn pass_members_on(&mut self, id: CopysetId) {
        let Copyset { voters, config_index, recovering, splitting, .. } = self.by_id[&id].clone();
        let Some(child_id) = splitting else { return };
        let Some(child) = self.by_id.get_mut(&child_id) else { return };
        child.discarded.extend(Vec::from_iter(child.members()));
        child.discarded.retain(|device| !voters.contains(device));
        child.voters = voters;
        if recovering.is_some() && child.splitting.is_some() {
            // The end of its own split rotates the voters, and the survivor must stay the first.
            child.voters.truncate(1);
        }
        child.config_index = config_index;
        child.recovering = recovering;
        child.joining = None;
        child.first_members = false;
        self.pass_members_on(child_id);
    }
}
