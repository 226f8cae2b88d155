//! Adapts a `StateMachine` to openraft: applies entries, and creates and installs snapshots.
//!
//! The applied state is the last checkpoint plus the log after it, which openraft replays at
//! startup. A snapshot is a point-in-time view of the store, so none is built or retained.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, vec};

use bytes::Bytes;
use curve_store::{
    Apply, Group, Install, LogEntry, LogPosition, NewGroup, StateProvider, Store, StoreError, Vote,
};
use curve_wire::follower_read::Position;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::children::Children;
use super::install_gate::InstallGate;
use super::replay::is_recovery;
use crate::codec::entry::{Blob, from_log};
use crate::runtime::blocking::block_in_place;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::witness::notify;
use crate::types::history::History;
use crate::types::{Entry, LogId, SnapshotMeta, StoredMembership, Types, log_id, position};
use crate::{Answer, NoParts, NotReady, SnapshotSink, SnapshotSource, Split, StateMachine};

/// A replica yields its worker thread after applying entries for this long. The thread may be the
/// only one, and a backlog would otherwise delay the heartbeats of all groups into elections.
const APPLY_TIME_SLICE: Duration = Duration::from_millis(10);
/// Pause before an entry is offered again to a state machine that was `NotReady`.
const NOT_READY_RETRY: Duration = Duration::from_millis(50);
/// Maximum bytes read per batch of entries to apply.
pub(crate) const APPLY_BYTES_MAX: usize = 2 << 20;

type Snapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotData>;

/// A snapshot to send, or one that has been received.
pub(crate) enum SnapshotData {
    Outgoing { state: Bytes, history: History, parts: Box<dyn SnapshotSource> },
    Received { state: Bytes, history: History, install: Install },
}

/// Where a received snapshot is written.
pub(crate) struct Destination {
    pub sink: Box<dyn SnapshotSink>,
    pub install: Install,
    /// Applied index of the state being replaced, whose blocks may be reused.
    pub base: Option<u64>,
}

struct Applied {
    machine: Box<dyn StateMachine>,
    last: Option<LogPosition>,
    membership: StoredMembership,
    history: History,
}

impl Applied {
    /// Entries and snapshots only advance the applied position. A faulty peer or a damaged log
    /// could violate that, so release builds do not check it.
    fn debug_assert_before(&self, next: LogPosition) {
        if let Some(last) = self.last {
            let advances = last.index < next.index && last.term <= next.term;
            debug_assert!(advances, "the applied position goes back from {last} to {next}");
        }
    }
}

/// Applied state, shared by the apply task, the store's checkpoints and the snapshot receiver. Lock
/// order: the store's apply lock first, then `applied`.
pub(crate) struct Replica {
    group: Group,
    applied: Arc<Mutex<Applied>>,
    /// The last entry that this process applied. Unlike `applied`, it is never locked for long.
    last_entry: Mutex<Position>,
    is_stopped: AtomicBool,
    /// The successor then provides the state to the store.
    has_successor: AtomicBool,
    children: Children,
}

impl StateProvider for Replica {
    fn state(&self) -> (Option<LogPosition>, Bytes) {
        self.durable_state().unwrap_or_else(|error| {
            tracing::warn!(group = %self.group.id(), %error, "sync failed; keeping the Raft log");
            // The store ignores a state that is older than its last one.
            (None, Bytes::new())
        })
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if *self.has_successor.get_mut() {
            return;
        }
        let state = self.state();
        self.group.set_final_state(state);
    }
}

impl Replica {
    /// `make` receives the state machine's blob from the last checkpoint, if there is one.
    pub fn new(
        group: Group,
        last: Option<LogPosition>,
        blob: Bytes,
        children: Children,
        make: impl FnOnce(&Group, Option<Bytes>) -> io::Result<Box<dyn StateMachine>>,
    ) -> io::Result<Arc<Self>> {
        let purged = group.log_state().last_purged;
        debug_assert!(
            purged.map(|purged| purged.index) <= last.map(|last| last.index),
            "the log is purged up to {purged:?}, beyond the applied entry {last:?}"
        );
        let blob = Blob::decode(blob)?;
        let machine = make(&group, blob.as_ref().map(|blob| blob.state.clone()))?;
        let Blob { membership, history, .. } = blob.unwrap_or_default();
        let applied = Arc::new(Mutex::new(Applied { machine, last, membership, history }));
        Ok(Self::with_state(group, applied, children))
    }

