//! A replica's digest for a scrub. The state machine pins the records at the `Digest` command, and
//! the scrubber then hashes them in throttled steps.

use std::time::Duration;

use curve_api::proto::{RecordsFill, ScrubOrder, ScrubReport, TableDigest};
use curve_raft::in_thread;
use curve_types::CopysetId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::table::DigestScan;

/// A scan keeps replaced files on the disk, so it is not spread over days like a chunkserver's.
const BYTES_PER_SECOND: f64 = (32 << 20) as f64;
/// After each step the scrubber idles for at least this multiple of the time that it took.
const IDLE_FACTOR: u32 = 3;
/// A scan that has no order to read for this long is dropped: the scrub is paused or has ended.
const UNWANTED_MAX: Duration = Duration::from_secs(10);
/// Time for all replicas to report that they compute a digest, before the leader proposes another.
const DIGEST_RETRY_AFTER: Duration = Duration::from_secs(10);

/// The latest `Digest` command of one replica, shared by its state machine and the scrubber.
#[derive(Default)]
pub struct DigestSlot {
    /// Absent once it has ended, and while the scrubber executes a step of it.
    scan: Option<Scan>,
    /// Scans for the scrubber to drop, which is too slow for an apply or under this slot's lock.
    obsolete: Vec<Scan>,
    /// The log index of the command.
    index: u64,
    applied_at: Option<Instant>,
    pub report: ScrubReport,
}

pub struct Scan {
    records: DigestScan,
    /// Of the records disk at the first step.
    first_fill: Option<RecordsFill>,
    wanted_at: Instant,
}

impl DigestSlot {
    /// Replaces any earlier digest.
    pub fn begin(&mut self, scrub: u64, index: u64, records: DigestScan) {
        let (now, chunks) = (Instant::now(), records.records_total);
        let repaired = if self.report.number == scrub { self.report.repaired } else { 0 };
        let report = ScrubReport { number: scrub, chunks, repaired, ..Default::default() };
        self.obsolete.extend(self.scan.take());
        *self = Self {
            obsolete: std::mem::take(&mut self.obsolete),
            scan: Some(Scan { records, first_fill: None, wanted_at: now }),
            index,
            applied_at: Some(now),
            report: ScrubReport { is_digesting: true, ..report },
        };
    }

    /// The MDS then orders another digest, if it still needs one.
    fn abandon(&mut self) {
        self.obsolete.extend(self.scan.take());
        let ScrubReport { number, repaired, .. } = self.report;
        self.report = ScrubReport { number, repaired, ..Default::default() };
    }

    /// The scans that have ended. Drop them in a thread, after this slot is unlocked.
    pub fn take_obsolete(&mut self) -> Vec<Scan> {
        std::mem::take(&mut self.obsolete)
    }

    pub fn is_recent(&self, scrub: u64) -> bool {
        self.report.number == scrub
            && self.applied_at.is_some_and(|at| at.elapsed() < DIGEST_RETRY_AFTER)
    }

    /// Takes the scan for a step, if `order` allows one.
    fn take_scan(&mut self, order: Option<ScrubOrder>, fill: RecordsFill) -> Option<Scan> {
        let scan = self.scan.as_mut()?;
        let is_wanted = order.is_some_and(|order| order.walk && order.number == self.report.number);
        // The files that the scan keeps may be what has filled the disk.
        let is_harmful =
            fill >= RecordsFill::Full && scan.first_fill.is_some_and(|first| fill > first);
        if is_harmful || !is_wanted && scan.wanted_at.elapsed() > UNWANTED_MAX {
            self.abandon();
        }
        let scan = self.scan.take_if(|_| is_wanted)?;
        Some(Scan { wanted_at: Instant::now(), first_fill: scan.first_fill.or(Some(fill)), ..scan })
    }

    fn on_step(&mut self, scan: Scan, digest: Option<u64>) {
        self.report.bytes_read = scan.records.bytes_read;
        self.report.chunks_read = scan.records.records_read.min(self.report.chunks);
        match digest {
            None => self.scan = Some(scan),
            Some(_) => {
                self.obsolete.push(scan);
                self.end(digest);
            }
        }
    }

