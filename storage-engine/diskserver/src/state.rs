//! Replicated fencing state of a copyset: which sessions may write to which volumes. No IO.
//! Encoding:
//!
//! | bytes | meaning |
//! |---|---|
//! | 1 | version: 4 if there are seals, and otherwise 3 |
//! | 4 | number of volumes and snapshots, then for each, in order of id: |
//! | 16, 8 | volume, lowest epoch accepted |
//! | 8 | epoch of the last restore from a snapshot; 0 if never |
//! | 16 | the snapshot that it is frozen for; 0 if none |
//! | 16 | for a snapshot, its source volume; otherwise 0 |
//! | 4 | number of sessions, then for each, in order: |
//! | 8, 8, 8 | session, its epoch, its floor |
//! | 4 | number of deleted volumes, oldest first |
//! | 16 | volume |
//! | 4 | number of copysets split off this one, oldest first |
//! | 4, 4, 4 | copyset, first and end of its shards |
//! | 4 | in version 4: number of seals, then for each, in order of id: |
//! | 16, 8 | volume, its newest seal |

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use curve_types::planted::{self, Bug};
use curve_types::{
    ChunkKey, CopysetId, Epoch, SHARDS_PER_POOL, SessionId, ShardRange, VolumeId, chunk_shard,
};
use curve_wire::chunk::{ChunkError, Seal, Writer};
use thiserror::Error;

const VERSION: u8 = 4;
const VERSION_WITHOUT_SEALS: u8 = 3;
/// Maximum sessions tracked per volume, several times the number of nodes that share one. Beyond
/// it, the oldest is evicted. The MDS revokes fewer than half as many at one epoch, and revoked
/// sessions have a higher epoch than any session that can still write, so no revocation is evicted
/// while it matters.
const SESSIONS_MAX: usize = 4096;
/// Maximum tombstones of deleted volumes, which keep a delayed write from recreating a chunk. A
/// session that outlives this many deletions could only waste space under an unused id.
const DELETED_MAX: usize = 4096;

/// The state that a copyset replicates in addition to its chunks or records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopysetState {
    volumes: BTreeMap<VolumeId, Fence>,
    deleted: VecDeque<VolumeId>,
    /// The same volumes as `deleted`.
    deleted_set: BTreeSet<VolumeId>,
    /// Shard ranges that were split off, with the copysets that own them now.
    moved: Vec<(CopysetId, ShardRange)>,
    /// A closed seal outlives its chunks and their tombstone, because a client that has missed the
    /// move of its volume must never read holes here.
    seals: BTreeMap<VolumeId, Seal>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Fence {
    min_epoch: Epoch,
    /// Epoch of the last `Restore`.
    restored: Epoch,
    frozen_for: Option<VolumeId>,
    snapshot_of: Option<VolumeId>,
    sessions: BTreeMap<SessionId, SessionState>,
}

/// The highest epoch and sequence floor seen in a session's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SessionState {
    epoch: Epoch,
    floor: u64,
}

/// Error decoding a `CopysetState`.
#[derive(PartialEq, Eq, Debug, Error)]
pub enum StateError {
    #[error("copyset state is truncated")]
    Short(#[from] TryGetError),
    #[error(
        "copyset state has version {0}, but this build reads up to {VERSION}: run a newer Curve"
    )]
    Version(u8),
    #[error("copyset state: {0} are out of order or exceed the limit")]
    Order(&'static str),
    #[error("copyset state has {0} trailing bytes")]
    Trailing(usize),
}

impl CopysetState {
    /// Fails with `Moved` if the chunk's shard was split off this copyset.
    pub fn check_moved(&self, key: ChunkKey) -> Result<(), ChunkError> {
        let shard = chunk_shard(key);
        match self.moved.iter().any(|(_, shards)| shards.contains(shard)) {
            true => Err(ChunkError::Moved),
            false => Ok(()),
        }
    }