    /// A running replica that continues with the state machine of this stopped one.
    pub fn successor(&self) -> Arc<Self> {
        let is_shared = self.is_running() || self.has_successor.swap(true, Ordering::AcqRel);
        assert!(!is_shared, "two replicas would apply entries to one state machine");
        Self::with_state(self.group.clone(), self.applied.clone(), self.children.clone())
    }

    fn with_state(group: Group, applied: Arc<Mutex<Applied>>, children: Children) -> Arc<Self> {
        let replica = Arc::new(Self {
            group: group.clone(),
            applied,
            last_entry: Mutex::default(),
            is_stopped: AtomicBool::new(false),
            has_successor: AtomicBool::new(false),
            children,
        });
        let provider: Arc<dyn StateProvider> = replica.clone();
        group.set_state_provider(&provider);
        replica
    }

    /// The applied position and its state, once the machine has synced it.
    pub fn durable_state(&self) -> io::Result<(Option<LogPosition>, Bytes)> {
        let mut applied = self.lock();
        if applied.last.is_none() {
            // A replica that has applied nothing has no state.
            return Ok((None, Bytes::new()));
        }
        applied.machine.sync()?;
        let blob = encode(&applied.membership, &applied.history, applied.machine.state());
        Ok((applied.last, blob))
    }

