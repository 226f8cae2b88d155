//! The write buffer of an open file: data that has been acknowledged but not yet uploaded. The data
//! itself is in the spool.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_api::file::now_ns;
use curve_api::proto::FileAttributes;
use curve_types::Ino;
use tokio::task::JoinHandle;

use crate::blocks::BLOCK_LEN_MAX;
use crate::error::FsError;
use crate::metadata::grants::Claim;
use crate::request::mount_of;
use crate::spool::{Entry, Kind, RUN_LEN_MAX, Spool, Spooled};

/// The most dirty memory per file.
const DIRTY_MAX: usize = RUN_LEN_MAX as usize;
/// The most runs per batch. Each run can split an existing slice in two, and metaservers keep at
/// most 4,096 slices per part.
const RUNS_MAX: usize = 1024;
/// The same for a batch that is uploaded in the background. A resume merges it with the next one.
const BACKGROUND_RUNS_MAX: usize = 64;
/// How far the clock that set an mtime can be ahead of this node's. A later mtime is from `utime`.
const CLOCK_AHEAD_MAX_NS: i64 = 1_000_000_000;

type Upload = JoinHandle<(WriteBuffer, Result<(), FsError>)>;

#[derive(Default)]
pub struct WriteBuffer {
    batch: Batch,
    /// The previous batch, while it is committed in the background: its end, and the task.
    upload: Option<(u64, Upload)>,
    /// The mtime that its commit will store.
    upload_mtime_ns: Option<i64>,
    /// That batch is one that a resume could not merge with the next, which must therefore wait.
    is_upload_exclusive: bool,
    /// Spool entries for finished appends and for lost writes, kept while a request may be resent.
    markers: Vec<Spooled>,
    /// Append requests that a previous process executed.
    appended_before: HashSet<u64>,
}

/// Writes that are committed atomically: either runs of contiguous bytes, keyed by offset and never
/// overlapping, or appends.
#[derive(Default)]
pub struct Batch {
    pub number: u64,
    runs: BTreeMap<u64, Spooled>,
    appended: Vec<Spooled>,
    pub memory: usize,
    /// Quota for the growth of the file.
    pub claim: Option<Claim>,
    /// The mount of all writes. `None` for appends, whose offset the kernel does not know.
    pub writer: Option<u16>,
    /// Times of the first and the last write.
    since_ns: i64,
    until_ns: i64,
    /// The file's mtime without this batch, as of the last write. `None` after a resume, until an
    /// mtime is reported.
    before_ns: Option<i64>,
}

/// Why a batch takes no more writes. It has a single run then, whose spool entry has this bit.
#[derive(Clone, Copy)]
pub enum Seal {
    /// A later `utime` has been queued, which the commit must not undo.
    KeepsMtime = 1,
    /// `close` has returned. The commit must not overwrite what other mounts have written since.
    Closed = 2,
}

/// Why a batch was dropped, with the errno.
#[derive(Clone, Copy)]
pub enum Failure {
    Lost(i32),
    /// None of its writes had been acknowledged, so the mount has lost nothing.
    Refused(i32),
}

/// In `at` of a spool entry of `Kind::Lost`. A process of an earlier version takes it for a loss.
const REFUSED: u64 = 2;

impl Failure {
    fn marker(self, ino: Ino) -> Entry {
        let (at, errno) = match self {
            Self::Lost(errno) => (0, errno),
            Self::Refused(errno) => (REFUSED, errno),
        };
        Entry { at, ..Entry::marker(Kind::Lost, ino, errno as u64) }
    }