    /// Copysets that were split off this one, oldest first.
    pub fn children(&self) -> impl Iterator<Item = CopysetId> + '_ {
        self.moved.iter().map(|(child, _)| *child)
    }

    /// The most recently deleted volumes.
    pub fn deleted(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.deleted.iter().copied()
    }

    /// Whether `copyset` was split off this one.
    pub fn has_child(&self, copyset: CopysetId) -> bool {
        self.children().any(|child| child == copyset)
    }

    /// Moves `shards` to the new copyset `to` and returns its initial state, or `None` if this
    /// split was already applied. Rejected during a freeze, which would have to be thawed in both
    /// copysets.
    pub fn split(&mut self, to: CopysetId, shards: ShardRange) -> Result<Option<Self>, ChunkError> {
        if self.moved.contains(&(to, shards)) {
            return Ok(None);
        }
        let overlaps = |other: ShardRange| shards.first < other.end && other.first < shards.end;
        let is_valid = shards.first < shards.end && shards.end <= SHARDS_PER_POOL;
        if !is_valid || self.has_child(to) || self.moved.iter().any(|(_, moved)| overlaps(*moved)) {
            return Err(ChunkError::BadRequest);
        }
        if self.frozen().next().is_some() {
            return Err(ChunkError::Frozen);
        }
        let child = Self { moved: Vec::new(), ..self.clone() };
        self.moved.push((to, shards));
        self.debug_assert_invariants();
        Ok(Some(child))
    }

    /// Whether a session may read.
    pub fn check_read(
        &self,
        volume: VolumeId,
        session: SessionId,
        epoch: Epoch,
    ) -> Result<(), ChunkError> {
        if self.is_sealed(volume) {
            return Err(ChunkError::Sealed);
        }
        if self.deleted_set.contains(&volume) {
            return Err(ChunkError::Deleted);
        }
        let Some(fence) = self.volumes.get(&volume) else { return Ok(()) };
        let own = fence.sessions.get(&session).map_or(Epoch(0), |seen| seen.epoch);
        let min_epoch = fence.min_epoch.max(own);
        if epoch < min_epoch && !planted::has(Bug::IgnoreEpoch) {
            return Err(ChunkError::Fenced { min_epoch });
        }
        Ok(())
    }

    /// Whether a session may write at this moment.
    pub fn check_write(&self, volume: VolumeId, writer: &Writer) -> Result<(), ChunkError> {
        self.check_read(volume, writer.session, writer.epoch)?;
        match self.volumes.get(&volume) {
            Some(Fence { snapshot_of: Some(_), .. }) => Err(ChunkError::Forbidden),
            Some(Fence { frozen_for: Some(_), .. }) => Err(ChunkError::Frozen),
            _ => Ok(()),
        }
    }

    /// Records a write that is about to be applied, or rejects it.
    pub fn admit(&mut self, volume: VolumeId, writer: &Writer) -> Result<(), ChunkError> {
        self.check_write(volume, writer)?;
        let fence = self.volumes.entry(volume).or_default();
        let fresh = SessionState { epoch: writer.epoch, floor: writer.floor };
        let seen = fence.sessions.entry(writer.session).or_insert(fresh);
        if writer.epoch > seen.epoch {
            // A new epoch restarts the session's sequence numbers.
            *seen = fresh;
        }
        debug_assert!(
            seen.epoch == writer.epoch || planted::has(Bug::IgnoreEpoch),
            "a write of a fenced epoch was admitted"
        );
        seen.floor = seen.floor.max(writer.floor);
        let stale = writer.seq < seen.floor;
        if fence.sessions.len() > SESSIONS_MAX {
            fence.evict_oldest_except(writer.session);
        }
        if stale { Err(ChunkError::Stale) } else { Ok(()) }
    }

    /// Raises a fence, never lowers it.
    pub fn fence(&mut self, volume: VolumeId, min_epoch: Epoch) -> Result<(), ChunkError> {
        self.live(volume)?.raise(min_epoch);
        Ok(())
    }

    /// Raises the fence of one session, never lowers it.
    pub fn revoke(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        min_epoch: Epoch,
    ) -> Result<(), ChunkError> {
        let fence = self.live(volume)?;
        let own = fence.sessions.get(&session).map_or(fence.min_epoch, |seen| seen.epoch);
        if own < min_epoch {
            fence.sessions.insert(session, SessionState { epoch: min_epoch, floor: 0 });
            if fence.sessions.len() > SESSIONS_MAX {
                fence.evict_oldest_except(session);
            }
        }
        Ok(())
    }

    fn is_sealed(&self, volume: VolumeId) -> bool {
        self.seals.get(&volume).is_some_and(|seal| seal.is_closed())
            && !planted::has(Bug::IgnoreSeal)
    }

    /// Seals or unseals a volume, unless it has a newer seal.
    pub fn seal(&mut self, volume: VolumeId, seal: Seal) -> Result<(), ChunkError> {
        self.live(volume)?;
        let newest = self.seals.entry(volume).or_default();
        if seal < *newest {
            return Err(ChunkError::Stale);
        }
        *newest = seal;
        Ok(())
    }

    /// Freezes the volume for a snapshot. Returns true if the caller must copy its chunks, false if
    /// they are already copied.
    pub fn snapshot(&mut self, volume: VolumeId, snapshot: VolumeId) -> Result<bool, ChunkError> {
        if self.deleted_set.contains(&snapshot) {
            return Err(ChunkError::Deleted);
        }
        let frozen_for = self.live(volume)?.frozen_for;
        match self.volumes.get(&snapshot).map(|known| known.snapshot_of) {
            Some(of) if of != Some(volume) => return Err(ChunkError::BadRequest),
            Some(_) if frozen_for != Some(snapshot) => return Err(ChunkError::Thawed),
            Some(_) => return Ok(false),
            None if frozen_for.is_some() => return Err(ChunkError::Frozen),
            None => {}
        }
        self.live(volume)?.frozen_for = Some(snapshot);
        let taken = Fence { snapshot_of: Some(volume), ..Fence::default() };
        let replaced = self.volumes.insert(snapshot, taken);
        assert!(replaced.is_none(), "snapshot {snapshot} has replaced the fence of a volume");
        self.debug_assert_invariants();
        Ok(true)
    }

    /// Whether both are snapshots of one volume.
    pub fn are_of_one_volume(&self, one: VolumeId, other: VolumeId) -> bool {
        let of = |id: VolumeId| self.volumes.get(&id).and_then(|known| known.snapshot_of);
        of(one).is_some() && of(one) == of(other)
    }

    /// Ends the freeze for this snapshot, if it is still in effect.
    pub fn thaw(&mut self, volume: VolumeId, snapshot: VolumeId) {
        let fence = self.volumes.get_mut(&volume);
        if let Some(fence) = fence.filter(|fence| fence.frozen_for == Some(snapshot)) {
            fence.frozen_for = None;
        }
    }

    /// Volumes that are frozen, each with the snapshot that it is frozen for.
    pub fn frozen(&self) -> impl Iterator<Item = (VolumeId, VolumeId)> + '_ {
        self.volumes.iter().filter_map(|(volume, fence)| Some((*volume, fence.frozen_for?)))
    }

    /// Records a restore of `volume` from `snapshot`. Returns false if it was already restored at
    /// this epoch or a later one.
    pub fn restore(
        &mut self,
        volume: VolumeId,
        snapshot: VolumeId,
        epoch: Epoch,
    ) -> Result<bool, ChunkError> {
        let is_snapshot =
            |id: &VolumeId| self.volumes.get(id).is_some_and(|known| known.snapshot_of.is_some());
        let (source, target) = (is_snapshot(&snapshot), is_snapshot(&volume));
        let fence = self.live(volume)?;
        if fence.restored >= epoch {
            return Ok(false);
        }
        if !source || target {
            return Err(ChunkError::BadRequest);
        }
        fence.restored = epoch;
        fence.raise(epoch);
        self.debug_assert_invariants();
        Ok(true)
    }

    fn live(&mut self, volume: VolumeId) -> Result<&mut Fence, ChunkError> {
        if self.deleted_set.contains(&volume) {
            return Err(ChunkError::Deleted);
        }
        Ok(self.volumes.entry(volume).or_default())
    }

    /// Removes a volume's state and leaves a tombstone.
    pub fn delete(&mut self, volume: VolumeId) {
        let of = self.volumes.remove(&volume).and_then(|fence| fence.snapshot_of);
        if let Some(of) = of {
            self.thaw(of, volume);
        }
        if !self.is_sealed(volume) {
            self.seals.remove(&volume);
        }
        if self.deleted_set.insert(volume) {
            self.deleted.push_back(volume);
        }
        while self.deleted.len() > DELETED_MAX {
            let oldest = self.deleted.pop_front().expect("longer than the limit");
            self.deleted_set.remove(&oldest);
        }
        assert_eq!(self.deleted.len(), self.deleted_set.len(), "a tombstone is not indexed");
    }

    /// Visits every volume, so writes and fences do not call it. A damaged checkpoint or snapshot
    /// can violate these invariants, so release builds do not check them.
    fn debug_assert_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        for (volume, fence) in &self.volumes {
            assert!(!self.deleted_set.contains(volume), "deleted volume {volume} has a fence");
            assert!(fence.restored <= fence.min_epoch, "the restore of {volume} did not fence it");
            assert!(fence.sessions.len() <= SESSIONS_MAX, "volume {volume} has too many sessions");
            if let Some(snapshot) = fence.frozen_for {
                let origin = self.volumes.get(&snapshot).and_then(|known| known.snapshot_of);
                assert_eq!(origin, Some(*volume), "a volume is frozen for no snapshot of its own");
            }
        }
        let mut moved = Vec::from_iter(self.moved.iter().map(|(_, shards)| *shards));
        moved.sort_by_key(|shards| shards.first);
        assert!(moved.is_sorted_by(|a, b| a.end <= b.first), "a shard was split off twice");
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(if self.seals.is_empty() { VERSION_WITHOUT_SEALS } else { VERSION });
        out.put_u32_le(self.volumes.len() as u32);
        for (volume, fence) in &self.volumes {
            out.put_slice(&volume.to_bytes());
            out.put_u64_le(fence.min_epoch.0);
            out.put_u64_le(fence.restored.0);
            out.put_slice(&fence.frozen_for.unwrap_or_default().to_bytes());
            out.put_slice(&fence.snapshot_of.unwrap_or_default().to_bytes());
            out.put_u32_le(fence.sessions.len() as u32);
            for (session, seen) in &fence.sessions {
                out.put_u64_le(session.0);
                out.put_u64_le(seen.epoch.0);
                out.put_u64_le(seen.floor);
            }
        }
        out.put_u32_le(self.deleted.len() as u32);
        self.deleted.iter().for_each(|volume| out.put_slice(&volume.to_bytes()));
        out.put_u32_le(self.moved.len() as u32);
        for (copyset, shards) in &self.moved {
            [copyset.0, shards.first, shards.end].iter().for_each(|field| out.put_u32_le(*field));
        }
        if !self.seals.is_empty() {
            out.put_u32_le(self.seals.len() as u32);
        }
        for (volume, seal) in &self.seals {
            out.put_slice(&volume.to_bytes());
            out.put_u64_le(seal.0);
        }
        out.freeze()
    }

    pub fn decode(mut input: &[u8]) -> Result<Self, StateError> {
        let version = input.try_get_u8()?;
        if ![VERSION_WITHOUT_SEALS, VERSION].contains(&version) {
            return Err(StateError::Version(version));
        }
        let mut state = Self::default();
        for _ in 0..input.try_get_u32_le()? {
            let volume = get_volume(&mut input)?;
            if state.volumes.last_key_value().is_some_and(|(last, _)| *last >= volume) {
                return Err(StateError::Order("volumes"));
            }
            let fence = Fence::decode(&mut input)?;
            state.volumes.insert(volume, fence);
        }
        let deleted = input.try_get_u32_le()?;
        if deleted as usize > DELETED_MAX {
            return Err(StateError::Order("deleted volumes"));
        }
        for _ in 0..deleted {
            let volume = get_volume(&mut input)?;
            if state.volumes.contains_key(&volume) || !state.deleted_set.insert(volume) {
                return Err(StateError::Order("deleted volumes"));
            }
            state.deleted.push_back(volume);
        }
        for _ in 0..input.try_get_u32_le()? {
            let mut field = || input.try_get_u32_le();
            let (copyset, first, end) = (CopysetId(field()?), field()?, field()?);
            state.moved.push((copyset, ShardRange { first, end }));
        }
        let seals = if version == VERSION { input.try_get_u32_le()? } else { 0 };
        for _ in 0..seals {
            state.seals.insert(get_volume(&mut input)?, Seal(input.try_get_u64_le()?));
        }
        match input.len() {
            0 => Ok(state),
            more => Err(StateError::Trailing(more)),
        }
    }
}

