//! What this mount knows of a file that it has open: what was written and is not uploaded yet.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use curve_wire::file::now_ns;
use curve_wire::proto::FileAttributes;
use tokio::sync::Mutex;

use crate::blocks::BLOCK_LEN_MAX;
use crate::mount_of;
use crate::spool::{Entry, Kind, RUN_LEN_MAX, Spool, Spooled};

/// Memory that waits of a file at most.
const DIRTY_MAX: usize = RUN_LEN_MAX as usize;
/// Runs that wait of a file at most. Each can cut in two what the file has there, and metaservers keep no more
/// than 4,096 pieces of 4 MiB.
const RUNS_MAX: usize = 1024;

#[derive(Default)]
pub struct OpenFile {
    handles: AtomicUsize,
    /// Whether locks of it were asked for here.
    is_locked: AtomicBool,
    pub dirty: Mutex<Dirty>,
    /// Why something that was written is lost, for all who ask for it to be kept; 0 if nothing is.
    failed: AtomicI32,
    /// No `fsync` or `close` has returned the latest failure yet.
    is_unreported: AtomicBool,
}

/// What waits of a file.
#[derive(Default)]
pub struct Dirty {
    batch: Batch,
    /// Whose bytes were appended last, and what is lost: as long as somebody may ask again.
    notes: Vec<Spooled>,
    /// Requests of an earlier process that have appended something.
    appended_before: HashSet<u64>,
}

/// What goes into a file at once: runs of bytes by where they begin, none of which touches another, or
/// bytes for the file's end.
#[derive(Default)]
pub struct Batch {
    pub number: u64,
    runs: BTreeMap<u64, Spooled>,
    appended: Vec<Spooled>,
    pub memory: usize,
    /// Times of the first and the last write.
    since_ns: i64,
    until_ns: i64,
    /// When the file was changed before, if anybody was shown that these bytes have changed it since.
    before_ns: Option<i64>,
}

/// All that is open.
#[derive(Default)]
pub struct Opened {
    pub files: HashMap<Ino, Arc<OpenFile>>,
    pub handles: HashMap<u64, Spooled>,
    /// By handle and owner: who has locked ranges through it.
    pub lockers: BTreeMap<(u64, u64), Spooled>,
}

impl OpenFile {
    pub fn add_handle(&self) {
        self.handles.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether it was the last.
    pub fn drop_handle(&self) -> bool {
        self.handles.fetch_sub(1, Ordering::Relaxed) == 1
    }

    pub fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Relaxed)
    }

    pub fn note_lock(&self) {
        self.is_locked.store(true, Ordering::Relaxed);
    }

    /// Notes that something that was written is lost.
    pub fn note_failure(&self, errno: i32) {
        self.failed.store(errno, Ordering::Relaxed);
        self.is_unreported.store(true, Ordering::Relaxed);
    }

    /// The failure, for a caller that returns it to the application.
    pub fn report_failure(&self) -> Option<i32> {
        self.failure().inspect(|_| self.is_unreported.store(false, Ordering::Relaxed))
    }

    pub fn has_unreported_failure(&self) -> bool {
        self.is_unreported.load(Ordering::Relaxed)
    }

    pub fn failure(&self) -> Option<i32> {
        Some(self.failed.load(Ordering::Relaxed)).filter(|errno| *errno != 0)
    }
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.appended.is_empty()
    }

    /// When the file has changed, by what was shown of it; and when before.
    pub fn shown(&self) -> Option<(i64, i64)> {
        // Never the same: by that, kernels drop what they remember of the bytes.
        self.before_ns.map(|before| (self.until_ns.max(before.wrapping_add(1)), before))
    }

    /// Bytes for the file's end.
    fn appended_len(&self) -> u64 {
        self.appended.last().map_or(0, Spooled::end)
    }

    /// What was written: for each block its run, and where it belongs.
    pub fn written(&self) -> Vec<(&Spooled, Range<u64>)> {
        let runs = self.runs.iter();
        runs.flat_map(|(at, run)| pieces(*at..run.end()).map(move |piece| (run, piece))).collect()
    }

    /// What goes to the file's end.
    pub fn appended(&self, spool: &Spool) -> io::Result<Bytes> {
        let mut all = BytesMut::with_capacity(self.appended_len() as usize);
        for run in &self.appended {
            all.extend_from_slice(&spool.read(run)?);
        }
        Ok(all.freeze())
    }
}