    pub fn of_marker(marker: &Entry) -> Self {
        let errno = marker.id as i32;
        if marker.at == REFUSED { Self::Refused(errno) } else { Self::Lost(errno) }
    }
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.appended.is_empty()
    }

    /// The mtime of these writes, and the mtime before them.
    pub fn mtime(&self) -> Option<(i64, i64)> {
        if self.has_seal(Seal::KeepsMtime) {
            // Any change has overtaken such a write, whatever the clocks say.
            return Some((1, i64::MIN));
        }
        let before = self.before_ns?;
        // The two always differ, because the kernel invalidates its pages when the mtime changes.
        let is_ahead = (self.until_ns..self.until_ns + CLOCK_AHEAD_MAX_NS).contains(&before);
        Some((if is_ahead { before + 1 } else { self.until_ns }, before))
    }

    pub fn has_seal(&self, seal: Seal) -> bool {
        self.seals() & seal as u64 != 0
    }

    fn seals(&self) -> u64 {
        self.runs.values().next().map_or(0, |run| run.entry.id)
    }

    /// The offset of the first write that is no append, or 0.
    pub fn start(&self) -> u64 {
        self.runs.keys().next().copied().unwrap_or(0)
    }

    /// The end of the last write that is no append, or 0.
    pub fn end(&self) -> u64 {
        self.runs.last_key_value().map_or(0, |(_, run)| run.end())
    }

    pub fn appended_len(&self) -> u64 {
        self.appended.last().map_or(0, Spooled::end)
    }

    /// The pieces to upload, in order, each as its run and its range in the file.
    pub fn written(&self) -> Vec<(&Spooled, Range<u64>)> {
        let runs = self.runs.iter();
        runs.flat_map(|(at, run)| split_at_parts(*at..run.end()).map(move |piece| (run, piece)))
            .collect()
    }

    /// Whether `memory` equals a recount, and the writes are disjoint and of one kind.
    fn is_consistent(&self) -> bool {
        let memory: usize = self.runs.values().chain(&self.appended).map(Spooled::memory).sum();
        memory == self.memory
            && (self.runs.is_empty() || self.appended.is_empty())
            && self.runs.values().is_sorted_by(|one, next| one.end() <= next.entry.at)
            && self.appended.is_sorted_by(|one, next| one.end() == next.entry.at)
    }

    /// The data to append.
    pub fn appended(&self, spool: &Spool) -> io::Result<Bytes> {
        let mut all = BytesMut::with_capacity(self.appended_len() as usize);
        for run in &self.appended {
            all.extend_from_slice(&spool.read(run)?);
        }
        Ok(all.freeze())
    }
}

impl WriteBuffer {
    /// Whether a write can be buffered without a commit. Appends and other writes do not mix.
    pub fn has_room(&self, len: usize, is_append: bool) -> bool {
        let Batch { runs, appended, memory, .. } = &self.batch;
        let is_alike =
            if is_append { runs.is_empty() && self.upload.is_none() } else { appended.is_empty() };
        let is_open = !self.is_upload_exclusive && self.batch.seals() == 0;
        is_open && is_alike && memory + len <= DIRTY_MAX && runs.len() < RUNS_MAX
    }

    /// The batch, if it is a single run that has its quota, and no other is being committed.
    pub fn single_run(&self) -> Option<&Batch> {
        let Batch { runs, claim, .. } = &self.batch;
        (runs.len() == 1 && claim.is_some() && self.upload.is_none()).then_some(&self.batch)
    }

    pub fn has_seal(&self, seal: Seal) -> bool {
        self.batch.has_seal(seal)
    }

    /// The caller has checked [`Self::single_run`].
    pub fn seal(&mut self, spool: &Spool, seal: Seal) -> io::Result<()> {
        assert_eq!(self.batch.runs.len(), 1, "only a single run can be sealed atomically");
        let seals = self.batch.seals() | seal as u64;
        self.batch.runs.values_mut().try_for_each(|run| spool.extend(run, &[], seals).map(drop))
    }

    /// Whether no write is buffered or being committed in the background.
    pub fn is_idle(&self) -> bool {
        self.batch.is_empty() && self.upload.is_none()
    }

    pub fn is_uploading(&self) -> bool {
        self.upload.as_ref().is_some_and(|(_, task)| !task.is_finished())
    }

    pub fn may_upload_in_background(&self) -> bool {
        (1..=BACKGROUND_RUNS_MAX).contains(&self.batch.runs.len()) && self.batch.seals() == 0
    }

    /// Moves the batch to a buffer of its own, which `spawn` commits. Only one may be in flight.
    pub fn start_upload(&mut self, spawn: impl FnOnce(Self) -> Upload) {
        assert!(self.upload.is_none(), "a second batch is committed in the background");
        self.upload_mtime_ns = self.batch.mtime().map(|(mtime, _)| mtime);
        self.upload = Some((self.end(), spawn(Self { batch: self.take(), ..Self::default() })));
    }

    /// Moves the batch and the markers to a buffer of their own, for a commit that the caller waits
    /// for. Either [`Self::rejoin`] or [`Self::leave_in_background`] must follow.
    pub fn split_off(&mut self) -> Self {
        Self { batch: self.take(), markers: std::mem::take(&mut self.markers), ..Self::default() }
    }

    pub fn rejoin(&mut self, committed: Self) {
        self.markers.extend(committed.markers);
    }

