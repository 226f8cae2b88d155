//! What a mount has and the cluster has not: which files are open, and what was done or written and is not there
//! yet. It lies in a file in memory, so that it outlives the process if somebody keeps the descriptor.
//!
//! | from byte | of each place | |
//! |---|---|---|
//! | 0 | 64 | its entry: `Kind`, then inode, id, batch, at, len (8 each); 0 if it is free |
//! | 2^40 | 16 MiB | bytes of what was written |
//!
//! Numbers are little-endian. An entry lies in one page, so a kill never leaves half of one, and it is
//! written after its bytes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek64};

const ENTRY_LEN: usize = 64;
const FIELDS: usize = 6;
const DATA: u64 = 1 << 40;
/// Longest run of bytes.
pub const RUN_LEN_MAX: u64 = 16 << 20;
const FILE_LEN: u64 = 1 << 60;
const PAGE_LEN: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The file is open, as `id`.
    Handle = 1,
    /// Bytes that belong at `at`.
    Written = 2,
    /// Bytes for the file's end, behind those of the batch with a lower `at`. Request `id` brought the last.
    Appended = 3,
    /// The same once they are in the file, as long as that request may be asked again.
    Done = 4,
    /// Something that was written is lost: `id` is the error number.
    Lost = 5,
    /// Request `id` has done something that the cluster does not know yet, after what has a lower `at`. The bytes
    /// are a `Mutation`.
    Ahead = 6,
    /// Owner `at` has locked ranges of the file that is open as `id`, and has not closed it.
    Locker = 7,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub kind: Kind,
    pub ino: Ino,
    pub id: u64,
    /// What goes into the file at once, or not at all.
    pub batch: u64,
    pub at: u64,
    pub len: u64,
}

impl Entry {
    /// Without bytes.
    pub fn note(kind: Kind, ino: Ino, id: u64) -> Self {
        Self { kind, ino, id, batch: 0, at: 0, len: 0 }
    }

    fn encode(&self) -> [u8; FIELDS * 8] {
        let Self { kind, ino, id, batch, at, len } = *self;
        let mut out = [0; FIELDS * 8];
        let fields = [kind as u64, ino.0, id, batch, at, len].map(u64::to_le_bytes);
        out.copy_from_slice(fields.as_flattened());
        out
    }

    /// None if the place is free.
    fn decode(raw: &[u8]) -> io::Result<Option<Self>> {
        let field =
            |n: usize| u64::from_le_bytes(raw[n * 8..][..8].try_into().expect("eight bytes"));
        let kinds = [
            Kind::Handle,
            Kind::Written,
            Kind::Appended,
            Kind::Done,
            Kind::Lost,
            Kind::Ahead,
            Kind::Locker,
        ];
        let kind = match (field(0), kinds.into_iter().find(|kind| *kind as u64 == field(0))) {
            (0, _) => return Ok(None),
            (_, Some(kind)) if field(5) <= RUN_LEN_MAX => kind,
            (kind, _) => {
                let what = format!("unknown spool entry of kind {kind} and length {}", field(5));
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
        };
        let (ino, id, batch, at, len) = (Ino(field(1)), field(2), field(3), field(4), field(5));
        Ok(Some(Self { kind, ino, id, batch, at, len }))
    }
}

/// An entry and where it is.
#[derive(Debug)]
pub struct Spooled {
    place: u64,
    pub entry: Entry,
}

impl Spooled {
    /// Memory that its bytes take.
    pub fn memory(&self) -> usize {
        self.entry.len.next_multiple_of(PAGE_LEN) as usize
    }

    /// Where its bytes end in their file.
    pub fn end(&self) -> u64 {
        self.entry.at + self.entry.len
    }

    fn data(&self) -> u64 {
        DATA + self.place * RUN_LEN_MAX
    }
}

pub struct Spool {
    file: Arc<File>,
    places: Mutex<Places>,
    /// Number of the next batch.
    batch: AtomicU64,
}

/// No request has such a number.
const BATCHES: u64 = 1 << 63;

#[derive(Default)]
struct Places {
    free: Vec<u64>,
    /// Those from here on were never used.
    end: u64,
}

impl Spool {
    /// Of a session's first incarnation.
    pub fn new() -> io::Result<Self> {
        let file = File::from(memfd_create(c"curve-spool", MFdFlags::MFD_CLOEXEC)?);
        // Takes no memory by itself.
        file.set_len(FILE_LEN)?;
        Ok(Self::of(Arc::new(file), Places::default(), 0))
    }

    fn of(file: Arc<File>, places: Places, incarnation: u64) -> Self {
        let batch = AtomicU64::new(BATCHES | incarnation << 32);
        Self { file, places: Mutex::new(places), batch }
    }

    /// Goes on with what another process had, and tells what that is. Each incarnation of the session has
    /// batches of its own.
    pub fn resume(file: Arc<File>, incarnation: u64) -> io::Result<(Self, Vec<Spooled>)> {
        let (mut found, mut places, mut page) = (Vec::new(), Places::default(), [0; 4096]);
        let mut at = 0;
        loop {
            at = match lseek64(&file, at as i64, Whence::SeekData) {
                Ok(data) if (data as u64) < DATA => data as u64,
                Ok(_) | Err(Errno::ENXIO) => break,
                Err(errno) => return Err(errno.into()),
            };
            file.read_exact_at(&mut page, at)?;
            for (place, raw) in (at / ENTRY_LEN as u64..).zip(page.chunks_exact(ENTRY_LEN)) {
                let Some(entry) = Entry::decode(raw)? else { continue };
                places.free.extend(places.end..place);
                places.end = place + 1;
                found.push(Spooled { place, entry });
            }
            at += PAGE_LEN;
        }
        Ok((Self::of(file, places, incarnation), found))
    }