impl Fence {
    fn raise(&mut self, min_epoch: Epoch) {
        self.min_epoch = self.min_epoch.max(min_epoch);
        let min_epoch = self.min_epoch;
        // Sessions below the fence are rejected by their epoch alone.
        self.sessions.retain(|_, seen| seen.epoch >= min_epoch);
    }

    /// Evicts the session with the lowest epoch by fencing it, which is always safe. If several
    /// share that epoch, a fence would end them all, so the first one opened is only forgotten. If
    /// it writes again, it is tracked again without its old floor.
    fn evict_oldest_except(&mut self, keep: SessionId) {
        let others = self.sessions.iter().filter(|(session, _)| **session != keep);
        let Some((epoch, oldest)) = others.map(|(session, seen)| (seen.epoch, *session)).min()
        else {
            return;
        };
        let mut rest = self.sessions.iter().filter(|(session, _)| **session != oldest);
        if rest.all(|(_, seen)| seen.epoch > epoch) {
            self.raise(Epoch(epoch.0 + 1));
        } else {
            self.sessions.remove(&oldest);
        }
    }

    fn decode(input: &mut &[u8]) -> Result<Self, StateError> {
        let min_epoch = Epoch(input.try_get_u64_le()?);
        let restored = Epoch(input.try_get_u64_le()?);
        let some = |id: VolumeId| (!id.is_nil()).then_some(id);
        let frozen_for = some(get_volume(input)?);
        let snapshot_of = some(get_volume(input)?);
        let mut sessions = BTreeMap::<SessionId, SessionState>::new();
        for _ in 0..input.try_get_u32_le()? {
            let session = SessionId(input.try_get_u64_le()?);
            let seen = SessionState {
                epoch: Epoch(input.try_get_u64_le()?),
                floor: input.try_get_u64_le()?,
            };
            if sessions.last_key_value().is_some_and(|(last, _)| *last >= session) {
                return Err(StateError::Order("sessions"));
            }
            sessions.insert(session, seen);
        }
        Ok(Self { min_epoch, restored, frozen_for, snapshot_of, sessions })
    }
}

