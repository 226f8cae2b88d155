//! Detects that a leader was reverted together with its memory. It then proposes new entries under
//! ids that it has used before, and Raft takes equal ids for equal content. Checksums reveal such a
//! *fork*, and the replica discards its side of it.

use std::collections::BTreeSet;
use std::ops::Range;

use curve_store::{Group, LogEntry, LogPosition};
use curve_types::{BLOCK_SIZE, DeviceId, crc32c};
use curve_wire::with_causes;

use super::RevertGuard;
use super::comparison::{ReplyTimeouts, ReplyWait};
use super::messages::{CHECKSUMS_MAX, LogSummary};
use crate::HostError;
use crate::codec::message::Refusal;
use crate::core::durable;
use crate::runtime::blocking::in_thread;
use crate::types::{AppendRequest, LeaderId, LogId, Vote, log_id, next_index, position};

/// An entry that this replica has proposed and no longer has, although `peer` does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostEntry {
    pub peer: DeviceId,
    pub id: LogId,
}

/// The checksums that were computed last. Retries of a request that timed out on a slow disk share
/// its reads, and so cannot pile up.
#[derive(Default)]
pub(crate) struct ChecksumCache(tokio::sync::Mutex<Option<Checksums>>);

struct Checksums {
    from: u64,
    last: LogId,
    values: Vec<u32>,
}

/// Compares the unapplied entries that a replica has proposed, before it follows a new leader.
#[derive(Default)]
pub(crate) struct TailCheck {
    /// The latest leader that may be followed.
    admitted: Option<LeaderId>,
}

impl TailCheck {
    /// Whether an append with `vote` may be passed to Raft.
    pub async fn admit(
        &mut self,
        guard: &RevertGuard,
        vote: Vote,
        wait: &mut ReplyWait,
    ) -> Result<(), Refusal> {
        let leader = vote.leader_id;
        if self.admitted >= Some(leader) {
            return Ok(());
        }
        if !guard.verify_own_tail(vote).await? {
            wait.on_silence(guard, leader.node_id.0)?;
        }
        self.admitted = Some(leader);
        Ok(())
    }
}

impl RevertGuard {
    /// Returns false if the leader of `vote` must be asked and does not reply.
    async fn verify_own_tail(&self, vote: Vote) -> Result<bool, Refusal> {
        let was_leader =
            self.core.followed().is_some_and(|leader| leader.node_id == self.core.node());
        if !was_leader && self.own_tail().is_none() {
            return Ok(true);
        }
        // An empty append ends this replica's term, so it proposes nothing after the comparison.
        let empty =
            AppendRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let appended = self.core.raft.append_entries(empty);
        let is_followed = appended.await.map_err(|_| Refusal::Stopped)?.is_ok();
        if !is_followed || self.own_tail().is_none() {
            return Ok(true);
        }
        let leader = vote.leader_id.node_id.0;
        let compared = self.compare_logs(BTreeSet::from([leader]), ReplyTimeouts::FULL);
        let comparison = compared.await.map_err(|_| Refusal::Stopped)?;
        Ok(comparison.replied().any(|peer| peer == leader))
    }

    pub(super) fn first_unapplied(&self) -> u64 {
        self.core.with_metrics(|m| next_index(m.last_applied.as_ref()))
    }

    /// The last entry, if this replica proposed it as a leader and has not applied it.
    pub(super) fn own_tail(&self) -> Option<LogId> {
        let last = log_id(self.core.group.log_state().last?);
        let is_own = last.leader_id.node_id == self.core.node() && last.index > 0;
        (is_own && last.index >= self.first_unapplied()).then_some(last)
    }

