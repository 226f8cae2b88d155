//! Restores the state from a chunkserver's copy after every MDS has lost it.

use bytes::Bytes;
use curve_types::{CopysetId, Epoch};

use super::apply::{Applied, done};
use super::{Reason, Refusal, ReplyCache, State};
use crate::log;

/// A restore advances every counter by this, beyond any value that can have been allocated after
/// the copy was made. The 32-bit counters allow 4,096 restores.
const GAP: u32 = 1 << 20;
/// Bits reserved for the terms of one MDS group, including failed elections.
const TERM_BITS: u32 = 24;

impl State {
    /// Encodes the copy that chunkservers store. It omits the reply cache, since requests are not
    /// retried across a restore.
    pub fn to_copy(&self) -> Bytes {
        Self { replies: ReplyCache::default(), ..self.clone() }.encode()
    }

    /// Maps a Raft term to one that keeps increasing across restores, for servers that remember the
    /// highest term they have seen. The Raft term itself restarts at 1.
    pub fn term_of_cluster(&self, term: u64) -> u64 {
        (self.restorations.len() as u64) << TERM_BITS | term
    }

    /// Whether the copyset may have been created after a restored copy was made. If so, it may have
    /// the only copy of its data.
    pub fn may_have_missed(&self, id: CopysetId) -> bool {
        self.restorations.iter().any(|first| (*first..first.saturating_add(GAP)).contains(&id.0))
    }

    /// Whether the state was restored after this copyset id was allocated.
    pub(super) fn is_restored_since(&self, id: CopysetId) -> bool {
        self.restorations.last().is_some_and(|first| id.0 < first.saturating_add(GAP))
    }

    /// Checks that the cluster is empty, so that a restore loses nothing.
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

    /// Replaces the state with the copy, keeping the current MDS members and reply cache.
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

    /// Resumes a split that happened after the copy was made. The new copyset missed the fences
    /// sent since the restore, so they are sent again.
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
        // Only a stable copyset is split, so any move recorded in the copy had ended.
        (copyset.splitting, copyset.joining) = (Some(left), None);
        let pool = copyset.pool;
        for volume in self.volumes.values_mut().filter(|volume| volume.pool == pool) {
            volume.fenced_epoch = Epoch(0);
        }
        done()
    }

    /// Advances all counters, so that no value allocated after the copy was made is reused. Ends
    /// all sessions, because it is unknown which were fenced since.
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
                // The restore may have finished and the volume been written since; at a new epoch
                // the copysets would repeat it.
                volume.restoring_at.get_or_insert(volume.epoch);
            }
            volume.raise_epoch();
            volume.epoch = Epoch::of_attachment(volume.epoch.attachment() + gap);
        }
    }
}
