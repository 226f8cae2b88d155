//! The state of one group that its handles share with the store's threads: the log index, the chunk
//! space, the applied position and the groups that were split off.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, CopysetId};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::engine::core::Core;
use crate::engine::queue::{Job, Queued};
use crate::space::Space;
use crate::wal::capture::WalGroup;
use crate::wal::format::{RawRecord, Record};
use crate::wal::index::{Loc, LogIndex, Slot};
use crate::wal::payload;
use crate::wal::space::{Purpose, WalSpace};
use crate::{Done, LogEntry, LogPosition, LogState, StoreError};

/// Supplies a group's applied position and state when the store checkpoints.
pub trait StateProvider: Send + Sync {
    /// Called on the maintenance thread (or by `Group::view`) with the group's apply lock held, so
    /// the result matches the chunk tables exactly. It must not call `begin_apply`, nor take a lock
    /// that a caller of `begin_apply` may hold.
    fn state(&self) -> (Option<LogPosition>, Bytes);
}

/// A split-off group that is in no durable checkpoint yet, and must not be used.
pub(crate) struct Child {
    pub group: Arc<GroupInner>,
    pub done: Done,
}

/// State of a group that handles and threads share.
pub(crate) struct GroupInner {
    pub id: CopysetId,
    /// WAL position from which its records count, normally that of its create record; `u64::MAX`
    /// until one is assigned.
    first_lsn: AtomicU64,
    log: Mutex<LogIndex>,
    /// Held while an entry is applied, and while state and tables are read together.
    apply: Mutex<()>,
    pub space: Arc<Space>,
    /// Applied position and state as last captured.
    last_state: Mutex<(Option<LogPosition>, Bytes)>,
    provider: RwLock<Option<Weak<dyn StateProvider>>>,
    /// Groups split off since the last durable checkpoint; see `Apply::split`.
    children: Mutex<Vec<Child>>,
    /// Highest index passed to `begin_apply` since the open. Changed under the apply lock.
    pub begun: AtomicU64,
}

/// Most bytes per WAL read.
const READ_SPAN_MAX: u64 = 1 << 20;

/// Number of leading slots that one IO can read.
fn uncached_span(slots: &[Slot]) -> usize {
    let Some(first) = slots.first().and_then(|slot| slot.loc) else { return 1 };
    let mut end = first.start();
    let near = |slot: &&Slot| {
        let is_read_from_wal = slot.whole().is_none() && slot.spill.is_none();
        let Some(loc) = slot.loc.filter(|_| is_read_from_wal) else { return false };
        // After a relocation, a later entry may have a lower position.
        let follows = loc.start() >= end;
        end = loc.end();
        follows && end <= first.start() + READ_SPAN_MAX
    };
    slots.iter().take_while(near).count().max(1)
}