impl Dirty {
    /// Whether the bytes could be added to what waits. Others have to be written first: order between
    /// bytes that overlap is what callers rely on.
    pub fn add(&mut self, spool: &Spool, ino: Ino, at: u64, data: &[u8]) -> io::Result<bool> {
        let batch = self.begin(spool);
        if batch.memory + data.len() > DIRTY_MAX || !batch.appended.is_empty() {
            return Ok(false);
        }
        let has_room = batch.runs.len() < RUNS_MAX;
        let before = batch.runs.range_mut(..=at + data.len() as u64).next_back();
        match before.map(|(_, run)| run).filter(|run| run.end() >= at) {
            Some(run) if run.end() == at => batch.memory += spool.extend(run, data, 0)?,
            Some(_) => return Ok(false),
            None if !has_room => return Ok(false),
            None => {
                let entry = Entry { batch: batch.number, at, ..Entry::note(Kind::Written, ino, 0) };
                let run = spool.put(entry, data)?;
                batch.memory += run.memory();
                batch.runs.insert(at, run);
            }
        }
        Ok(true)
    }

    /// The same for bytes that go to the file's end, wherever that is by then. `asked` has brought them.
    pub fn append(&mut self, spool: &Spool, ino: Ino, data: &[u8], asked: u64) -> io::Result<bool> {
        let batch = self.begin(spool);
        if batch.memory + data.len() > DIRTY_MAX || !batch.runs.is_empty() {
            return Ok(false);
        }
        // A kernel appends to a file by one request after the other, so only the last may come again.
        let same_mount = |run: &&mut Spooled| mount_of(run.entry.id) == mount_of(asked);
        if let Some(run) = batch.appended.last_mut().filter(same_mount) {
            batch.memory += spool.extend(run, data, asked)?;
            return Ok(true);
        }
        let (number, at) = (batch.number, batch.appended_len());
        let entry = Entry { batch: number, at, ..Entry::note(Kind::Appended, ino, asked) };
        let run = spool.put(entry, data)?;
        batch.memory += run.memory();
        batch.appended.push(run);
        Ok(true)
    }

    /// Whether an earlier process has appended this, but not said so.
    pub fn was_appended(&mut self, asked: u64) -> bool {
        self.appended_before.remove(&asked)
    }

    fn begin(&mut self, spool: &Spool) -> &mut Batch {
        let (batch, now) = (&mut self.batch, now_ns());
        if batch.is_empty() {
            (batch.since_ns, batch.number) = (now, spool.new_batch());
        }
        batch.until_ns = now;
        batch
    }

    pub fn memory(&self) -> usize {
        self.batch.memory
    }

    /// Whether something has waited for so long.
    pub fn is_old(&self, age: Duration) -> bool {
        !self.batch.is_empty() && now_ns() - self.batch.since_ns >= age.as_nanos() as i64
    }

    /// What the cluster knows, as whoever writes here has to see it.
    pub fn seen(&mut self, attributes: &mut FileAttributes) {
        let batch = &mut self.batch;
        if batch.is_empty() {
            return;
        }
        let last = batch.runs.last_key_value().map_or(0, |(_, run)| run.end());
        attributes.size = attributes.size.max(last) + batch.appended_len();
        batch.before_ns.get_or_insert(attributes.modified_ns);
        if let Some((shown, _)) = batch.shown() {
            attributes.modified_ns = attributes.modified_ns.max(shown);
            attributes.changed_ns = shown.max(attributes.changed_ns + 1);
        }
    }

    /// Nothing waits afterwards.
    pub fn take(&mut self) -> Batch {
        std::mem::take(&mut self.batch)
    }