    /// Tracks a commit whose caller was cancelled. `end` is that of its batch.
    pub fn leave_in_background(&mut self, end: u64, commit: Upload) {
        assert!(self.upload.is_none(), "a second batch is committed in the background");
        self.upload = Some((end, commit));
        self.is_upload_exclusive = true;
    }

    /// Until this has returned, the buffer and the committed file together may lack writes.
    pub async fn wait_for_upload(&mut self) -> Result<(), FsError> {
        let Some((_, task)) = &mut self.upload else { return Ok(()) };
        let joined = task.await;
        (self.upload, self.upload_mtime_ns, self.is_upload_exclusive) = (None, None, false);
        let (done, result) = joined.map_err(|_| FsError::Refused(libc::EIO))?;
        self.rejoin(done);
        result
    }

    /// How much the batch would add to a file of `size` bytes, with one more write or append.
    pub fn growth(&self, size: u64, at: Option<u64>, len: u64) -> u64 {
        let size = self.upload.as_ref().map_or(size, |(end, _)| size.max(*end));
        at.map_or(self.batch.appended_len() + len, |at| {
            self.end().max(at + len).saturating_sub(size)
        })
    }

    pub fn claim(&mut self) -> &mut Option<Claim> {
        &mut self.batch.claim
    }

    /// Call before [`Self::add`].
    pub fn note_writer(&mut self, mount: u16) {
        self.batch.writer = self.is_only_from(mount).then_some(mount);
    }

    /// Whether the page cache of this mount has all of the buffered writes.
    pub fn is_only_from(&self, mount: u16) -> bool {
        self.batch.is_empty() || self.batch.writer == Some(mount)
    }

    /// Buffers a write. The caller has checked `has_room`.
    pub fn add(&mut self, spool: &Spool, ino: Ino, mut at: u64, mut data: &[u8]) -> io::Result<()> {
        let batch = self.begin(spool);
        while !data.is_empty() {
            let next = batch.runs.range(at + 1..).next().map_or(u64::MAX, |(start, _)| *start);
            let run = batch.runs.range_mut(..=at).next_back().map(|(_, run)| run);
            let end = run.as_ref().map(|run| run.end()).filter(|end| *end > at).unwrap_or(next);
            let (piece, rest) = data.split_at((end - at).min(data.len() as u64) as usize);
            match run {
                Some(run) if run.end() > at => spool.overwrite(run, at, piece)?,
                Some(run)
                    if run.end() == at && run.entry.len + piece.len() as u64 <= RUN_LEN_MAX =>
                {
                    batch.memory += spool.extend(run, piece, 0)?
                }
                _ => {
                    let entry =
                        Entry { batch: batch.number, at, ..Entry::marker(Kind::Written, ino, 0) };
                    let run = spool.put(entry, piece)?;
                    batch.memory += run.memory();
                    batch.runs.insert(at, run);
                }
            }
            (at, data) = (at + piece.len() as u64, rest);
        }
        Ok(())
    }

    /// Call after a write, with the committed mtime. Returns the new mtime.
    pub fn note_mtime(&mut self, committed_ns: i64) -> i64 {
        self.batch.before_ns = self.upload_mtime_ns.or(Some(committed_ns));
        self.batch.mtime().map_or(committed_ns, |(mtime, _)| mtime)
    }

    pub fn has_appends(&self) -> bool {
        !self.batch.appended.is_empty()
    }

    /// The end of the last buffered write that is no append, or 0.
    pub fn end(&self) -> u64 {
        self.batch.end()
    }

    /// The buffered data within a range, with its offsets.
    pub fn read(&self, spool: &Spool, range: Range<u64>) -> io::Result<Vec<(u64, Bytes)>> {
        let runs = self.batch.runs.range(..range.end).rev();
        let pieces = runs.take_while(|(_, run)| run.end() > range.start).map(|(at, run)| {
            let start = range.start.max(*at);
            Ok((start, spool.read_range(run, start..range.end.min(run.end()))?))
        });
        pieces.collect()
    }

    /// Like [`Self::add`], for an append by request `id`. Its offset is chosen at commit time.
    pub fn append(&mut self, spool: &Spool, ino: Ino, data: &[u8], id: u64) -> io::Result<()> {
        let batch = self.begin(spool);
        batch.writer = None;
        // The kernel serializes the appends to a file within a mount, so only the last one can be
        // resent.
        let same_mount = |run: &&mut Spooled| mount_of(run.entry.id) == mount_of(id);
        if let Some(run) = batch.appended.last_mut().filter(same_mount) {
            batch.memory += spool.extend(run, data, id)?;
            return Ok(());
        }
        let (number, at) = (batch.number, batch.appended_len());
        let entry = Entry { batch: number, at, ..Entry::marker(Kind::Appended, ino, id) };
        let run = spool.put(entry, data)?;
        batch.memory += run.memory();
        batch.appended.push(run);
        Ok(())
    }