    /// Waits for the entry that is being applied, and refuses all later entries and snapshots.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.group.wait_for_apply();
    }

    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock()
    }

    pub fn group(&self) -> &Group {
        &self.group
    }

    pub fn applied(&self) -> Option<LogPosition> {
        self.lock().last
    }

    /// The last applied entry, and the history that ends with it.
    pub fn history(&self) -> (Option<LogId>, History) {
        let applied = self.lock();
        (applied.last.map(log_id), applied.history.clone())
    }

    pub fn last_entry(&self) -> Position {
        *self.last_entry.lock()
    }

    /// See `StateMachine::reads_payloads`.
    pub fn reads_payloads(&self) -> bool {
        self.lock().machine.reads_payloads()
    }

    pub fn begin_install(&self) -> Result<Destination, StoreError> {
        let install = self.group.begin_install()?;
        let applied = self.lock();
        let base = applied.last.map(|last| last.index);
        Ok(Destination { sink: applied.machine.begin_install(), install, base })
    }

    /// Completes a purge that no checkpoint has covered, by applying its entries.
    /// Raft would wait for a leader to commit them, and a full WAL has no room for an election.
    pub fn resume_purge(&self) -> io::Result<()> {
        let Some(upto) = self.group.deferred_purge() else { return Ok(()) };
        if self.replay(upto)? {
            self.group.resume_purge();
        }
        Ok(())
    }

    /// Applies the entries that are known to be committed, so that they can be purged even if the
    /// group stays without a leader.
    pub fn replay_committed(&self) -> io::Result<()> {
        self.group.committed().map_or(Ok(()), |upto| self.replay(upto).map(drop))
    }

    /// Applies committed entries before Raft starts. Returns false if one is missing or corrupt, or
    /// if the state machine is not ready.
    fn replay(&self, upto: LogPosition) -> io::Result<bool> {
        loop {
            let next = self.applied().map_or(0, |applied| applied.index + 1);
            if next > upto.index {
                return Ok(true);
            }
            match self.read(next..upto.index + 1) {
                Ok(entries) if entries.first().is_some_and(|it| it.position.index == next) => {
                    for entry in entries {
                        match self.apply(from_log(entry)?) {
                            Err(error) if NotReady::is(&error) => return Ok(false),
                            applied => applied?,
                        };
                    }
                }
                // The log is repaired when Raft finds it damaged.
                Ok(_) | Err(StoreError::Corrupt { .. }) => return Ok(false),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }

    /// The first entries of the range, in the form that the state machine needs.
    fn read(&self, range: Range<u64>) -> Result<Vec<LogEntry>, StoreError> {
        read_log(&self.group, range, APPLY_BYTES_MAX, self.reads_payloads())
    }

    /// Restores the command of an entry that `LogStore::entries_stream` has emptied. `ahead` keeps
    /// the entries that were read with it.
    fn reload(&self, id: LogId, ahead: &mut vec::IntoIter<LogEntry>) -> io::Result<Entry> {
        let is_wanted = |entry: &LogEntry| entry.position == position(&id);
        let mut found = ahead.find(is_wanted);
        if found.is_none() {
            let end = self.group.committed().map_or(0, |it| it.index).max(id.index) + 1;
            let entries = self.read(id.index..end);
            *ahead = entries.map_err(io::Error::other)?.into_iter();
            found = ahead.find(is_wanted);
        }
        let missing = || io::Error::other(format!("the committed entry {id} is not in the log"));
        Ok(from_log(found.ok_or_else(missing)?)?)
    }

    fn apply(&self, entry: Entry) -> io::Result<Bytes> {
        let at = position(&entry.log_id);
        let apply = self.group.begin_apply_if(at.index, || self.is_running());
        let apply = apply.map_err(io::Error::other)?.ok_or_else(stopped)?;
        let mut applied = self.lock();
        applied.debug_assert_before(at);
        let answer = match entry.payload {
            EntryPayload::Blank => Bytes::new(),
            EntryPayload::Normal(command) => {
                let Answer { reply, split } =
                    applied.machine.apply(&apply, at, command.header, command.payload.into())?;
                if let Some(split) = split {
                    self.split(&apply, at, &applied.membership, split);
                }
                reply
            }
            EntryPayload::Membership(membership) => {
                if let [voters] = &membership.get_joint_config()[..] {
                    let voters = || voters.iter().map(|id| id.0).collect();
                    notify(|witness| witness.configured(self.group.id(), at.index, voters()));
                }
                if is_recovery(at, applied.membership.membership(), &membership) {
                    applied.machine.recovered(at)?;
                }
                applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                Bytes::new()
            }
        };
        let before = applied.last.replace(at);
        applied.history.advance(before.map(log_id), log_id(at), entry.nonce);
        *self.last_entry.lock() = Position { term: at.term, index: at.index };
        // Checkpoints may see the change only now that the applied position has advanced.
        drop(applied);
        drop(apply);
        Ok(answer)
    }

    /// Creates the child group of a split. Its initial vote is for the parent's leader in the
    /// entry's term, so that later terms and log positions are higher. The vote is uncommitted, so
    /// it elects no leader.
    fn split(
        &self,
        apply: &Apply<'_>,
        at: LogPosition,
        membership: &StoredMembership,
        Split { id, state, moves }: Split,
    ) {
        let state = encode(membership, &History::default(), state);
        let vote = Vote { term: at.term, node: Some(at.node), committed: false };
        let done = self.children.expect(id, at, state.clone());
        apply.split(NewGroup { id, vote, applied: at, state }, moves, done);
    }

    fn snapshot(&self) -> io::Result<Option<Snapshot>> {
        let view = self.group.view().map_err(io::Error::other)?;
        let Some(last) = view.applied() else { return Ok(None) };
        let Blob { membership, history, state } =
            Blob::decode(view.state().clone())?.unwrap_or_default();
        let meta = SnapshotMeta { last_log_id: Some(log_id(last)), last_membership: membership };
        let parts = self.lock().machine.snapshot(view);
        let snapshot = SnapshotData::Outgoing { state, history, parts };
        Ok(Some(Snapshot { meta, snapshot }))
    }

    /// Called by the store as soon as an install is durable. The chunks are already replaced.
    fn switched(&self, meta: &SnapshotMeta, history: History, state: Bytes) -> io::Result<()> {
        let mut applied = self.lock();
        let last = meta.last_log_id.as_ref().map(position);
        if let Some(last) = last {
            applied.debug_assert_before(last);
        }
        applied.machine.restore(state)?;
        applied.last = last;
        applied.membership = meta.last_membership.clone();
        applied.history = history;
        Ok(())
    }
}

/// Reads entries up to `bytes_max`, without stalling other tasks for those that are on disk.
pub(crate) fn read_log(
    group: &Group,
    range: Range<u64>,
    bytes_max: usize,
    with_payloads: bool,
) -> Result<Vec<LogEntry>, StoreError> {
    if let Some(entries) = group.cached_entries(range.clone(), bytes_max, with_payloads) {
        return Ok(entries);
    }
    block_in_place(|| match with_payloads {
        true => group.entries(range, bytes_max),
        false => group.entries_to_apply(range, bytes_max),
    })
}

fn encode(membership: &StoredMembership, history: &History, state: Bytes) -> Bytes {
    Blob { membership: membership.clone(), history: history.clone(), state }.encode()
}

fn stopped() -> io::Error {
    io::Error::other("the replica has stopped")
}

/// The state machine that openraft owns.
pub(crate) struct Machine {
    store: Store,
    replica: Arc<Replica>,
    gate: Arc<InstallGate>,
    metrics: Metrics,
    /// Time spent applying since the last yield. It spans calls, which can follow without a pause.
    slice_used: Duration,
}

impl Machine {
    pub fn new(
        store: Store,
        replica: Arc<Replica>,
        gate: Arc<InstallGate>,
        metrics: Metrics,
    ) -> Self {
        Self { store, replica, gate, metrics, slice_used: Duration::ZERO }
    }

    /// Copies a snapshot from a replica in the same process, without a network transfer.
    fn copy_local(&self, index: u64, mut parts: Box<dyn SnapshotSource>) -> io::Result<Install> {
        let destination = self.replica.begin_install().map_err(io::Error::other)?;
        let Destination { mut sink, install, .. } = destination;
        parts.begin(None, sink.resume(&install, index)?)?;
        while let Some(part) = parts.next()? {
            sink.put(&install, part)?;
        }
        Ok(install)
    }

    /// While the store's overlay is full, `Replica::apply` waits for space. That wait must not stall
    /// the other tasks of this thread.
    fn apply_one(&mut self, entry: Entry) -> io::Result<Bytes> {
        let usage = self.store.usage();
        let has_space = usage.overlay_bytes < usage.overlay_bytes_max / 2;
        let started = Instant::now();
        let apply = || self.replica.apply(entry);
        let answer = if has_space { apply() } else { block_in_place(apply) };
        let elapsed = started.elapsed();
        self.metrics.apply_seconds.observe(elapsed.as_secs_f64());
        self.slice_used += elapsed;
        answer
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.replica.lock();
        Ok((applied.last.map(log_id), applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut ahead = Vec::new().into_iter();
        while let Some(entry) = entries.next().await {
            let (mut entry, responder) = entry?;
            if matches!(entry.payload, EntryPayload::Normal(_)) {
                entry = self.replica.reload(entry.log_id, &mut ahead)?;
            }
            let answer = loop {
                match self.apply_one(entry.clone()) {
                    Err(error) if NotReady::is(&error) => {
                        tokio::time::sleep(NOT_READY_RETRY).await;
                    }
                    answer => break answer?,
                }
            };
            if let Some(responder) = responder {
                responder.send(answer);
            }
            if self.slice_used >= APPLY_TIME_SLICE {
                self.slice_used = Duration::ZERO;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(self.replica.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> io::Result<()> {
        let Some(last) = meta.last_log_id.as_ref().map(position) else {
            return Err(io::Error::other("an empty snapshot cannot be installed"));
        };
        let (state, history, install) = match data {
            SnapshotData::Received { state, history, install } => (state, history, install),
            SnapshotData::Outgoing { state, history, parts } => {
                (state, history, self.copy_local(last.index, parts)?)
            }
        };
        let blob = encode(&meta.last_membership, &history, state.clone());
        let (replica, meta) = (self.replica.clone(), meta.clone());
        let (done, switched) = oneshot::channel();
        let on_switch = move |result: Result<(), StoreError>| {
            let result = result.map_err(io::Error::other);
            let _ = done.send(result.and_then(|()| replica.switched(&meta, history, state)));
        };
        let _exclusive = self.gate.exclusive().await;
        if !self.replica.is_running() {
            return Err(stopped());
        }
        install.commit(last, blob, Box::new(on_switch));
        let installed = switched.await.map_err(io::Error::other).flatten();
        if installed.is_err() {
            self.gate.fail();
        }
        installed
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.replica.snapshot()
    }
}

/// openraft requires a snapshot before it purges the log. This builder only reports the position,
/// since a view can be taken at any time. The store retains purged entries until a checkpoint covers them.
pub(crate) struct Builder(Arc<Replica>);

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (applied, blob) = self.0.group.applied_state().map_err(io::Error::other)?;
        let last_membership = Blob::decode(blob)?.unwrap_or_default().membership;
        let meta = SnapshotMeta { last_log_id: applied.map(log_id), last_membership };
        let snapshot = SnapshotData::Outgoing {
            state: Bytes::new(),
            history: History::default(),
            parts: Box::new(NoParts),
        };
        Ok(Snapshot { meta, snapshot })
    }
}