    /// Forgets a batch that is in the file, or lost for the reason that `errno` gives.
    pub fn finish(
        &mut self,
        spool: &Spool,
        ino: Ino,
        batch: Batch,
        errno: Option<i32>,
    ) -> io::Result<()> {
        let is_noted = self.notes.iter().any(|note| note.entry.kind == Kind::Lost);
        let lost = errno.filter(|_| !is_noted).map(|errno| {
            let note = spool.put(Entry::note(Kind::Lost, ino, errno as u64), &[])?;
            self.notes.push(note);
            io::Result::Ok(())
        });
        // Each mount that has brought more has been answered what it brought before.
        let mounts: HashSet<u16> =
            batch.appended.iter().map(|run| mount_of(run.entry.id)).collect();
        let is_answered = |note: &mut Spooled| {
            note.entry.kind == Kind::Done && mounts.contains(&mount_of(note.entry.id))
        };
        for note in self.notes.extract_if(.., is_answered) {
            spool.remove(note)?;
        }
        for run in batch.appended {
            self.notes.push(spool.finish(run)?);
        }
        batch.runs.into_values().try_for_each(|run| spool.remove(run))?;
        lost.unwrap_or(Ok(()))
    }

    /// Nobody asks any more.
    pub fn close(&mut self, spool: &Spool) -> io::Result<()> {
        let batch = self.take();
        let all = batch.runs.into_values().chain(batch.appended).chain(self.notes.drain(..));
        all.into_iter().try_for_each(|spooled| spool.remove(spooled))
    }

    /// Takes in what an earlier process had of the file; `is_in` if the batch is in the file.
    pub fn resume(&mut self, spool: &Spool, found: Spooled, is_in: bool) -> io::Result<()> {
        let Entry { kind, id, batch, at, .. } = found.entry;
        if matches!(kind, Kind::Appended | Kind::Done) {
            self.appended_before.insert(id);
        }
        match kind {
            Kind::Written if is_in => return spool.remove(found),
            Kind::Appended if is_in => self.notes.push(spool.finish(found)?),
            Kind::Written | Kind::Appended => {
                let now = now_ns();
                (self.batch.since_ns, self.batch.until_ns) = (now, now);
                self.batch.number = batch;
                self.batch.memory += found.memory();
                match kind {
                    Kind::Written => drop(self.batch.runs.insert(at, found)),
                    _ => {
                        let place = self.batch.appended.partition_point(|run| run.entry.at < at);
                        self.batch.appended.insert(place, found);
                    }
                }
            }
            _ => self.notes.push(found),
        }
        Ok(())
    }
}

