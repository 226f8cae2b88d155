//! The write buffer of an open file: data that has been acknowledged but not yet uploaded. The data
//! itself is in the spool.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use curve_wire::file::now_ns;
use curve_wire::proto::FileAttributes;

use crate::blocks::BLOCK_LEN_MAX;
use crate::request::mount_of;
use crate::spool::{Entry, Kind, RUN_LEN_MAX, Spool, Spooled};

/// The most dirty memory per file.
const DIRTY_MAX: usize = RUN_LEN_MAX as usize;
/// The most runs per batch. Each run can split an existing slice in two, and metaservers keep at
/// most 4,096 slices per part.
const RUNS_MAX: usize = 1024;

#[derive(Default)]
pub struct WriteBuffer {
    batch: Batch,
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
    /// Times of the first and the last write.
    since_ns: i64,
    until_ns: i64,
    /// The committed mtime, set once an mtime that includes these writes has been reported.
    before_ns: Option<i64>,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.appended.is_empty()
    }

    /// If an mtime was reported for these writes: that time, and the mtime before them.
    pub fn reported_mtime(&self) -> Option<(i64, i64)> {
        // The two always differ, because the kernel invalidates its pages when the mtime changes.
        self.before_ns.map(|before| (self.until_ns.max(before.wrapping_add(1)), before))
    }

    fn appended_len(&self) -> u64 {
        self.appended.last().map_or(0, Spooled::end)
    }

    /// The blocks to upload, each as its run and its range in the file.
    pub fn written(&self) -> Vec<(&Spooled, Range<u64>)> {
        let runs = self.runs.iter();
        runs.flat_map(|(at, run)| split_at_parts(*at..run.end()).map(move |piece| (run, piece)))
            .collect()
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
    /// Buffers a write. Returns false if the buffer must be committed first: it is full, it holds
    /// appends, or the write touches a run other than by extending it. That keeps overlapping
    /// writes in order.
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
                let entry =
                    Entry { batch: batch.number, at, ..Entry::marker(Kind::Written, ino, 0) };
                let run = spool.put(entry, data)?;
                batch.memory += run.memory();
                batch.runs.insert(at, run);
            }
        }
        Ok(true)
    }

    /// Like [`Self::add`], for an append by request `id`. Its offset is chosen at commit time.
    pub fn append(&mut self, spool: &Spool, ino: Ino, data: &[u8], id: u64) -> io::Result<bool> {
        let batch = self.begin(spool);
        if batch.memory + data.len() > DIRTY_MAX || !batch.runs.is_empty() {
            return Ok(false);
        }
        // The kernel serializes the appends to a file within a mount, so only the last one can be
        // resent.
        let same_mount = |run: &&mut Spooled| mount_of(run.entry.id) == mount_of(id);
        if let Some(run) = batch.appended.last_mut().filter(same_mount) {
            batch.memory += spool.extend(run, data, id)?;
            return Ok(true);
        }
        let (number, at) = (batch.number, batch.appended_len());
        let entry = Entry { batch: number, at, ..Entry::marker(Kind::Appended, ino, id) };
        let run = spool.put(entry, data)?;
        batch.memory += run.memory();
        batch.appended.push(run);
        Ok(true)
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
        let batch = &mut self.batch;
        if batch.is_empty() {
            return;
        }
        let last = batch.runs.last_key_value().map_or(0, |(_, run)| run.end());
        attributes.size = attributes.size.max(last) + batch.appended_len();
        batch.before_ns.get_or_insert(attributes.modified_ns);
        if let Some((reported, _)) = batch.reported_mtime() {
            attributes.modified_ns = attributes.modified_ns.max(reported);
            attributes.changed_ns = reported.max(attributes.changed_ns + 1);
        }
    }

    /// Empties the buffer.
    pub fn take(&mut self) -> Batch {
        std::mem::take(&mut self.batch)
    }

    /// Removes a batch from the spool after it was committed, or lost with `errno`.
    pub fn finish(
        &mut self,
        spool: &Spool,
        ino: Ino,
        batch: Batch,
        errno: Option<i32>,
    ) -> io::Result<()> {
        let has_marker = self.markers.iter().any(|marker| marker.entry.kind == Kind::Lost);
        let lost = errno.filter(|_| !has_marker).map(|errno| {
            let marker = spool.put(Entry::marker(Kind::Lost, ino, errno as u64), &[])?;
            self.markers.push(marker);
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
    /// reached the file.
    pub fn resume(&mut self, spool: &Spool, found: Spooled, is_committed: bool) -> io::Result<()> {
        let Entry { kind, id, batch, at, .. } = found.entry;
        if matches!(kind, Kind::Appended | Kind::AppendDone) {
            self.appended_before.insert(id);
        }
        match kind {
            Kind::Written if is_committed => return spool.remove(found),
            Kind::Appended if is_committed => self.markers.push(spool.finish_append(found)?),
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
mod tests {
    use super::*;
    use crate::request::request_id;

    const INO: Ino = Ino(2);

    fn written(batch: &Batch, spool: &Spool) -> io::Result<Vec<(u64, Bytes)>> {
        let pieces = batch.written().into_iter();
        pieces.map(|(run, piece)| Ok((piece.start, spool.read_range(run, piece)?))).collect()
    }

    #[test]
    fn writes_share_a_batch_only_if_their_order_does_not_matter() -> io::Result<()> {
        let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
        for (at, data) in [(10, "abc"), (13, "de"), (100, "x")] {
            assert!(buffer.add(&spool, INO, at, data.as_bytes())?);
        }
        for (at, data) in [(12, "z"), (8, "zz"), (5, "zzzzzz")] {
            assert!(!buffer.add(&spool, INO, at, data.as_bytes())?);
        }
        assert!(!buffer.append(&spool, INO, b"z", 1)?);
        let batch = buffer.take();
        assert_eq!(written(&batch, &spool)?, [(10, "abcde".into()), (100, "x".into())]);
        assert!(buffer.append(&spool, INO, b"a", 1)? && buffer.append(&spool, INO, b"b", 2)?);
        assert!(!buffer.add(&spool, INO, 1000, b"z")?);
        let batch = buffer.take();
        assert_eq!((batch.appended(&spool)?, written(&batch, &spool)?), ("ab".into(), vec![]));
        Ok(())
    }

    /// The state that a successor would recover from `before`, if `batches` were committed.
    fn next(before: &Spool, batches: &[u64]) -> io::Result<(Spool, WriteBuffer)> {
        let (spool, found) = Spool::resume(before.descriptor(), 1)?;
        let mut buffer = WriteBuffer::default();
        for found in found {
            let is_committed = batches.contains(&found.entry.batch);
            buffer.resume(&spool, found, is_committed)?;
        }
        Ok((spool, buffer))
    }

    #[test]
    fn the_next_process_commits_buffered_appends_exactly_once() -> io::Result<()> {
        let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
        let other_mount = request_id(1, 2);
        assert!(
            buffer.append(&spool, INO, b"a", 1)?
                && buffer.append(&spool, INO, b"b", other_mount)?
        );
        let (spool, mut resumed) = next(&spool, &[])?;
        assert!(resumed.was_appended(1) && resumed.was_appended(other_mount));
        assert!(!resumed.was_appended(1) && !resumed.was_appended(3));
        assert_eq!(resumed.batch.appended(&spool)?, "ab");
        assert!(resumed.append(&spool, INO, b"c", 3)?);
        // The process dies after the commit, before it receives the reply.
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
        assert!(resumed.markers.iter().any(|marker| marker.entry.id == libc::ENOSPC as u64));
        resumed.close(&spool)?;
        assert!(next(&spool, &[])?.1.markers.is_empty());
        Ok(())
    }

    #[test]
    fn an_append_keeps_the_markers_of_other_mounts() -> io::Result<()> {
        let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
        for id in [1, request_id(1, 2)] {
            assert!(buffer.append(&spool, INO, b"a", id)?);
            let batch = buffer.take();
            buffer.finish(&spool, INO, batch, None)?;
        }
        let (_, mut resumed) = next(&spool, &[])?;
        assert!(resumed.was_appended(1) && resumed.was_appended(request_id(1, 2)));
        Ok(())
    }

    #[test]
    fn the_number_of_runs_in_a_batch_is_limited() -> io::Result<()> {
        let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
        let mut added = 0;
        while buffer.add(&spool, INO, added * 2, b"x")? {
            added += 1;
        }
        assert_eq!(added, RUNS_MAX as u64);
        assert!(buffer.add(&spool, INO, added * 2 - 1, b"x")?, "the last run can still grow");
        Ok(())
    }

    #[test]
    fn runs_are_split_at_part_boundaries() -> io::Result<()> {
        let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
        let whole = Bytes::from(vec![7; BLOCK_LEN_MAX as usize]);
        assert!(buffer.add(&spool, INO, BLOCK_LEN_MAX - 1, &[b"a", &whole[..], b"z"].concat())?);
        let expected = [
            (BLOCK_LEN_MAX - 1, "a".into()),
            (BLOCK_LEN_MAX, whole),
            (2 * BLOCK_LEN_MAX, "z".into()),
        ];
        assert!(written(&buffer.take(), &spool)? == expected);
        Ok(())
    }
}
