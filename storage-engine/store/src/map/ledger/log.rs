//! Stores the ledger's counts at a cost that follows their changes.
//!
//! Each checkpoint appends a segment with the changes since the last one, and with the current
//! counts of the next few zones. That sweep goes round and round. A segment is dropped once the later
//! ones cover all zones, so an open reads about one and a half times the size of the counts.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::Ledger;
use crate::StoreError;
use crate::codec::{Get, Malformed, Put};
use crate::map::blobs::Blob;
use crate::map::counts::{Counts, ZONE_LEN, ZONE_WORDS, masks};

/// The sweep writes at least this many bytes per byte of changes.
const SWEEP_PER_CHANGE: usize = 2;
/// It also completes a lap within this many checkpoints, which bounds the number of segments.
const LAP_CHECKPOINTS_MAX: u32 = 256;
/// A small device gets a whole lap in each segment.
const SWEEP_LEN_MIN: usize = 32 << 10;
/// An open reads one segment at a time.
const SEGMENT_LEN: usize = 4 << 20;

/// Adds or subtracts one in a range of counters: 40 bits for the first, 23 for the length, and the
/// lowest for a decrement.
#[derive(Clone, Copy)]
pub(super) struct Delta(u64);

impl Delta {
    const LEN_MAX: u64 = (1 << 23) - 1;

    fn new(first: u64, len: u64, is_decrement: bool) -> Self {
        assert!(first < 1 << 40 && len <= Self::LEN_MAX, "{len} counters from {first}");
        Self(first << 24 | len << 1 | u64::from(is_decrement))
    }

    fn parts(self) -> (u64, u64, bool) {
        (self.0 >> 24, self.0 >> 1 & Self::LEN_MAX, self.0 & 1 != 0)
    }

    /// Extends the last delta if possible.
    pub fn append(journal: &mut Vec<Self>, counters: &Range<u64>, is_decrement: bool) {
        let added = counters.end - counters.start;
        if let Some(last) = journal.last_mut()
            && let (first, len, direction) = last.parts()
            && (first + len, direction) == (counters.start, is_decrement)
            && len + added <= Self::LEN_MAX
        {
            *last = Self::new(first, len + added, is_decrement);
            return;
        }
        journal.push(Self::new(counters.start, added, is_decrement));
    }
}

/// A position of the sweep. Laps are counted from the oldest segment at the open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Position {
    lap: u64,
    zone: u32,
}

impl Position {
    fn after(self, zones: u32, ends_lap: bool) -> Self {
        match ends_lap {
            true => Self { lap: self.lap + 1, zone: 0 },
            false => Self { zone: self.zone + zones, ..self },
        }
    }

    /// Whether a sweep from `start` to here has passed the zone.
    fn has_passed(self, start: Self, zone: u32) -> bool {
        let lap = start.lap + u64::from(zone < start.zone);
        Self { lap, zone } < self
    }

    /// Whether a sweep from `start` to here has passed all zones.
    fn is_lap_after(self, start: Self) -> bool {
        self >= Self { lap: start.lap + 1, ..start }
    }
}

/// A segment that is not written yet.
pub(crate) struct Segment {
    start: Position,
    pub bytes: Vec<u8>,
}

/// The segments of the newest checkpoint, oldest first.
#[derive(Default)]
pub(crate) struct LedgerLog {
    segments: VecDeque<(Position, Arc<Blob>)>,
    next: Position,
}

impl LedgerLog {
    pub fn blobs(&self) -> impl ExactSizeIterator<Item = &Arc<Blob>> {
        self.segments.iter().map(|(_, blob)| blob)
    }

    /// Encodes the ledger's changes and continues the sweep. The first call encodes all counts, and
    /// starts the journal. Each segment must then be written and passed to `push`.
    pub fn take_segments(&mut self, ledger: &mut Ledger) -> Vec<Segment> {
        let is_first = self.segments.is_empty();
        let mut deltas = ledger.journal.replace(Vec::new()).unwrap_or_default();
        if deltas.is_empty() && !is_first {
            return Vec::new();
        }
        let (counts, lap) = (&mut ledger.counts, self.next.lap);
        let mut bytes_due = SWEEP_LEN_MIN.max(SWEEP_PER_CHANGE * size_of_val(&deltas[..]));
        let zones_due =
            if is_first { counts.zones() } else { counts.zones() / LAP_CHECKPOINTS_MAX };
        let zone_due = self.next.zone + zones_due;
        let mut segments = Vec::new();
        while self.next.lap == lap && (bytes_due > 0 || self.next.zone < zone_due) {
            let (start, mut zones, mut end) = (self.next, Vec::new(), self.next.zone);
            while end < counts.zones()
                && zones.len() < SEGMENT_LEN
                && (zones.len() < bytes_due || end < zone_due)
            {
                counts.put_zone(end, &mut zones);
                end += 1;
            }
            bytes_due = bytes_due.saturating_sub(zones.len());
            let ends_lap = end >= counts.zones();
            self.next = start.after(end - start.zone, ends_lap);
            let mut bytes = Vec::with_capacity(16 + size_of_val(&deltas[..]) + zones.len());
            bytes.put_u32(start.zone);
            bytes.put_u32(end - start.zone);
            bytes.put_u8(ends_lap.into());
            bytes.put_u32(deltas.len() as u32);
            std::mem::take(&mut deltas).into_iter().for_each(|delta| bytes.put_u64(delta.0));
            bytes.put_bytes(&zones);
            segments.push(Segment { start, bytes });
        }
        segments
    }