    /// Whether a previous process executed this append. Returns true only once.
    pub fn was_appended(&mut self, id: u64) -> bool {
        self.appended_before.remove(&id)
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

    /// Whether the oldest buffered write is at least this old.
    pub fn is_older_than(&self, age: Duration) -> bool {
        !self.batch.is_empty() && now_ns() - self.batch.since_ns >= age.as_nanos() as i64
    }

    /// Applies the buffered writes to a file's committed size and times.
    pub fn overlay(&mut self, attributes: &mut FileAttributes) {
        let (last, batch) = (self.end(), &mut self.batch);
        if batch.is_empty() {
            return;
        }
        attributes.size = attributes.size.max(last) + batch.appended_len();
        attributes.data_len = attributes.size.min(attributes.data_len + batch.memory as u64);
        batch.before_ns.get_or_insert(attributes.modified_ns);
        if let Some((written_ns, before_ns)) = batch.mtime() {
            let times = attributes.version().after_write(written_ns, before_ns);
            (attributes.modified_ns, attributes.changed_ns) = (times.modified_ns, times.changed_ns);
        }
    }

    /// Empties the buffer.
    pub fn take(&mut self) -> Batch {
        debug_assert!(self.batch.is_consistent(), "batch {} is inconsistent", self.batch.number);
        std::mem::take(&mut self.batch)
    }

    /// Removes a batch from the spool after it was committed, or has failed.
    pub fn finish(
        &mut self,
        spool: &Spool,
        ino: Ino,
        batch: Batch,
        failure: Option<Failure>,
    ) -> io::Result<()> {
        let is_new = |new: &Entry| {
            self.markers.iter().all(|old| (old.entry.kind, old.entry.at) != (new.kind, new.at))
        };
        let lost = failure.map(|failure| failure.marker(ino)).filter(is_new).map(|marker| {
            self.markers.push(spool.put(marker, &[])?);
            io::Result::Ok(())
        });
        // A mount that has appended again has received the replies to its earlier appends.
        let mounts: HashSet<u16> =
            batch.appended.iter().map(|run| mount_of(run.entry.id)).collect();
        let is_answered = |marker: &mut Spooled| {
            marker.entry.kind == Kind::AppendDone && mounts.contains(&mount_of(marker.entry.id))
        };
        for marker in self.markers.extract_if(.., is_answered) {
            spool.remove(marker)?;
        }
        for run in batch.appended {
            self.markers.push(spool.finish_append(run)?);
        }
        batch.runs.into_values().try_for_each(|run| spool.remove(run))?;
        lost.unwrap_or(Ok(()))
    }

    /// Removes all of the file's entries from the spool, once no request for it can be resent.
    pub fn close(&mut self, spool: &Spool) -> io::Result<()> {
        let batch = self.take();
        let all = batch.runs.into_values().chain(batch.appended).chain(self.markers.drain(..));
        all.into_iter().try_for_each(|spooled| spool.remove(spooled))
    }

    /// Adopts a spool entry of a previous process. `is_committed` says whether the entry's batch
    /// reached the file. Entries must come in the order of their batches.
    pub fn resume(&mut self, spool: &Spool, found: Spooled, is_committed: bool) -> io::Result<()> {
        let Entry { kind, id, batch, at, .. } = found.entry;
        if matches!(kind, Kind::Appended | Kind::AppendDone) {
            self.appended_before.insert(id);
        }
        match kind {
            Kind::Written if is_committed => return spool.remove(found),
            Kind::Appended if is_committed => self.markers.push(spool.finish_append(found)?),
            // The previous batch was being committed in the background.
            Kind::Written if !self.batch.is_empty() && self.batch.number != batch => {
                self.add(spool, found.entry.ino, at, &spool.read(&found)?)?;
                spool.remove(found)?;
            }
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
            _ => self.markers.push(found),
        }
        Ok(())
    }
}

/// Splits a range at the boundaries of parts, which no block may cross.
pub fn split_at_parts(mut rest: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let piece = rest.start..(rest.start + 1).next_multiple_of(BLOCK_LEN_MAX).min(rest.end);
        rest.start = piece.end;
        (!piece.is_empty()).then_some(piece)
    })
}

#[cfg(test)]
mod tests;