impl GroupInner {
    pub fn new(
        id: CopysetId,
        first_lsn: u64,
        log: LogIndex,
        space: Arc<Space>,
        state: (Option<LogPosition>, Bytes),
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            first_lsn: AtomicU64::new(first_lsn),
            log: Mutex::new(log),
            apply: Mutex::new(()),
            space,
            last_state: Mutex::new(state),
            provider: RwLock::new(None),
            children: Mutex::default(),
            begun: AtomicU64::new(0),
        })
    }

    pub fn log(&self) -> MutexGuard<'_, LogIndex> {
        self.log.lock()
    }

    /// Changed under the apply lock, except to remove children that have become durable.
    pub fn children(&self) -> MutexGuard<'_, Vec<Child>> {
        self.children.lock()
    }

    pub fn lock_apply(&self) -> MutexGuard<'_, ()> {
        self.apply.lock()
    }

    pub fn created_at(&self, lsn: u64) {
        self.first_lsn.store(lsn, Ordering::Release);
    }

    pub fn first_lsn_is(&self, lsn: u64) -> bool {
        self.first_lsn.load(Ordering::Acquire) == lsn
    }

    /// The applied position and state blob. The caller holds the apply lock. Without a provider,
    /// returns the last captured state, or `HostGone` if the tables are ahead of it: replaying the
    /// difference would copy volumes from their later content.
    pub fn state(&self) -> Result<(Option<LogPosition>, Bytes), StoreError> {
        for _ in 0..HOST_ENDS_WITHIN.as_millis() {
            if let Some(state) = self.known_state() {
                return Ok(state);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(StoreError::HostGone(self.id))
    }

    /// The last captured state.
    pub fn captured_state(&self) -> State {
        self.last_state.lock().clone()
    }

    /// None while the provider is being dropped.
    fn known_state(&self) -> Option<(Option<LogPosition>, Bytes)> {
        let provider = {
            let registered = self.provider.read();
            registered.as_ref().map(Weak::upgrade)
        };
        let now = provider.as_ref().map(|alive| alive.as_ref().map(|provider| provider.state()));
        let known = self.newest_state(now);
        // Only now: this may be the last reference, whose drop calls `set_final_state`.
        drop(provider);
        known
    }

    /// `now` is the provider's state: None without a provider, `Some(None)` if it was dropped.
    fn newest_state(&self, now: Option<Option<State>>) -> Option<State> {
        let mut last = self.last_state.lock();
        match now {
            None => {}
            // After an install, the tables are replaced before the host learns of it.
            Some(Some(now)) if index_of(&now) < index_of(&last) => {}
            Some(Some(now)) => *last = now,
            Some(None) if index_of(&last).unwrap_or(0) < self.begun.load(Ordering::Relaxed) => {
                return None;
            }
            Some(None) => {}
        }
        Some(last.clone())
    }

    pub fn set_final_state(&self, state: State) {
        let mut last = self.last_state.lock();
        if index_of(&state) >= index_of(&last) {
            *last = state;
        }
    }

    /// Swaps in a snapshot's state, and leaves the old chunks in `staged`. The caller holds the
    /// apply lock. Returns false, without effect, if the group was removed.
    pub fn install(&self, staged: &Space, applied: LogPosition, state: Bytes) -> bool {
        let installed = self.space.swap(staged);
        if installed {
            let mut last = self.last_state.lock();
            *last = (Some(applied), state);
        }
        installed
    }

    /// Restarts the log after an installed snapshot, in memory and in the WAL. `NoGroup` if the
    /// group was removed, since its id may have been reused.
    pub fn rebase(&self, core: &Core, applied: LogPosition) -> Result<(), StoreError> {
        let cost = WalSpace::cost(Record::LEN_MAX);
        core.reserve(2 * cost, Purpose::Open)?;
        let mut log = self.log();
        if log.removed {
            core.wal.written(0, 2 * cost);
            return Err(StoreError::NoGroup(self.id));
        }
        let truncate = (!log.holds(applied)).then_some(Record::Truncate(Some(applied.index)));
        log.installed(applied);
        if truncate.is_none() {
            core.wal.written(0, cost);
        }
        let purge = Job::Record { group: self.id, record: Record::Purge(applied) };
        let purge = Queued { freed: log.take_freed(), ..Queued::new(purge, cost) };
        let truncate =
            truncate.map(|record| Queued::new(Job::Record { group: self.id, record }, cost));
        core.queue.push(truncate.into_iter().chain([purge]), log);
        Ok(())
    }

    /// Called when a checkpoint that contains `applied` is durable.
    pub fn checkpointed(&self, core: &Core, applied: Option<LogPosition>) {
        let mut log = self.log();
        log.checkpointed(applied);
        free_purged(core, log);
    }

    pub fn provide(&self, provider: &Arc<dyn StateProvider>) {
        let weak = Arc::downgrade(provider);
        *self.provider.write() = Some(weak);
    }

    /// Takes the pending children, to be removed along with this group.
    pub fn abandon_children(&self) -> Vec<(CopysetId, Done)> {
        let children = std::mem::take(&mut *self.children());
        children.into_iter().map(|child| (child.group.id, child.done)).collect()
    }

    /// Turns the children contained in the durable checkpoint at `lsn` into ordinary groups.
    pub fn release_children(&self, core: &Core, lsn: u64) {
        let formed: Vec<Child> =
            self.children().extract_if(.., |child| child.group.first_lsn_is(lsn)).collect();
        for Child { group, done } in formed {
            let (vote, LogState { last_purged, .. }) = group.log().vote_and_state();
            let known = WalGroup { vote, last_purged, lost: None, first_lsn: lsn };
            let job = Job::Adopt { group: group.id, known };
            // All of the new group's records are queued after this job.
            core.queue.push([Queued { done: Some(done), ..Queued::new(job, 0) }], ());
        }
    }

    // ---- reads of log entries from the cache, the WAL and the data area ----

    /// See `Group::entries` and `Group::entries_to_apply`.
    pub fn read_entries(
        &self,
        core: &Core,
        range: Range<u64>,
        bytes_max: usize,
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        loop {
            let slots = self.log().select(range.clone(), bytes_max);
            match self.read_slots(core, &slots, with_payloads) {
                Err(StoreError::Corrupt { .. }) if self.log().has_moved(&slots) => {}
                read => return read,
            }
        }
    }

    pub fn read_slots(
        &self,
        core: &Core,
        slots: &[Slot],
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let mut entries = Vec::with_capacity(slots.len());
        let mut at = 0;
        while at < slots.len() {
            let cached = match with_payloads {
                true => slots[at].whole(),
                false => slots[at].cached.as_ref(),
            };
            if let Some(entry) = cached {
                entries.push(entry.clone());
                at += 1;
                continue;
            }
            if let Some(spill) = &slots[at].spill {
                entries.push(spill.read(&core.data, slots[at].position)?);
                at += 1;
                continue;
            }
            let span = uncached_span(&slots[at..]);
            entries.extend(self.read_span(core, &slots[at..at + span], with_payloads)?);
            at += span;
        }
        Ok(entries)
    }

    /// Reads entries that are close together in the WAL with one IO.
    fn read_span(
        &self,
        core: &Core,
        slots: &[Slot],
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let locs: Vec<Loc> = slots.iter().filter_map(|slot| slot.loc).collect();
        let (Some(first), Some(last)) = (locs.first(), locs.last()) else { return Ok(Vec::new()) };
        let (bytes, start) = core.ring.read_span(first.start(), last.end())?;
        slots
            .iter()
            .zip(&locs)
            .map(|(slot, loc)| {
                let at = start + (loc.start() - first.start()) as usize;
                let entry = RawRecord::split(&bytes[at..])
                    .and_then(|(record, _)| Ok((record.group, record.entry()?)));
                match entry {
                    Ok((group, entry)) if group == self.id && entry.position == slot.position => {
                        let Some(blocks) = &slot.blocks else { return Ok(entry) };
                        let len = blocks.len() * BLOCK_SIZE as usize;
                        let payload = match payload::placeholder(len).filter(|_| !with_payloads) {
                            Some(placeholder) => placeholder,
                            None => payload::read(&core.data, blocks)?.into(),
                        };
                        Ok(LogEntry { payload, ..entry })
                    }
                    other => {
                        let why = other.err().map_or("found a different record", |e| e.0);
                        Err(StoreError::corrupt(format!(
                            "log entry {} of copyset {} at WAL position {}: {why}",
                            slot.position,
                            self.id,
                            loc.start()
                        )))
                    }
                }
            })
            .collect()
    }

    /// None if an entry is corrupt. The host then repairs the log; see `Group::take_damage_report`.
    pub fn read_to_relocate(
        &self,
        core: &Core,
        slots: &[Slot],
    ) -> Result<Option<Vec<LogEntry>>, StoreError> {
        match self.read_slots(core, slots, false) {
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::error!(copyset = %self.id, %error, "cannot relocate a corrupt WAL entry");
                self.log().is_damage_reported = true;
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

/// Frees the payloads of purged entries through the queue, since the purge may not be durable yet.
pub(crate) fn free_purged(core: &Core, mut log: MutexGuard<'_, LogIndex>) {
    let freed = log.take_freed();
    if !freed.is_empty() {
        core.queue.push([Queued { freed, ..Queued::new(Job::Nothing, 0) }], log);
    }
}

/// An applied position and the matching state blob.
pub(crate) type State = (Option<LogPosition>, Bytes);

fn index_of(state: &State) -> Option<u64> {
    state.0.map(|applied| applied.index)
}

/// How long a provider may take to call `set_final_state` after its last reference is dropped.
const HOST_ENDS_WITHIN: Duration = Duration::from_secs(2);
