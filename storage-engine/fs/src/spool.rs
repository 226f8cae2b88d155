//! The spool holds a mount's state that the cluster does not have: open handles, buffered writes
//! and queued mutations. It is a memfd, so it survives the process if another one keeps the
//! descriptor open.
//!
//! | offset | size per slot | content |
//! |---|---|---|
//! | 0 | 64 bytes | entry: `Kind`, inode, id, batch, at, len (8 bytes each); zero if free |
//! | 2^40 | 16 MiB | the entry's data |
//! | 2^59 | | reserved: thread IDs of version 0.3.0; see [`outwait_cached_names`] |
//!
//! Numbers are little-endian. An entry never crosses a page, so a kill cannot tear it, and it is
//! written after its data.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{SysconfVar, Whence, lseek64, sysconf};
use parking_lot::{Mutex, MutexGuard};

use crate::request::mount_of;

const ENTRY_LEN: usize = 64;
const FIELDS: usize = 6;
const DATA_OFFSET: u64 = 1 << 40;
/// The most data that one entry can have.
pub const RUN_LEN_MAX: u64 = 16 << 20;
const CALLERS_OFFSET: u64 = 1 << 59;
const FILE_LEN: u64 = 1 << 60;
/// Version 0.3.0 waits this long too, if it cannot see the callers of its predecessor.
const NAMES_EXPIRE_WITHIN: Duration = Duration::from_millis(500);

/// The kernel's page size, which is 64 KiB on some arm64 systems.
pub fn page_len() -> u64 {
    static LEN: LazyLock<u64> = LazyLock::new(|| {
        sysconf(SysconfVar::PAGE_SIZE).ok().flatten().expect("Linux has a page size") as u64
    });
    *LEN
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The file is open with handle `id`. `at` and `batch` hold an `Opened`, which older versions
    /// ignore.
    Handle = 1,
    /// Data for file offset `at`. `id` has the bits of a `Seal`, which older versions ignore.
    Written = 2,
    /// Data to append, after the batch's entries with a lower `at`. Request `id` added the last of
    /// it.
    Appended = 3,
    /// An append that has left the buffer, kept while request `id` may be resent.
    AppendDone = 4,
    /// An acknowledged change to the file was lost; `id` is the errno. With `at` 1, the entry is
    /// kept until the file has been opened and closed. With `at` 2, the change was refused before
    /// it was acknowledged. With inode 0, it is kept until the mount with number `batch` has ended.
    Lost = 5,
    /// A `Mutation` by request `id` that awaits write-back. `at` is its sequence number. If `id`
    /// is that of a write batch, `batch` is the number of the mount.
    Mutation = 6,
    /// Owner `at` has requested byte-range locks through handle `id`, and has not closed it.
    LockOwner = 7,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub kind: Kind,
    pub ino: Ino,
    pub id: u64,
    /// The id of the write batch, which is committed atomically.
    pub batch: u64,
    pub at: u64,
    pub len: u64,
}

impl Entry {
    /// An entry without data.
    pub fn marker(kind: Kind, ino: Ino, id: u64) -> Self {
        Self { kind, ino, id, batch: 0, at: 0, len: 0 }
    }

    /// The mount that made the change of a `Kind::Mutation`.
    pub fn mount(&self) -> u16 {
        if self.id & BATCH_ID_FLAG == 0 { mount_of(self.id) } else { self.batch as u16 }
    }

    fn encode(&self) -> [u8; FIELDS * 8] {
        let Self { kind, ino, id, batch, at, len } = *self;
        let mut out = [0; FIELDS * 8];
        let fields = [kind as u64, ino.0, id, batch, at, len].map(u64::to_le_bytes);
        out.copy_from_slice(fields.as_flattened());
        out
    }

