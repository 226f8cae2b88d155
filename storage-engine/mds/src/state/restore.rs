//! The state after every MDS has lost it: made from the copy that a chunkserver kept.

use bytes::Bytes;
use curve_types::{CopysetId, Epoch};

use super::apply::{Applied, done};
use super::{Reason, Refusal, ReplyCache, State};
use crate::log;

/// How far everything that counts jumps: beyond all that can have been given out after the copy was
/// made. The narrowest numbers, of 32 bits, have room for 4,096 restorations.
const GAP: u32 = 1 << 20;
/// Bits for the terms of one MDS group, elections included that nobody won.
const TERM_BITS: u32 = 24;

impl State {
    /// For chunkservers to keep. Nobody repeats a request across a restoration.
    pub fn to_copy(&self) -> Bytes {
        Self { replies: ReplyCache::default(), ..self.clone() }.encode()
    }

    /// A term of the MDS group, for those who remember the highest that they have seen: the group
    /// after a restoration counts from 1 again.
    pub fn term_of_cluster(&self, term: u64) -> u64 {
        (self.restorations.len() as u64) << TERM_BITS | term
    }

    /// Whether the copyset may be one that a copy did not know. It may hold what nobody else has.
    pub fn may_have_missed(&self, id: CopysetId) -> bool {
        self.restorations.iter().any(|first| (*first..first.saturating_add(GAP)).contains(&id.0))
    }

    /// Whether the state was restored after this copyset was given its name.
    pub(super) fn is_restored_since(&self, id: CopysetId) -> bool {
        self.restorations.last().is_some_and(|first| id.0 < first.saturating_add(GAP))
    }

    /// Whether nothing is lost if another state takes the place of this one.
    pub fn check_replaceable(&self) -> Result<(), Refusal> {
        let Some(cluster) = &self.cluster else {
            return Err(Refusal::new(Reason::Precondition, "the cluster is not formed yet"));
        };
        if self.volumes.is_empty() && self.devices.is_empty() {
            return Ok(());
        }
        let message = format!(
            "cluster {:?} ({}) has {} volumes and {} chunkservers of its own: only an empty \
             cluster can be restored from a copy",
            cluster.name,
            cluster.id,
            self.volumes.len(),
            self.devices.len()
        );
        Err(Refusal::new(Reason::Precondition, message))
    }

    /// Becomes what the copy says, but for the MDS group itself.
    pub(super) fn restore_cluster(&mut self, copy: &Bytes) -> Applied {
        self.check_replaceable()?;
        let restored = Self::decode(copy).ok().filter(|state| state.cluster.is_some());
        let unreadable =
            || Refusal::new(Reason::Invalid, "the copy of the MDS state cannot be decoded");
        let mut restored = restored.ok_or_else(unreadable)?;
        restored.leave_gaps();
        restored.members = std::mem::take(&mut self.members);
        restored.replies = std::mem::take(&mut self.replies);
        *self = restored;
        done()
    }

    /// A copyset has left this one after the copy was made. What the volumes' copysets were told since
    /// the restoration did not reach it.
    pub(super) fn resume_split(&mut self, split: log::FinishSplit) -> Applied {
        let left = CopysetId(split.left);
        let is_known = self.copysets.contains_key(&left)
            || self.copysets.values().any(|copyset| copyset.splitting == Some(left));
        let is_missed = self.may_have_missed(left) && !is_known;
        let copyset = self.copyset_mut(split.copyset)?;
        if !is_missed || copyset.splitting.is_some() {
            let message =
                format!("copyset {left} is already known, or another split is in progress");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        // Only one at rest is split: a move that the copy knew of was over.
        (copyset.splitting, copyset.joining) = (Some(left), None);
        let pool = copyset.pool;
        for volume in self.volumes.values_mut().filter(|volume| volume.pool == pool) {
            volume.fenced_epoch = Epoch(0);
        }
        done()
    }

    /// What was given out after the copy was made must not be given out again. All attachments end:
    /// which of them were fenced since is not known.
    fn leave_gaps(&mut self) {
        self.restorations.push(self.next_copyset);
        self.next_copyset = self.next_copyset.saturating_add(GAP);
        self.next_pool = self.next_pool.saturating_add(GAP);
        let gap = u64::from(GAP);
        self.next_session = self.next_session.saturating_add(gap);
        self.scrubs.next_number = self.scrubs.next_number.saturating_add(gap);
        self.device_map_version = self.device_map_version.saturating_add(gap);
        self.version = self.version.saturating_add(gap);
        for copyset in self.copysets.values_mut() {
            copyset.first_members = false;
        }
        for volume in self.volumes.values_mut() {
            if volume.restoring.is_some() {
                // It may be done, and the volume written since: at a new epoch it would be done again.
                volume.restoring_at.get_or_insert(volume.epoch);
            }
            volume.raise_epoch();
            volume.epoch = Epoch::of_attachment(volume.epoch.attachment() + gap);
        }
    }
}
