//! Space admission for writes that are about to be proposed.
//!
//! A replica that cannot store a committed write fails permanently, so space is reserved before the
//! proposal: exactly on this device, and going by the latest MDS report for the other voters.
//! Commands that free space are always admitted. `DeviceFill` says which writes a full device takes.
//! File data must also leave the space that block volumes have provisioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use curve_api::fill::{ReserveAccess, reserve};
use curve_api::proto::DeviceFill;
use curve_diskserver::CopysetSpace;
use curve_store::{Group, Store, Usage};
use curve_types::{BLOCK_SIZE, CopysetId, VolumeId};
use curve_wire::chunk::{ChunkError, ChunkRange};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::repair::blocking;

/// Maximum usage of the checkpoint space for chunk tables, in sixteenths, at which a snapshot is
/// admitted. Later writes make the copied tables diverge, which uses more, up to
/// `WRITE_SIXTEENTHS`.
const SNAPSHOT_SIXTEENTHS: u64 = 10;
/// The same limit for writes. It can only be reached with snapshots or clones.
const WRITE_SIXTEENTHS: u64 = 14;
/// The same limit for overwrites and small writes.
const RESERVE_SIXTEENTHS: u64 = 15;
/// The small writes of one volume may take this part of the reserve through each leader.
const VOLUME_RESERVE_PART: u64 = 16;
/// Other leaders also send writes to this device, which are not counted until they are applied.
/// Writes in flight therefore count this many times.
const IN_FLIGHT_FACTOR: u64 = 4;
/// Credit is renewed every second. Older credit limits nothing, so that IO never needs the MDS.
const CREDIT_LIFETIME: Duration = Duration::from_millis(2500);
/// How often and how long a deferred write is reconsidered. Clients retry after 4 s.
const DEFER_POLL: Duration = Duration::from_millis(10);
const DEFER_MAX: Duration = Duration::from_millis(1500);
/// Heartbeats until a write has been counted by every voter, reported, and deducted by the MDS.
const FILE_REPORT_LAG: usize = 4;

#[derive(Clone)]
pub(crate) struct Admission {
    store: Store,
    ledger: Arc<Mutex<Ledger>>,
}

/// Space for one write, released on drop. A write that commits after its proposer gave up is
/// covered by the store's reserve.
pub(crate) struct Reservation {
    ledger: Arc<Mutex<Ledger>>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut ledger = self.ledger.lock();
        assert!(ledger.in_flight >= self.bytes, "more space was released than was reserved");
        ledger.in_flight -= self.bytes;
    }
}

/// A write, or the zeroing of a range that has partial blocks.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    pub copyset: CopysetId,
    pub range: ChunkRange,
    pub is_zeroing: bool,
    pub access: ReserveAccess,
}

impl Demand {
    /// The bytes by which the write can increase the usage at most.
    fn growth_max(&self) -> u64 {
        let first = u64::from(self.range.offset) / BLOCK_SIZE;
        let end = u64::from(self.range.offset + self.range.len).div_ceil(BLOCK_SIZE);
        (end - first).min(if self.is_zeroing { 2 } else { u64::MAX }) * BLOCK_SIZE
    }

    /// The bytes by which the write increases the usage. May read the chunk's table from disk.
    async fn growth(self, group: &Group) -> Result<u64, ChunkError> {
        let ChunkRange { key, offset, len } = self.range;
        let count = move |group: &Group| match self.is_zeroing {
            false => group.unowned_blocks(key, offset, len).map(|it| it.holes + it.shared),
            // Zeroing rewrites the blocks at both ends, unless they are holes.
            true => [offset, offset + len - 1]
                .into_iter()
                .map(|edge| group.unowned_blocks(key, edge, 1).map(|it| it.shared))
                .sum(),
        };
        Ok(blocking(group, count).await.map_err(|_| ChunkError::Unavailable)? * BLOCK_SIZE)
    }
}

/// This device's space, in bytes.
#[derive(Clone, Copy)]
struct Local {
    capacity: u64,
    used: u64,
    /// The part of `used` that becomes free once Raft snapshots are sent and digests are computed.
    pinned: u64,
    /// The fill that the usage of the table space amounts to.
    tables: DeviceFill,
}