    /// `None` if the slot is free.
    fn decode(raw: &[u8]) -> io::Result<Option<Self>> {
        let field =
            |n: usize| u64::from_le_bytes(raw[n * 8..][..8].try_into().expect("eight bytes"));
        let kinds = [
            Kind::Handle,
            Kind::Written,
            Kind::Appended,
            Kind::AppendDone,
            Kind::Lost,
            Kind::Mutation,
            Kind::LockOwner,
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

/// An entry and its slot.
#[derive(Debug)]
pub struct Spooled {
    slot: u64,
    pub entry: Entry,
}

impl Spooled {
    /// The memory that its data occupies.
    pub fn memory(&self) -> usize {
        self.entry.len.next_multiple_of(page_len()) as usize
    }

    /// The file offset at which its data ends.
    pub fn end(&self) -> u64 {
        self.entry.at + self.entry.len
    }

    fn data(&self) -> u64 {
        DATA_OFFSET + self.slot * RUN_LEN_MAX
    }
}

pub struct Spool {
    file: Arc<File>,
    slots: Mutex<Slots>,
    /// The id of the next batch.
    batch: AtomicU64,
}

/// Set in every batch id and in no request id.
const BATCH_ID_FLAG: u64 = 1 << 63;

#[derive(Default)]
struct Slots {
    free: Vec<u64>,
    /// Slots from here on have never been used.
    end: u64,
}

impl Spool {
    /// An empty spool, for the first incarnation of a session.
    pub fn new() -> io::Result<Self> {
        let file = File::from(memfd_create(c"curve-spool", MFdFlags::MFD_CLOEXEC)?);
        // The file is sparse.
        file.set_len(FILE_LEN)?;
        Ok(Self::with_slots(Arc::new(file), Slots::default(), 0))
    }

    fn with_slots(file: Arc<File>, slots: Slots, incarnation: u64) -> Self {
        let batch = AtomicU64::new(BATCH_ID_FLAG | incarnation << 32);
        Self { file, slots: Mutex::new(slots), batch }
    }

    /// Opens the spool of a previous process and returns its entries. Each incarnation of the
    /// session has its own range of batch ids.
    pub fn resume(file: Arc<File>, incarnation: u64) -> io::Result<(Self, Vec<Spooled>)> {
        let (mut found, mut slots, mut page) = (Vec::new(), Slots::default(), [0; 4096]);
        let mut at = 0;
        while let Some(data) = next_data(&file, at)?.filter(|data| *data < DATA_OFFSET) {
            at = data;
            file.read_exact_at(&mut page, at)?;
            for (slot, raw) in (at / ENTRY_LEN as u64..).zip(page.as_chunks::<ENTRY_LEN>().0) {
                let Some(entry) = Entry::decode(raw)? else { continue };
                slots.free.extend(slots.end..slot);
                slots.end = slot + 1;
                found.push(Spooled { slot, entry });
            }
            at += page.len() as u64;
        }
        Ok((Self::with_slots(file, slots, incarnation), found))
    }

    pub fn new_batch(&self) -> u64 {
        self.batch.fetch_add(1, Ordering::Relaxed)
    }

    /// The spool exists for as long as any process has this file open.
    pub fn descriptor(&self) -> Arc<File> {
        self.file.clone()
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock()
    }

    /// Adds an entry with its data.
    pub fn put(&self, entry: Entry, data: &[u8]) -> io::Result<Spooled> {
        let slot = {
            let mut slots = self.slots();
            slots.free.pop().unwrap_or_else(|| {
                slots.end += 1;
                slots.end - 1
            })
        };
        let mut spooled = Spooled { slot, entry: Entry { len: 0, ..entry } };
        match self.extend(&mut spooled, data, entry.id) {
            Ok(_) => Ok(spooled),
            Err(error) => {
                // Any pages that were allocated go to the slot's next user.
                self.slots().free.push(spooled.slot);
                Err(error)
            }
        }
    }

    /// Appends data to an entry and sets its `id`. Returns the additional memory used.
    pub fn extend(&self, spooled: &mut Spooled, data: &[u8], id: u64) -> io::Result<usize> {
        let before = spooled.memory();
        self.file.write_all_at(data, spooled.data() + spooled.entry.len)?;
        let len = spooled.entry.len + data.len() as u64;
        self.set(spooled, Entry { id, len, ..spooled.entry })?;
        Ok(spooled.memory() - before)
    }

    /// Replaces data within an entry. A kill can tear this, but the kernel then resends the write.
    pub fn overwrite(&self, spooled: &Spooled, at: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, spooled.data() + (at - spooled.entry.at))
    }

    fn set(&self, spooled: &mut Spooled, entry: Entry) -> io::Result<()> {
        self.file.write_all_at(&entry.encode(), spooled.slot * ENTRY_LEN as u64)?;
        spooled.entry = entry;
        Ok(())
    }

    pub fn read(&self, spooled: &Spooled) -> io::Result<Bytes> {
        self.read_range(spooled, spooled.entry.at..spooled.end())
    }

    /// The entry's data for a range of file offsets.
    pub fn read_range(&self, spooled: &Spooled, range: Range<u64>) -> io::Result<Bytes> {
        let mut data = BytesMut::zeroed((range.end - range.start) as usize);
        self.file.read_exact_at(&mut data, spooled.data() + (range.start - spooled.entry.at))?;
        Ok(data.freeze())
    }

    /// Frees an append's data, but keeps its request id.
    pub fn finish_append(&self, mut spooled: Spooled) -> io::Result<Spooled> {
        let before = spooled.entry;
        self.set(&mut spooled, Entry { kind: Kind::AppendDone, len: 0, ..before })?;
        punch_hole(&self.file, spooled.data(), before.len)?;
        Ok(spooled)
    }

    pub fn remove(&self, spooled: Spooled) -> io::Result<()> {
        let free = [0; FIELDS * 8];
        self.file.write_all_at(&free, spooled.slot * ENTRY_LEN as u64)?;
        punch_hole(&self.file, spooled.data(), spooled.entry.len)?;
        self.slots().free.push(spooled.slot);
        Ok(())
    }
}

/// Waits until the kernel has forgotten the names that an exclusive mount of version 0.3.0 has let it
/// cache for 50 ms. Call before any request that ends the leases of that process or changes a name.
///
/// That version records each caller before it grants a name, and frees those pages only with the
/// mount. They are freed here, so that the next process does not wait again. This function can go
/// once agents no longer take over from 0.3.0.
pub async fn outwait_cached_names(spool: &File) -> io::Result<()> {
    if next_data(spool, CALLERS_OFFSET)?.is_some() {
        tokio::time::sleep(NAMES_EXPIRE_WITHIN).await;
        punch_hole(spool, CALLERS_OFFSET, FILE_LEN - CALLERS_OFFSET)?;
    }
    Ok(())
}

/// Frees data pages. An entry must be updated first, or after a crash it would describe zeroes.
fn punch_hole(file: &File, at: u64, len: u64) -> io::Result<()> {
    if len == 0 {
        return Ok(());
    }
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    // A partly punched page would only be zeroed.
    let len = len.next_multiple_of(page_len());
    Ok(fallocate(file, mode, at as i64, len as i64)?)
}

/// The first offset from `at` on that is not in a hole.
fn next_data(file: &File, at: u64) -> io::Result<Option<u64>> {
    match lseek64(file, at as i64, Whence::SeekData) {
        Ok(data) => Ok(Some(data as u64)),
        Err(Errno::ENXIO) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const INO: Ino = Ino(7);

    fn written(at: u64) -> Entry {
        Entry { at, batch: 1, ..Entry::marker(Kind::Written, INO, 0) }
    }

    #[test]
    fn entries_survive_for_the_next_process() -> io::Result<()> {
        let spool = Spool::new()?;
        let gone = spool.put(written(0), b"gone")?;
        let mut run = spool.put(written(10), b"ab")?;
        spool.extend(&mut run, &[b'c'; 10_000], 0)?;
        let handle = spool.put(Entry::marker(Kind::Handle, INO, 3), &[])?;
        spool.remove(gone)?;
        let (run, handle) = (run.entry, handle.entry);

        let (spool, mut found) = Spool::resume(spool.descriptor(), 1)?;
        assert_eq!(found.iter().map(|found| found.entry).collect::<Vec<_>>(), [run, handle]);
        let again = spool.put(written(0), b"x")?;
        assert_eq!(again.slot, 0, "it was free");
        assert_eq!(&spool.read(&found[0])?[..3], b"abc");
        let done = spool.finish_append(found.swap_remove(0))?;
        assert_eq!((done.entry.kind, done.entry.at, done.memory()), (Kind::AppendDone, 10, 0));
        spool.remove(again)?;
        spool.remove(done)?;

        let (_, found) = Spool::resume(spool.descriptor(), 1)?;
        assert_eq!(found.len(), 1);
        // Only the page with the entries is still allocated.
        let stat = nix::sys::stat::fstat(&*spool.descriptor())?;
        assert_eq!(stat.st_blocks * 512, page_len() as i64);
        Ok(())
    }

    #[tokio::test]
    async fn only_the_first_successor_of_version_0_3_0_waits_for_its_names() -> io::Result<()> {
        let spool = Spool::new()?;
        let run = spool.put(written(0), b"kept")?;
        let waits = || outwait_cached_names(&spool.file).now_or_never().is_none();
        assert!(!waits());
        // A caller of mount 3 that has run since, and whose slot is free again.
        spool.file.write_all_at(&[0; 4], (1 << 59) + (3 << 30))?;
        assert!(waits() && waits(), "a cancelled wait is repeated");
        outwait_cached_names(&spool.file).await?;
        assert!(!waits());
        assert_eq!(spool.read(&run)?, "kept");
        Ok(())
    }

    #[test]
    fn an_unknown_entry_kind_is_rejected() -> io::Result<()> {
        let spool = Spool::new()?;
        spool.file.write_all_at(&[9], 0)?;
        assert!(Spool::resume(spool.descriptor(), 1).is_err());
        Ok(())
    }
}