fn get_volume(input: &mut &[u8]) -> Result<VolumeId, TryGetError> {
    input.try_get_u128().map(|id| VolumeId::from_bytes(id.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(n: u8) -> VolumeId {
        VolumeId::from_bytes([n; 16])
    }

    /// More than `SESSIONS_MAX`.
    const MANY: u64 = SESSIONS_MAX as u64 + 200;

    #[test]
    fn sessions_and_deletions_are_bounded() {
        let mut state = CopysetState::default();
        for n in 1..=MANY {
            let writer = Writer { session: SessionId(n), epoch: Epoch(n), seq: 1, floor: 1 };
            assert_eq!(state.admit(volume(1), &writer), Ok(()));
        }
        assert!(
            state.check_read(volume(1), SessionId(1), Epoch(1)).is_err(),
            "the oldest are fenced"
        );
        assert!(state.check_read(volume(1), SessionId(MANY), Epoch(MANY)).is_ok());
        (0..5000u64).for_each(|_| state.delete(VolumeId::random()));
        assert!(state.encode().len() < 170 << 10);
        assert_eq!(CopysetState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn too_many_sessions_at_one_epoch_raise_no_fence() {
        let mut state = CopysetState::default();
        let writer =
            |n, epoch| Writer { session: SessionId(n), epoch: Epoch(epoch), seq: 2, floor: 2 };
        for n in 1..=MANY {
            assert_eq!(state.admit(volume(1), &writer(n, 7)), Ok(()), "session {n}");
        }
        for n in [1, MANY / 2, MANY] {
            assert_eq!(state.check_read(volume(1), SessionId(n), Epoch(7)), Ok(()), "session {n}");
        }
        assert!(state.encode().len() < 100 << 10, "the oldest are forgotten");
        // Tracked sessions keep their floors, and a session's new epoch fences no other session.
        let late = Writer { seq: 1, floor: 1, ..writer(MANY - 10, 7) };
        assert_eq!(state.admit(volume(1), &late), Err(ChunkError::Stale));
        assert_eq!(state.admit(volume(1), &writer(MANY, 8)), Ok(()));
        assert_eq!(state.admit(volume(1), &writer(MANY + 1, 9)), Ok(()));
        assert_eq!(state.admit(volume(1), &writer(MANY - 1, 7)), Ok(()));
    }

    #[test]
    fn a_seal_ignores_older_ones_and_outlives_the_tombstone() {
        let mut state = CopysetState::default();
        let read = |state: &CopysetState| state.check_read(volume(1), SessionId(1), Epoch(1));
        let first = Seal::closed_at(5);
        assert_eq!(state.seal(volume(1), first), Ok(()));
        assert_eq!(state.admit(volume(1), &Writer::default()), Err(ChunkError::Sealed));
        assert_eq!(state.seal(volume(1), first.opened()), Ok(()));
        assert_eq!(state.seal(volume(1), first), Err(ChunkError::Stale));
        assert_eq!(read(&state), Ok(()));
        assert_eq!(state.seal(volume(1), Seal::closed_at(6)), Ok(()));
        state.delete(volume(1));
        (0..DELETED_MAX).for_each(|_| state.delete(VolumeId::random()));
        assert_eq!(read(&state), Err(ChunkError::Sealed));
    }

    /// The fixture of version 4. Never change it.
    #[test]
    fn a_state_of_version_4_keeps_its_seal() {
        let stored =
            [&[4][..], &[0; 12], &[1, 0, 0, 0], &[1; 16], &[11, 0, 0, 0, 0, 0, 0, 0]].concat();
        let state = CopysetState::decode(&stored).expect("a state");
        assert_eq!(state.seals, [(volume(1), Seal::closed_at(5))].into());
        assert_eq!(state.encode(), stored);
    }

    #[test]
    fn every_truncation_of_a_state_is_refused() {
        let mut state = CopysetState::default();
        state.fence(volume(1), Epoch(4)).expect("not deleted");
        state
            .admit(volume(2), &Writer { seq: 1, floor: 1, ..Writer::default() })
            .expect("not fenced");
        state.delete(volume(3));
        assert_eq!(state.snapshot(volume(2), volume(4)), Ok(true));
        assert_eq!(state.restore(volume(1), volume(4), Epoch(5)), Ok(true));
        let whole = state.encode();
        assert_eq!(CopysetState::decode(&whole).as_ref(), Ok(&state));
        for len in 0..whole.len() {
            assert!(CopysetState::decode(&whole[..len]).is_err(), "{len} bytes");
        }
        assert!(CopysetState::decode(&[&whole[..], b"x"].concat()).is_err());
        let twice = [&[VERSION, 2, 0, 0, 0][..], &[0; 68], &[0; 68], &[0; 8]].concat();
        assert_eq!(CopysetState::decode(&twice), Err(StateError::Order("volumes")));
    }
}