impl Local {
    fn of(usage: &Usage) -> Self {
        let tables = if has_table_space(usage, WRITE_SIXTEENTHS) {
            DeviceFill::Room
        } else if has_table_space(usage, RESERVE_SIXTEENTHS) {
            DeviceFill::ReserveLow
        } else {
            DeviceFill::Overfull
        };
        let blocks = usage.data_blocks_total.saturating_sub(usage.data_blocks_reserve);
        Self {
            capacity: blocks * BLOCK_SIZE,
            used: usage.occupied_blocks() * BLOCK_SIZE,
            pinned: usage.data_blocks_pinned * BLOCK_SIZE,
            tables,
        }
    }

    fn fill_after(&self, growth: u64) -> DeviceFill {
        DeviceFill::of(self.capacity.max(1), self.used + growth).max(self.tables)
    }

    fn needs_pinned_blocks(&self) -> bool {
        self.pinned > 0 && self.used + self.pinned > DeviceFill::Room.limit(self.capacity)
    }
}

/// Whether pinned blocks have taken half of the space that was left for writes. A view that can be
/// given up must then go, before writes are refused because of it.
pub(crate) fn needs_pinned_blocks(usage: &Usage) -> bool {
    Local::of(usage).needs_pinned_blocks()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Admit,
    /// The write may fit once the writes before it are accounted for, or pinned blocks are freed.
    Defer,
    Refuse,
}

/// The state behind admission decisions.
#[derive(Default)]
struct Ledger {
    /// Bytes reserved by admitted writes whose outcome is not known yet.
    in_flight: u64,
    /// The MDS's latest report. The fills stay in effect while the MDS is unreachable.
    copysets: BTreeMap<CopysetId, CopysetSpace>,
    reported_at: Option<Instant>,
    /// Bytes of the reserve that small writes have taken since it was last whole.
    taken: BTreeMap<VolumeId, u64>,
    file_volumes: BTreeSet<VolumeId>,
    /// File data that `file_room` may not include yet, by heartbeat, newest first.
    file_growth: [BTreeMap<CopysetId, u64>; FILE_REPORT_LAG],
}

impl Ledger {
    fn on_report(&mut self, now: Instant, copysets: BTreeMap<CopysetId, CopysetSpace>) {
        (self.copysets, self.reported_at) = (copysets, Some(now));
        self.file_growth.rotate_right(1);
        self.file_growth[0].clear();
    }

    /// Decides on a write that increases the usage by `growth` bytes, and charges an admitted one.
    /// With `is_estimate`, the write may need less, so it is not charged to the reserve.
    fn decide(
        &mut self,
        now: Instant,
        local: Local,
        demand: &Demand,
        growth: u64,
        is_estimate: bool,
    ) -> Verdict {
        let volume = demand.range.key.volume;
        let remote = self.copysets.get(&demand.copyset).copied().unwrap_or_default();
        let fill = local.fill_after(growth).max(remote.fill);
        let taken = self.taken.get(&volume).copied().unwrap_or(0);
        let has_share = demand.access.is_small
            && taken + growth <= reserve(local.capacity) / VOLUME_RESERVE_PART;
        let fill_max = match (growth, is_estimate) {
            (0, _) => DeviceFill::ReserveEmpty,
            (_, false) if has_share => DeviceFill::ReserveLow,
            (_, false) if demand.access.is_overdue => DeviceFill::Full,
            _ => DeviceFill::Room,
        };
        if fill > fill_max {
            let unpinned = Local { used: local.used - local.pinned, ..local };
            let will_fit = growth == 0 && unpinned.fill_after(0).max(remote.fill) <= fill_max;
            return if will_fit { Verdict::Defer } else { Verdict::Refuse };
        }
        if growth == 0 {
            return Verdict::Admit;
        }
        let is_file_data = self.file_volumes.contains(&volume);
        let recent = self.file_growth.iter().filter_map(|period| period.get(&demand.copyset));
        match remote.file_room.filter(|_| is_file_data) {
            Some(room) if growth > room => return Verdict::Refuse,
            Some(room) if growth + recent.sum::<u64>() > room => return Verdict::Defer,
            _ => {}
        }
        let lacks_credit = remote.credit == Some(0)
            && self.reported_at.is_some_and(|at| now < at + CREDIT_LIFETIME);
        if lacks_credit || local.fill_after(self.in_flight * IN_FLIGHT_FACTOR + growth) > fill_max {
            return Verdict::Defer;
        }
        self.in_flight += growth;
        if is_file_data {
            *self.file_growth[0].entry(demand.copyset).or_default() += growth;
        }
        if let Some(space) = self.copysets.get_mut(&demand.copyset) {
            space.credit = space.credit.map(|credit| credit.saturating_sub(growth));
        }
        if has_share && fill > DeviceFill::Room {
            self.taken.insert(volume, taken + growth);
        }
        Verdict::Admit
    }
}