    pub fn new_batch(&self) -> u64 {
        self.batch.fetch_add(1, Ordering::Relaxed)
    }

    /// What it lives as long as.
    pub fn descriptor(&self) -> Arc<File> {
        self.file.clone()
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an entry in, with its bytes.
    pub fn put(&self, entry: Entry, data: &[u8]) -> io::Result<Spooled> {
        let place = {
            let mut places = self.places();
            places.free.pop().unwrap_or_else(|| {
                places.end += 1;
                places.end - 1
            })
        };
        let mut spooled = Spooled { place, entry: Entry { len: 0, ..entry } };
        match self.extend(&mut spooled, data, entry.id) {
            Ok(_) => Ok(spooled),
            Err(error) => {
                // Its memory, if it has got any, is the next one's.
                self.places().free.push(spooled.place);
                Err(error)
            }
        }
    }

    /// Adds bytes behind those that it has, which `id` brings, and answers how much more memory they take.
    pub fn extend(&self, spooled: &mut Spooled, data: &[u8], id: u64) -> io::Result<usize> {
        let before = spooled.memory();
        self.file.write_all_at(data, spooled.data() + spooled.entry.len)?;
        let len = spooled.entry.len + data.len() as u64;
        self.set(spooled, Entry { id, len, ..spooled.entry })?;
        Ok(spooled.memory() - before)
    }

    fn set(&self, spooled: &mut Spooled, entry: Entry) -> io::Result<()> {
        self.file.write_all_at(&entry.encode(), spooled.place * ENTRY_LEN as u64)?;
        spooled.entry = entry;
        Ok(())
    }

    pub fn read(&self, spooled: &Spooled) -> io::Result<Bytes> {
        self.read_range(spooled, spooled.entry.at..spooled.end())
    }

    /// Those of its bytes that belong in a range of their file.
    pub fn read_range(&self, spooled: &Spooled, range: Range<u64>) -> io::Result<Bytes> {
        let mut data = BytesMut::zeroed((range.end - range.start) as usize);
        self.file.read_exact_at(&mut data, spooled.data() + (range.start - spooled.entry.at))?;
        Ok(data.freeze())
    }

    /// Forgets the bytes, but not who brought them.
    pub fn finish(&self, mut spooled: Spooled) -> io::Result<Spooled> {
        let before = spooled.entry;
        self.set(&mut spooled, Entry { kind: Kind::Done, len: 0, ..before })?;
        self.release(spooled.data(), before.len)?;
        Ok(spooled)
    }

    pub fn remove(&self, spooled: Spooled) -> io::Result<()> {
        let free = [0; FIELDS * 8];
        self.file.write_all_at(&free, spooled.place * ENTRY_LEN as u64)?;
        self.release(spooled.data(), spooled.entry.len)?;
        self.places().free.push(spooled.place);
        Ok(())
    }

    /// Gives memory back. Not before the entry is gone: it would stand for zeroes.
    fn release(&self, at: u64, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let len = len.next_multiple_of(PAGE_LEN);
        Ok(fallocate(&*self.file, mode, at as i64, len as i64)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);

    fn written(at: u64) -> Entry {
        Entry { at, batch: 1, ..Entry::note(Kind::Written, INO, 0) }
    }

    #[test]
    fn what_is_there_is_there_for_the_next_process() -> io::Result<()> {
        let spool = Spool::new()?;
        let gone = spool.put(written(0), b"gone")?;
        let mut run = spool.put(written(10), b"ab")?;
        spool.extend(&mut run, &[b'c'; 10_000], 0)?;
        let handle = spool.put(Entry::note(Kind::Handle, INO, 3), &[])?;
        spool.remove(gone)?;
        let (run, handle) = (run.entry, handle.entry);

        let (spool, mut found) = Spool::resume(spool.descriptor(), 1)?;
        assert_eq!(found.iter().map(|found| found.entry).collect::<Vec<_>>(), [run, handle]);
        let again = spool.put(written(0), b"x")?;
        assert_eq!(again.place, 0, "it was free");
        assert_eq!(&spool.read(&found[0])?[..3], b"abc");
        let done = spool.finish(found.swap_remove(0))?;
        assert_eq!((done.entry.kind, done.entry.at, done.memory()), (Kind::Done, 10, 0));
        spool.remove(again)?;
        spool.remove(done)?;

        let (_, found) = Spool::resume(spool.descriptor(), 1)?;
        assert_eq!(found.len(), 1);
        // All memory is free but the page of the entries.
        let stat = nix::sys::stat::fstat(&*spool.descriptor())?;
        assert_eq!(stat.st_blocks * 512, PAGE_LEN as i64);
        Ok(())
    }

    #[test]
    fn nonsense_is_refused() -> io::Result<()> {
        let spool = Spool::new()?;
        spool.file.write_all_at(&[9], 0)?;
        assert!(Spool::resume(spool.descriptor(), 1).is_err());
        Ok(())
    }
}