    /// Adds the written segments of one `take_segments`, and drops those that they replace.
    pub fn push(&mut self, written: impl IntoIterator<Item = (Segment, Arc<Blob>)>) {
        self.segments.extend(written.into_iter().map(|(segment, blob)| (segment.start, blob)));
        while self.segments.get(1).is_some_and(|(start, _)| self.next.is_lap_after(*start)) {
            self.segments.pop_front();
        }
    }

    /// Reads the counts into an empty ledger. An error does not fail the store.
    pub fn load(blobs: &[Arc<Blob>], ledger: &mut Ledger) -> Result<Self, StoreError> {
        let (mut log, mut counts) = (Self::default(), Counts::default());
        let counters_max = ledger.tables_from + (1 << 32);
        let corrupt = |why: Malformed| StoreError::corrupt(format!("reference counts: {}", why.0));
        for blob in blobs {
            log.replay(blob, &blob.read()?, &mut counts, counters_max).map_err(corrupt)?;
        }
        if !log.segments.front().is_some_and(|(start, _)| log.next.is_lap_after(*start)) {
            return Err(corrupt(Malformed("some zones are missing")));
        }
        ledger.restore(counts);
        Ok(log)
    }

    fn replay(
        &mut self,
        blob: &Arc<Blob>,
        mut bytes: &[u8],
        counts: &mut Counts,
        counters_max: u64,
    ) -> Result<(), Malformed> {
        let (first_zone, zones, ends_lap) = (bytes.u32()?, bytes.u32()?, bytes.u8()? != 0);
        if self.segments.is_empty() {
            self.next.zone = first_zone;
        }
        let end_zone = u64::from(first_zone) + u64::from(zones);
        if first_zone != self.next.zone || end_zone * ZONE_LEN > counters_max {
            return Err(Malformed("a segment is out of order"));
        }
        self.segments.push_back((self.next, blob.clone()));
        let (start, next) = (self.segments[0].0, self.next);
        for _ in 0..bytes.u32()? {
            let (first, len, is_decrement) = Delta(bytes.u64()?).parts();
            if first + len > counters_max {
                return Err(Malformed("a counter is out of range"));
            }
            // The other zones get their counts from a later segment.
            let is_known = |word: u64| next.has_passed(start, (word / ZONE_WORDS) as u32);
            for (word, mask) in masks(first, len).filter(|(word, _)| is_known(*word)) {
                if !is_decrement {
                    counts.increment(word, mask);
                } else if counts.decrement(word, mask).is_none() {
                    return Err(Malformed("a counter is below zero"));
                }
            }
        }
        for zone in first_zone..first_zone + zones {
            if counts.read_zone(zone, &mut bytes)? && next.has_passed(start, zone) {
                return Err(Malformed("a zone does not match the changes before it"));
            }
        }
        self.next = next.after(zones, ends_lap);
        if bytes.is_empty() { Ok(()) } else { Err(Malformed("a segment is too long")) }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::SimDisk;
    use crate::device::health::Device;
    use crate::device::superblock::Areas;
    use crate::map::blobs::{BlobArea, BlobWriter};

    #[test]
    fn every_checkpoint_restores_the_counts_from_a_bounded_log() {
        const ZONES: u64 = 50;
        let areas = Areas { data_blocks: ZONES * ZONE_LEN, image_blocks: 10 };
        let device = Arc::new(Device::new(Arc::new(SimDisk::new(4 << 20))));
        let area = BlobArea::new(device, 0..4 << 20);
        let (mut ledger, mut log) = (Ledger::new(areas), LedgerLog::default());
        let (mut rng, mut referenced) = (SmallRng::seed_from_u64(1), Vec::new());
        for round in 0..120 {
            for _ in 0..if round == 0 { 500 } else { rng.random_range(0..40) } {
                let first = rng.random_range(0..areas.data_blocks as u32 - 200);
                referenced.push(first..first + rng.random_range(1..200));
                ledger.reference_blocks(referenced[referenced.len() - 1].clone());
                ledger.new_table();
                if rng.random() {
                    let run = referenced.swap_remove(rng.random_range(0..referenced.len()));
                    ledger.unreference_blocks(run, &mut Vec::new());
                }
            }
            let segments = log.take_segments(&mut ledger);
            let written: usize = segments.iter().map(|segment| segment.bytes.len()).sum();
            assert!(round == 0 || written < 48 << 10, "round {round} wrote {written} bytes");
            let mut writer = BlobWriter::new(&area);
            let blobs: Vec<_> = segments.iter().map(|it| writer.add(&it.bytes).unwrap()).collect();
            writer.flush().unwrap();
            log.push(segments.into_iter().zip(blobs));
            assert!(area.used_bytes() < 3 * ledger.memory(), "round {round}");

            let mut loaded = Ledger::new(areas);
            let reopened = LedgerLog::load(&Vec::from_iter(log.blobs().cloned()), &mut loaded);
            assert!(loaded.has_same_counts(&mut ledger), "round {round}");
            assert_eq!((loaded.used, loaded.tables), (ledger.used, ledger.tables));
            let reopened = reopened.unwrap();
            if round % 7 == 0 {
                (ledger, log) = (loaded, reopened);
            }
        }
        let partial = Vec::from_iter(log.blobs().skip(1).cloned());
        assert!(LedgerLog::load(&partial, &mut Ledger::new(areas)).is_err());
    }
}