impl Admission {
    pub fn new(store: Store) -> Self {
        Self { store, ledger: Arc::default() }
    }

    /// Replaces the MDS's report on the voters' devices.
    pub fn set_space(&self, copysets: BTreeMap<CopysetId, CopysetSpace>) {
        let has_room = Local::of(&self.store.usage()).fill_after(0) == DeviceFill::Room
            && copysets.values().all(|space| space.fill == DeviceFill::Room);
        let mut ledger = self.ledger.lock();
        if has_room {
            ledger.taken.clear();
        }
        ledger.on_report(Instant::now(), copysets);
    }

    pub fn set_file_volumes(&self, volumes: &[VolumeId]) {
        self.ledger.lock().file_volumes = volumes.iter().copied().collect();
    }

    /// Whether there is space for a snapshot's chunk tables. It needs no new data blocks.
    pub fn admit_snapshot(&self) -> bool {
        has_table_space(&self.store.usage(), SNAPSHOT_SIXTEENTHS)
    }

    /// Fails with `NoSpace` if this device or another voter's is too full for the write. While
    /// there is room, every block counts as new, which saves a lookup.
    pub async fn admit(&self, group: &Group, demand: Demand) -> Result<Reservation, ChunkError> {
        match self.try_admit(&demand, demand.growth_max(), true) {
            Ok(reservation) => Ok(reservation),
            // Boxed: this is rare, and its future would enlarge that of every request.
            Err(_) => Box::pin(self.admit_exactly(group, demand)).await,
        }
    }

    async fn admit_exactly(
        &self,
        group: &Group,
        demand: Demand,
    ) -> Result<Reservation, ChunkError> {
        let (began, growth) = (Instant::now(), demand.growth(group).await?);
        loop {
            match self.try_admit(&demand, growth, false) {
                Ok(reservation) => return Ok(reservation),
                Err(Verdict::Refuse) => return Err(ChunkError::NoSpace),
                Err(_) if began.elapsed() > DEFER_MAX => return Err(ChunkError::Unavailable),
                Err(_) => tokio::time::sleep(DEFER_POLL).await,
            }
        }
    }

    fn try_admit(
        &self,
        demand: &Demand,
        bytes: u64,
        is_estimate: bool,
    ) -> Result<Reservation, Verdict> {
        let local = Local::of(&self.store.usage());
        let verdict = self.ledger.lock().decide(Instant::now(), local, demand, bytes, is_estimate);
        match verdict {
            Verdict::Admit => Ok(Reservation { ledger: self.ledger.clone(), bytes }),
            other => Err(other),
        }
    }
}

fn has_table_space(usage: &Usage, sixteenths: u64) -> bool {
    usage.checkpoint_bytes * 16 <= usage.checkpoint_bytes_max * sixteenths
}

#[cfg(test)]
mod tests {
    use curve_types::{ChunkIndex, ChunkKey};

    use super::Verdict::{Admit, Defer, Refuse};
    use super::*;

    const CAPACITY: u64 = 100 << 30;
    const SMALL: ReserveAccess = ReserveAccess { is_small: true, is_overdue: false };
    const OVERDUE: ReserveAccess = ReserveAccess { is_small: false, is_overdue: true };

    fn demand(volume: u8, access: ReserveAccess) -> Demand {
        let key = ChunkKey { volume: VolumeId::from_bytes([volume; 16]), index: ChunkIndex(0) };
        let range = ChunkRange { key, offset: 0, len: 1 };
        Demand { copyset: CopysetId(1), range, is_zeroing: false, access }
    }

    fn local(used: u64) -> Local {
        Local { capacity: CAPACITY, used, pinned: 0, tables: DeviceFill::Room }
    }

