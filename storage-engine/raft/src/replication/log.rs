//! openraft's log storage, implemented on a store `Group`.
//!
//! The store completes a device's writes in log order, which is the flush watermark that openraft
//! expects. Nothing is reordered here, and only votes are awaited.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use curve_store::{Done, Group, LogEntry, Store};
use curve_types::CopysetId;
use futures::Stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use crate::codec::entry::{from_log, to_log};
use crate::replication::group_commit::GroupCommit;
use crate::revert::Nonces;
use crate::runtime::blocking::block_in_place;
use crate::state_machine::install_gate::InstallGate;
use crate::state_machine::replica::{APPLY_BYTES_MAX, read_log};
use crate::telemetry::witness::{ReplicaId, notify};
use crate::types::{Entry, LogId, Proposal, Types, Vote, log_id, position, raft_vote, stored_vote};

/// Maximum bytes per append to a peer; a larger entry is sent on its own.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Log and vote of one replica.
#[derive(Clone)]
pub(crate) struct LogStore {
    store: Store,
    group: Group,
    commit: Arc<GroupCommit>,
    gate: Arc<InstallGate>,
    nonces: Arc<Nonces>,
    /// See `StateMachine::reads_payloads`.
    reads_payloads: bool,
}

impl LogStore {
    pub fn new(
        store: Store,
        group: Group,
        commit: Arc<GroupCommit>,
        gate: Arc<InstallGate>,
        nonces: Arc<Nonces>,
        reads_payloads: bool,
    ) -> Self {
        Self { store, group, commit, gate, nonces, reads_payloads }
    }

    fn encode(&self, mut entry: Entry) -> LogEntry {
        self.nonces.assign(&mut entry, self.store.superblock().device, &self.group);
        to_log(entry)
    }

    fn next_index(&self) -> u64 {
        self.group.log_state().last.map_or(0, |last| last.index + 1)
    }

    /// Waits while the log ends before `index` and a pending snapshot will close the gap, then
    /// locks the log. It polls, because a snapshot stays pending until Raft replies, and Raft is
    /// the caller waiting here.
    async fn wait_for_base(&self, index: u64) -> io::Result<tokio::sync::MutexGuard<'_, ()>> {
        loop {
            let guard = self.gate.exclusive().await;
            let announced = self.gate.has_pending();
            if self.next_index() >= index || !announced {
                return Ok(guard);
            }
            if self.gate.has_failed() {
                return Err(io::Error::other("the snapshot before this entry was not installed"));
            }
            drop(guard);
            tokio::time::sleep(INSTALL_POLL).await;
        }
    }

    /// Reads entries up to `bytes_max`, but at least one.
    fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
        with_payloads: bool,
    ) -> io::Result<Vec<Entry>> {
        let entries = read_log(&self.group, range.clone(), bytes_max, with_payloads);
        let entries = entries.map_err(io::Error::other)?;
        debug_assert!(
            entries.is_sorted_by(|a, b| a.position.index + 1 == b.position.index),
            "the log has a gap within {range:?}"
        );
        entries.into_iter().map(|entry| from_log(entry).map_err(io::Error::from)).collect()
    }

    /// openraft collects the entries of many commits before it applies the first, which could take
    /// as much memory as the log. So it gets empty commands, which the replica reloads in turn.
    async fn read_without_commands(&self, mut range: Range<u64>) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        while !range.is_empty() {
            let more = self.read(range.clone(), APPLY_BYTES_MAX, false)?;
            let Some(last) = more.last() else { break };
            range.start = last.log_id.index + 1;
            entries.extend(more.into_iter().map(|mut entry| {
                if let EntryPayload::Normal(command) = &mut entry.payload {
                    *command = Proposal::default();
                }
                entry
            }));
            if !range.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(entries)
    }
}

/// Polling interval while waiting for a snapshot install.
const INSTALL_POLL: Duration = Duration::from_millis(5);

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    /// openraft calls this at startup, to find log ids and configurations. If it meets a payload that
    /// the state machine could not read, the start fails and the log is repaired.
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let range = to_range(&range);
        if range.is_empty() {
            Ok(Vec::new())
        } else {
            self.read(range, usize::MAX, self.reads_payloads)
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, APPEND_BYTES_MAX, true)
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let read = self.read_without_commands(to_range(&range)).await;
        let (entries, error) = read.map_or_else(|error| (Vec::new(), Some(error)), |it| (it, None));
        futures::stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.group.vote().map(raft_vote))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.group.log_state();
        Ok(LogState {
            last_purged_log_id: state.last_purged.map(log_id),
            last_log_id: state.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        debug_assert!(
            self.group.vote().is_none_or(|saved| saved.term <= vote.leader_id.term),
            "the term goes back to that of vote {vote}"
        );
        let (done, durable) = oneshot::channel();
        self.group.save_vote(stored_vote(vote), Box::new(|result| drop(done.send(result))));
        durable.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        let (device, group) = (self.store.superblock().device, self.group.id());
        notify(|witness| witness.voted(ReplicaId { device, group }, vote.leader_id.into()));
        Ok(())
    }

    /// `read_committed` does not return this: `Host::open_recovered` decides what a start applies.
    ///
    /// The position reaches the WAL with the group's next append, or within a second. Until then the
    /// disks look as if the write had never been acknowledged, so `revert` cannot detect its loss.
    /// Syncing the position before the acknowledgement would double the latency of every write.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.group.set_committed(position(&committed));
        }
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(|entry| self.encode(entry)).collect();
        let Some(first) = entries.first() else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        if first.position.node == self.store.superblock().device {
            self.commit.rounds.inc();
        }
        let _exclusive = self.wait_for_base(first.position.index).await?;
        let stage = || self.group.stage(entries);
        let usage = self.store.usage();
        let has_space = usage.wal_bytes_used < usage.wal_bytes_total / 2;
        if has_space { stage() } else { block_in_place(stage) }.map_err(io::Error::other)?;
        self.commit.flush(callback);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let _exclusive = self.gate.exclusive().await;
        self.group
            .truncate_after(last.map(|last| last.index), log_failure(self.group.id(), "truncate"))
            .map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let _exclusive = self.gate.exclusive().await;
        let purged = self.group.log_state().last_purged;
        if purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        let done = log_failure(self.group.id(), "purge");
        self.group.purge(position(&upto), done).map_err(io::Error::other)
    }
}

/// Completion callback for a truncation or purge. Neither is awaited, because both are ordered
/// before any later write. If one fails, the store has failed and has notified its owner.
fn log_failure(group: CopysetId, operation: &'static str) -> Done {
    Box::new(move |result| {
        if let Err(error) = result {
            let error = curve_wire::with_causes(&error);
            tracing::error!(%group, operation, error, "failed to persist a Raft log change");
        }
    })
}