    /// Without a `value`, the records are unreadable.
    fn end(&mut self, value: Option<u64>) {
        self.report.digest = Some(TableDigest { index: self.index, value });
        self.report.unrepaired = value.is_none().into();
        self.report.ended = true;
        self.report.is_digesting = false;
    }
}

/// Advances a replica's scan, if it has one that may run. Returns the pause that must follow.
pub async fn step(
    copyset: CopysetId,
    slot: &Mutex<DigestSlot>,
    order: Option<ScrubOrder>,
    fill: RecordsFill,
) -> Option<Duration> {
    let (index, mut scan) = {
        let mut slot = slot.lock();
        (slot.index, slot.take_scan(order, fill)?)
    };
    let (began, bytes_before) = (Instant::now(), scan.records.bytes_read);
    // A task of its own contains a panic of the LSM tree over a damaged file.
    let read = tokio::spawn(in_thread(move || (scan.records.step(), scan))).await;
    let mut pause = began.elapsed() * IDLE_FACTOR;
    let mut slot = slot.lock();
    match read {
        // Another command has replaced this one meanwhile.
        read if slot.index != index => slot.obsolete.extend(read.ok().map(|(_, scan)| scan)),
        Ok((Ok(digest), scan)) => {
            let bytes = scan.records.bytes_read - bytes_before;
            pause = pause.max(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
            slot.on_step(scan, digest);
        }
        Ok((Err(error), scan)) => {
            tracing::warn!(%copyset, %error, "scrub found corrupt records");
            // The scrub cannot end before the table has been rebuilt.
            slot.report.repaired += 1;
            slot.obsolete.push(scan);
            slot.abandon();
        }
        Err(error) => {
            tracing::error!(%copyset, %error, "scrub found unreadable records");
            slot.end(None);
        }
    }
    Some(pause)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::table::tests::{COPYSET, open_idle, write};

    #[tokio::test]
    async fn a_corrupt_file_marks_its_table_and_needs_another_digest() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let tables = open_idle(dir.path())?;
        let table = tables.open_table(COPYSET)?;
        for index in 1..=20 {
            write(&table, index, curve_types::VolumeId::default(), "file")?;
        }
        table.sync()?;
        let file = dir.path().join("keyspaces/1/tables/0");
        let mut bytes = std::fs::read(&file)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(file, bytes)?;
        let slot = Mutex::new(DigestSlot::default());
        slot.lock().begin(5, 9, table.begin_digest([]));
        let order = ScrubOrder { number: 5, walk: true, ..Default::default() };
        assert!(step(COPYSET, &slot, Some(order), RecordsFill::Ample).await.is_some());
        assert!(table.is_damaged());
        assert_eq!(
            slot.lock().report,
            ScrubReport { number: 5, repaired: 1, ..Default::default() }
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_is_dropped_if_it_is_paused_or_the_disk_fills_up() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let tables = open_idle(dir.path())?;
        let table = tables.open_table(COPYSET)?;
        let order = |walk| Some(ScrubOrder { number: 5, walk, ..Default::default() });
        let mut slot = DigestSlot::default();

        slot.begin(5, 9, table.begin_digest([]));
        assert!(slot.take_scan(order(false), RecordsFill::Ample).is_none());
        assert!(slot.report.is_digesting, "the order to read may still be on its way");
        tokio::time::advance(2 * UNWANTED_MAX).await;
        assert!(slot.take_scan(order(false), RecordsFill::Ample).is_none());
        assert!(slot.scan.is_none() && !slot.report.is_digesting && !slot.report.ended);

        for (first_fill, continues) in [(RecordsFill::Nearly, false), (RecordsFill::Full, true)] {
            slot.begin(5, 10, table.begin_digest([]));
            let scan = slot.take_scan(order(true), first_fill).expect("it may run");
            slot.on_step(scan, None);
            assert_eq!(slot.take_scan(order(true), RecordsFill::Full).is_some(), continues);
            assert_eq!(slot.report.is_digesting, continues);
        }
        Ok(())
    }
}