    fn reported(fill: DeviceFill, credit: Option<u64>, at: Instant) -> Ledger {
        let copysets =
            [(CopysetId(1), CopysetSpace { fill, credit, ..CopysetSpace::default() })].into();
        Ledger { copysets, reported_at: Some(at), ..Ledger::default() }
    }

    #[test]
    fn pinned_blocks_may_take_half_of_the_space_that_is_left() {
        let limit = DeviceFill::Room.limit(CAPACITY);
        let needs =
            |unpinned, pinned| Local { pinned, ..local(unpinned + pinned) }.needs_pinned_blocks();
        assert!(!needs(limit - 8 * BLOCK_SIZE, 4 * BLOCK_SIZE));
        assert!(needs(limit - 8 * BLOCK_SIZE, 5 * BLOCK_SIZE));
        assert!(!needs(CAPACITY, 0));
        assert!(needs(CAPACITY, BLOCK_SIZE));
    }

    #[test]
    fn each_fill_refuses_one_more_kind_of_write() {
        let (plain, now) = (ReserveAccess::default(), Instant::now());
        let writes = [(plain, BLOCK_SIZE), (OVERDUE, BLOCK_SIZE), (SMALL, BLOCK_SIZE), (plain, 0)];
        for refused in 0..=writes.len() {
            let fill = DeviceFill::try_from(refused as i32).expect("a fill");
            let used = fill.limit(CAPACITY).min(2 * CAPACITY) - BLOCK_SIZE;
            for (n, (access, growth)) in writes.into_iter().enumerate() {
                let (demand, expected) =
                    (demand(1, access), if n < refused { Refuse } else { Admit });
                let own = Ledger::default().decide(now, local(used), &demand, growth, false);
                let other = reported(fill, None, now).decide(now, local(0), &demand, growth, false);
                assert_eq!([own, other], [expected; 2], "{fill:?}, write {n}");
            }
        }
    }

    #[test]
    fn an_overwrite_waits_for_the_blocks_that_a_transfer_pins() {
        let local = Local { pinned: CAPACITY, ..local(2 * CAPACITY) };
        let demand = demand(1, ReserveAccess::default());
        let ask = |growth| Ledger::default().decide(Instant::now(), local, &demand, growth, false);
        assert_eq!([ask(0), ask(BLOCK_SIZE)], [Defer, Refuse]);
    }

    #[test]
    fn the_small_writes_of_one_volume_leave_the_reserve_to_the_others() {
        let now = Instant::now();
        let mut ledger = reported(DeviceFill::Full, None, now);
        let share = reserve(CAPACITY) / VOLUME_RESERVE_PART;
        let mut ask =
            |volume, bytes| ledger.decide(now, local(0), &demand(volume, SMALL), bytes, false);
        assert_eq!([ask(1, share), ask(1, 1), ask(2, 1)], [Admit, Refuse, Admit]);
    }

    #[test]
    fn file_data_stays_within_its_room_although_reports_lag() {
        let (now, mut ledger) = (Instant::now(), Ledger::default());
        let [files, block] = [1, 2].map(|volume| demand(volume, ReserveAccess::default()));
        ledger.file_volumes.insert(files.range.key.volume);
        let room = |bytes| {
            [(CopysetId(1), CopysetSpace { file_room: Some(bytes), ..Default::default() })].into()
        };
        for expected in [Admit, Defer, Defer, Defer] {
            ledger.on_report(now, room(10));
            assert_eq!(ledger.decide(now, local(0), &files, 6, false), expected);
        }
        ledger.on_report(now, room(4));
        let mut ask = |demand, bytes| ledger.decide(now, local(0), demand, bytes, false);
        assert_eq!([ask(&files, 6), ask(&files, 4), ask(&block, 99)], [Refuse, Admit, Admit]);
    }

    #[test]
    fn credit_defers_growth_only_while_the_mds_renews_it() {
        let (now, demand) = (Instant::now(), demand(1, ReserveAccess::default()));
        let mut ledger = reported(DeviceFill::Room, Some(1), now);
        let mut ask = |at, bytes| ledger.decide(at, local(0), &demand, bytes, false);
        assert_eq!([ask(now, 9), ask(now, 9), ask(now, 0)], [Admit, Defer, Admit]);
        assert_eq!(ask(now + CREDIT_LIFETIME, 9), Admit);
    }
}