    /// The checksums of `last` and of the entries before it from index `from` on, the latest first.
    /// Empty if `last` is not in the log, or if an entry is corrupt.
    pub(super) async fn checksums(&self, last: LogId, from: u64) -> Vec<u32> {
        let end = last.index + 1;
        let from = from.max(end.saturating_sub(CHECKSUMS_MAX.into()));
        if from >= end {
            return Vec::new();
        }
        let mut cache = self.checksum_cache.0.lock().await;
        if let Some(cached) = cache.as_ref().filter(|it| (it.from, it.last) == (from, last)) {
            return cached.values.clone();
        }
        let group = self.core.group.clone();
        let read = in_thread(move || read_checksums(&group, from..end, position(&last)));
        let Some(values) = read.await else { return Vec::new() };
        *cache = Some(Checksums { from, last, values: values.clone() });
        values
    }

    /// The first unapplied entry whose content differs from that in a peer's log.
    pub(super) async fn find_fork(&self, theirs: &LogSummary) -> Option<LogId> {
        let common = theirs.common.filter(|_| !theirs.checksums.is_empty())?;
        let own = self.checksums(common, self.first_unapplied()).await;
        let back = own.iter().zip(&theirs.checksums).rposition(|(own, theirs)| own != theirs)?;
        Some(LogId { index: common.index - back as u64, ..common })
    }

    /// The proof that this replica was reverted, if a comparison has found one.
    pub fn lost_entry(&self) -> Option<LostEntry> {
        *self.lost_entry.borrow()
    }

    /// Resolves when a comparison has found that this replica was reverted.
    pub async fn until_reverted(&self) -> LostEntry {
        let mut changes = self.lost_entry.subscribe();
        let lost = changes.wait_for(Option::is_some).await.ok().and_then(|lost| *lost);
        lost.expect("this replica has the sender")
    }

    /// Stops this replica, discards the entries that may have forked, and ends the process.
    pub async fn stop_reverted(&self, LostEntry { peer, id }: LostEntry) {
        self.core.stop_raft().await;
        if let Err(error) = self.discard_fork(position(&id)).await {
            let error = with_causes(&error);
            tracing::warn!(group = %self.core.id, error, "failed to truncate the Raft log");
        }
        let why = format!(
            "it was reverted to an older copy: it lacks its own entry {id}, which {peer} has"
        );
        self.core.shared.fail(self.core.id, why);
    }

    /// Truncates the unapplied entries of the term of `lost`. Those from `lost` on were never
    /// committed. Earlier ones may have been, so they count as lost to corruption. So do those of a
    /// deferred purge, which only `cut_damage` can shorten; a majority has their ids.
    async fn discard_fork(&self, lost: LogPosition) -> Result<(), HostError> {
        let after = |last: Option<LogPosition>| last.map_or(0, |last| last.index + 1);
        let earlier_term = self.core.group.latest_up_to(LogPosition { index: 0, ..lost });
        let index = after(earlier_term).max(after(self.core.replica.applied()));
        if lost.index >= index && self.core.group.holds(lost) {
            let purged = self.core.group.deferred_purge().map(|upto| upto.index);
            let kept = lost.index.checked_sub(1).max(purged);
            durable(|done| self.core.group.truncate_after(kept, done)).await?;
        }
        let first = LogPosition { index, ..lost };
        if !self.core.group.holds(first) {
            return Ok(());
        }
        durable(|done| self.core.group.cut_damage(first, done)).await
    }
}

fn read_checksums(group: &Group, range: Range<u64>, last: LogPosition) -> Option<Vec<u32>> {
    let entries = group.entries_to_apply(range, usize::MAX).ok()?;
    (entries.last()?.position == last).then(|| entries.iter().rev().map(checksum).collect())
}

/// Leaves out a payload of whole blocks, which may be in the data area and has then not been read.
/// The header of such a write has the session and the sequence number that identify it.
pub(crate) fn checksum(entry: &LogEntry) -> u32 {
    let is_blocks = (entry.payload.len() as u64).is_multiple_of(BLOCK_SIZE);
    let payload: &[u8] = if is_blocks { &[] } else { &entry.payload };
    crc32c(&[&[entry.kind], &entry.header, payload])
}