/// Cut where blocks have to end.
pub fn pieces(mut rest: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let piece = rest.start..(rest.start + 1).next_multiple_of(BLOCK_LEN_MAX).min(rest.end);
        rest.start = piece.end;
        (!piece.is_empty()).then_some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_of;

    const INO: Ino = Ino(2);

    fn written(batch: &Batch, spool: &Spool) -> io::Result<Vec<(u64, Bytes)>> {
        let pieces = batch.written().into_iter();
        pieces.map(|(run, piece)| Ok((piece.start, spool.read_range(run, piece)?))).collect()
    }

    #[test]
    fn bytes_wait_only_where_their_order_does_not_matter() -> io::Result<()> {
        let (spool, mut dirty) = (Spool::new()?, Dirty::default());
        for (at, data) in [(10, "abc"), (13, "de"), (100, "x")] {
            assert!(dirty.add(&spool, INO, at, data.as_bytes())?);
        }
        for (at, data) in [(12, "z"), (8, "zz"), (5, "zzzzzz")] {
            assert!(!dirty.add(&spool, INO, at, data.as_bytes())?);
        }
        assert!(!dirty.append(&spool, INO, b"z", 1)?);
        let batch = dirty.take();
        assert_eq!(written(&batch, &spool)?, [(10, "abcde".into()), (100, "x".into())]);
        assert!(dirty.append(&spool, INO, b"a", 1)? && dirty.append(&spool, INO, b"b", 2)?);
        assert!(!dirty.add(&spool, INO, 1000, b"z")?);
        let batch = dirty.take();
        assert_eq!((batch.appended(&spool)?, written(&batch, &spool)?), ("ab".into(), vec![]));
        Ok(())
    }

    /// What a process that went on after `before` would have.
    fn next(before: &Spool, batches: &[u64]) -> io::Result<(Spool, Dirty)> {
        let (spool, found) = Spool::resume(before.descriptor(), 1)?;
        let mut dirty = Dirty::default();
        for found in found {
            let is_in = batches.contains(&found.entry.batch);
            dirty.resume(&spool, found, is_in)?;
        }
        Ok((spool, dirty))
    }

    #[test]
    fn what_waits_is_written_by_the_next_process_once() -> io::Result<()> {
        let (spool, mut dirty) = (Spool::new()?, Dirty::default());
        let other_mount = request_of(1, 2);
        assert!(
            dirty.append(&spool, INO, b"a", 1)? && dirty.append(&spool, INO, b"b", other_mount)?
        );
        let (spool, mut resumed) = next(&spool, &[])?;
        assert!(resumed.was_appended(1) && resumed.was_appended(other_mount));
        assert!(!resumed.was_appended(1) && !resumed.was_appended(3));
        assert_eq!(resumed.batch.appended(&spool)?, "ab");
        assert!(resumed.append(&spool, INO, b"c", 3)?);
        // It dies when the cluster has the batch, but it does not know.
        let number = resumed.take().number;
        let (spool, mut resumed) = next(&spool, &[number])?;
        assert!(resumed.batch.is_empty() && resumed.was_appended(other_mount));
        assert!(resumed.was_appended(3));
        // Requests before the last batch have been answered.
        assert!(resumed.append(&spool, INO, b"d", 4)?);
        let batch = resumed.take();
        resumed.finish(&spool, INO, batch, Some(libc::ENOSPC))?;
        let (spool, mut resumed) = next(&spool, &[])?;
        assert!(resumed.batch.is_empty() && resumed.was_appended(4) && !resumed.was_appended(3));
        assert!(resumed.notes.iter().any(|note| note.entry.id == libc::ENOSPC as u64));
        resumed.close(&spool)?;
        assert!(next(&spool, &[])?.1.notes.is_empty());
        Ok(())
    }

    #[test]
    fn what_one_mount_appends_says_nothing_of_another() -> io::Result<()> {
        let (spool, mut dirty) = (Spool::new()?, Dirty::default());
        for asked in [1, request_of(1, 2)] {
            assert!(dirty.append(&spool, INO, b"a", asked)?);
            let batch = dirty.take();
            dirty.finish(&spool, INO, batch, None)?;
        }
        let (_, mut resumed) = next(&spool, &[])?;
        assert!(resumed.was_appended(1) && resumed.was_appended(request_of(1, 2)));
        Ok(())
    }

    #[test]
    fn no_more_runs_wait_than_a_file_can_take() -> io::Result<()> {
        let (spool, mut dirty) = (Spool::new()?, Dirty::default());
        let mut added = 0;
        while dirty.add(&spool, INO, added * 2, b"x")? {
            added += 1;
        }
        assert_eq!(added, RUNS_MAX as u64);
        assert!(dirty.add(&spool, INO, added * 2 - 1, b"x")?, "the last one goes on");
        Ok(())
    }

    #[test]
    fn pieces_end_where_blocks_do() -> io::Result<()> {
        let (spool, mut dirty) = (Spool::new()?, Dirty::default());
        let whole = Bytes::from(vec![7; BLOCK_LEN_MAX as usize]);
        assert!(dirty.add(&spool, INO, BLOCK_LEN_MAX - 1, &[b"a", &whole[..], b"z"].concat())?);
        let expected = [
            (BLOCK_LEN_MAX - 1, "a".into()),
            (BLOCK_LEN_MAX, whole),
            (2 * BLOCK_LEN_MAX, "z".into()),
        ];
        assert!(written(&dirty.take(), &spool)? == expected);
        Ok(())
    }
}
