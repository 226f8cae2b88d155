//! Restores the state from a copy after every MDS has lost it.

use bytes::Bytes;
use curve_types::{CopysetId, Epoch};

use super::apply::{Applied, done};
use super::{Reason, Refusal, State, decompress};
use crate::log;

/// A restore advances every counter by this, beyond any value that can have been allocated after
/// the copy was made. The 32-bit counters allow 4,096 restores.
const GAP: u32 = 1 << 20;
/// One restore may use a quarter of those gaps.
const GAPS_MAX: u64 = 1024;
/// Bits reserved for the terms of one MDS group, including failed elections.
const TERM_BITS: u32 = 24;

impl State {
    /// Encodes a copy of the state in one piece.
    pub fn to_copy(&self) -> Bytes {
        self.to_pieces().concat().into()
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
    pub(super) fn restore_cluster(&mut self, copy: &[u8]) -> Applied {
        self.check_replaceable()?;
        let restored = Self::decode(copy).ok().filter(|state| state.cluster.is_some());
        let mut restored = restored.ok_or_else(unreadable)?;
        restored.leave_gaps();
        restored.members = std::mem::take(&mut self.members);
        restored.replies = std::mem::take(&mut self.replies);
        *self = restored;
        done()
    }

    /// Collects the parts of a compressed copy, and restores it with the last one. The checksum of
    /// the gzip format rejects a mix of parts from concurrent restores.
    pub(super) fn restore_part(&mut self, part: log::RestorePart) -> Applied {
        self.check_replaceable()?;
        let earlier: &[u8] = if part.offset == 0 { &[] } else { &self.restore_parts };
        if part.offset != earlier.len() as u64 {
            return Err(Refusal::new(Reason::Precondition, "another restore is in progress"));
        }
        let parts = [earlier, &part.data].concat();
        if part.is_last {
            return self.restore_cluster(&decompress(&parts).map_err(|_| unreadable())?);
        }
        self.restore_parts = parts;
        done()
    }

    /// Prepares a copy for a restore if the lost cluster is known to have reached `version`. The
    /// one gap of the restore is too small if the copy is that far behind, or precedes another
    /// restore.
    pub fn skip_to(&mut self, version: u64) -> Result<(), Refusal> {
        let behind = version.saturating_sub(self.version);
        // Rounding leaves half a gap for the changes after `version`.
        let gaps = behind.saturating_add(u64::from(GAP / 2)) / u64::from(GAP);
        if gaps > GAPS_MAX {
            let message = format!("the state is {behind} changes behind: too old to be restored");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        for _ in 0..gaps {
            self.leave_gaps();
        }
        Ok(())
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

fn unreadable() -> Refusal {
    Refusal::new(Reason::Invalid, "the copy of the MDS state cannot be decoded")
}
