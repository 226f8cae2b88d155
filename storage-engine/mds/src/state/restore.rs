//! Restores the state from a copy after every MDS has lost it.

use super::copysets::GAP;
use super::refusal::{Applied, done};
use super::{Reason, Refusal, State, decompress};
use crate::log;

/// A restore advances every counter by `GAP`, beyond any value that can have been allocated after
/// the copy was made. The 32-bit counters allow 4,096 gaps, and one restore may use a quarter.
const GAPS_MAX: u64 = 1024;
/// Bits reserved for the terms of one MDS group, including failed elections.
const TERM_BITS: u32 = 24;

impl State {
    /// Rises with every restore.
    pub fn restorations(&self) -> u32 {
        self.copysets.restorations().len() as u32
    }

    /// Maps a Raft term to one that keeps increasing across restores, for servers that remember the
    /// highest term they have seen. The Raft term itself restarts at 1.
    pub fn term_of_cluster(&self, term: u64) -> u64 {
        u64::from(self.restorations()) << TERM_BITS | term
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

    /// Advances all counters, so that no value allocated after the copy was made is reused.
    fn leave_gaps(&mut self) {
        self.devices.leave_gap(GAP);
        self.pools.leave_gap(GAP);
        self.copysets.leave_gap();
        self.volumes.leave_gap(GAP);
        self.scrubs.leave_gap(GAP);
        self.version = self.version.saturating_add(GAP.into());
    }
}

fn unreadable() -> Refusal {
    Refusal::new(Reason::Invalid, "the copy of the MDS state cannot be decoded")
}
