//! A device file or raw partition, opened with O_DIRECT.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use super::aio::{Aio, ReadContexts};
use super::reads::AsyncReads;
use super::uring::Uring;
use super::{Disk, discard, extents, free_space};

/// How long to wait for the device. The kernel tears down a killed process's io_uring
/// asynchronously, and releases the device only afterwards.
const RELEASED_WITHIN: Duration = Duration::from_secs(3);

/// A file or block device. Locked against a second opener for as long as it lives; a block device
/// also cannot be mounted or added to LVM or a RAID array.
pub struct FileDisk {
    file: File,
    len: AtomicU64,
    is_block_device: bool,
    io_path: &'static str,
    /// None if neither io_uring nor AIO is available, or after a batch has failed.
    batch_writer: Mutex<Option<BatchWriter>>,
    read_contexts: ReadContexts,
    /// None if io_uring is unavailable.
    reads: Option<Arc<AsyncReads>>,
}

/// The kernel interface used to submit several writes at once.
enum BatchWriter {
    Uring(Box<Uring>),
    Aio(Aio),
}

impl BatchWriter {
    fn new() -> Option<Self> {
        Uring::new().map(|ring| Self::Uring(Box::new(ring))).or_else(|| Aio::new().map(Self::Aio))
    }

    /// After an error it must be dropped.
    fn write_all(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        match self {
            Self::Uring(ring) => ring.write_all(file, writes),
            Self::Aio(aio) => aio.write_all(file, writes),
        }
    }
}

/// Handles the result (a byte count or a negative errno) of an asynchronous write. The rest of a
/// short write is written synchronously, which also surfaces the underlying error.
pub(super) fn finish_write(
    file: &File,
    (offset, buf): (u64, &[u8]),
    result: i64,
) -> io::Result<()> {
    let written = match result {
        0.. => result as usize,
        _ => match -result as i32 {
            libc::EINTR | libc::EAGAIN => 0,
            errno => return Err(io::Error::from_raw_os_error(errno)),
        },
    };
    match buf.get(written..) {
        None | Some([]) => Ok(()),
        Some(rest) => file.write_all_at(rest, offset + written as u64),
    }
}

impl FileDisk {
    /// Opens an existing file or block device.
    pub fn open(path: &Path) -> io::Result<Self> {
        let kind = path.metadata()?.file_type();
        match kind.is_block_device() {
            true => Self::from_file(open_exclusive(path)?),
            false if kind.is_file() => Self::from_file(open_direct(path, false)?),
            false => Err(io::Error::other("it is neither a file nor a block device")),
        }
    }

    /// Opens the file, or creates it with `size` bytes allocated on the file system, or fewer if
    /// they do not quite fit. An existing file keeps its length; see `Growth`.
    pub fn open_or_create(path: &Path, size: u64) -> io::Result<Self> {
        match Self::open(path) {
            Ok(disk) if !disk.is_empty() || disk.is_block_device() => return Ok(disk),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && !names_a_disk(path) => {}
            Err(error) => return Err(error),
        }
        let file = open_direct(path, true)?;
        let disk = Self::from_file(file)?;
        disk.extend(0, free_space::fit(&disk.file, size)?)?;
        if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        Ok(disk)
    }

    fn from_file(file: File) -> io::Result<Self> {
        lock(&file)?;
        let len = len_of(&file)?.into();
        let reads = AsyncReads::new(&file).map(Arc::new);
        let is_block_device = file.metadata()?.file_type().is_block_device();
        let batch_writer = BatchWriter::new();
        let io_path = match batch_writer {
            Some(BatchWriter::Uring(_)) => "io_uring",
            Some(BatchWriter::Aio(_)) => "aio",
            None => "sync",
        };
        Ok(Self {
            file,
            len,
            is_block_device,
            io_path,
            batch_writer: Mutex::new(batch_writer),
            read_contexts: ReadContexts::default(),
            reads,
        })
    }
}

/// Whether a missing path is a missing disk. A file in its place would be kept in memory.
fn names_a_disk(path: &Path) -> bool {
    let resolved = |path: &Path| path.parent().and_then(|parent| parent.canonicalize().ok());
    let is_in_dev = |dir: &Path| dir.starts_with("/dev") && !dir.starts_with("/dev/shm");
    let target = path.read_link().ok().map(|target| path.with_file_name(target));
    resolved(target.as_deref().unwrap_or(path)).is_some_and(|dir| is_in_dev(&dir))
}

/// The kernel refuses O_EXCL while the disk or one of its partitions is claimed. Unlike a file
/// lock, this also holds across containers, which each have a device node of their own.
fn open_exclusive(path: &Path) -> io::Result<File> {
    let began = Instant::now();
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_DIRECT | libc::O_EXCL);
    loop {
        match options.open(path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            opened => return opened,
        }
        if began.elapsed() >= RELEASED_WITHIN {
            let what = "the device is in use: it is mounted, used by another process, or part of \
                        LVM, a RAID array or swap";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, what));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn lock(file: &File) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(source)) => return Err(source),
            Err(TryLockError::WouldBlock) if began.elapsed() < RELEASED_WITHIN => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(TryLockError::WouldBlock) => {
                let what = "the device is in use by another process";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, what));
            }
        }
    }
}

/// Opens with O_DIRECT, or without it if the file system does not support it (tmpfs).
fn open_direct(path: &Path, create: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(create).custom_flags(libc::O_DIRECT | libc::O_CLOEXEC);
    match options.open(path) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            options.custom_flags(libc::O_CLOEXEC).open(path)
        }
        other => other,
    }
}

/// Unlike the metadata, this also has the length of a block device.
fn len_of(mut file: &File) -> io::Result<u64> {
    io::Seek::seek(&mut file, io::SeekFrom::End(0))
}

/// Preallocates the bytes, then sets the file's length in one step. A failure leaves the old length,
/// so a new file is never a short one that could be mistaken for a device.
fn allocate(file: &File, bytes: Range<u64>) -> io::Result<()> {
    let old = len_of(file)?;
    let reserved = fallocate(file, FallocateFlags::KEEP_SIZE, bytes.start, bytes.end - bytes.start);
    let extended =
        reserved.map_err(io::Error::from).and_then(|()| file.set_len(bytes.end.max(old)));
    extended.inspect_err(|_| {
        // Truncating also frees the space preallocated past the end of the file.
        if let Err(error) = file.set_len(old) {
            tracing::warn!(%error, "failed to truncate the device file after preallocation failed");
        }
    })?;
    file.sync_all()
}

impl Disk for FileDisk {
    fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    fn reachable_len(&self, used: u64, wanted: u64) -> io::Result<u64> {
        match self.is_block_device {
            true => len_of(&self.file),
            false => free_space::reach(&self.file, used, wanted),
        }
    }

    fn extend(&self, used: u64, len: u64) -> io::Result<()> {
        if !self.is_block_device {
            allocate(&self.file, used..len)?;
        }
        self.len.store(len_of(&self.file)?, Ordering::Relaxed);
        Ok(())
    }

    fn is_block_device(&self) -> bool {
        self.is_block_device
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn read_all_at(&self, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        match reads {
            [(offset, buf)] => self.read_at(buf, *offset),
            _ => self.read_contexts.read_all(&self.file, reads),
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn write_all_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let mut slot = self.batch_writer.lock();
        match (writes, slot.take()) {
            ([_, _, ..], Some(mut batch_writer)) => {
                batch_writer.write_all(&self.file, writes)?;
                *slot = Some(batch_writer);
                Ok(())
            }
            (_, batch_writer) => {
                *slot = batch_writer;
                writes.iter().try_for_each(|(offset, buf)| self.write_at(buf, *offset))
            }
        }
    }

    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        match self.file.metadata()?.is_file() {
            true => extents::next_unwritten(&self.file, from),
            false => Ok(None),
        }
    }

    /// The kernel counts flushes for whole disks only (`Documentation/block/stat.rst`).
    fn flush_count(&self) -> Option<u64> {
        let device = self.file.metadata().ok()?.dev();
        let device = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
        let is_part = Path::new(&device).join("partition").exists();
        let counts = std::fs::read_to_string(device + if is_part { "/../stat" } else { "/stat" });
        counts.ok()?.split_whitespace().nth(15)?.parse().ok()
    }

    /// False for a regular file, which must keep its preallocated space.
    fn takes_discards(&self) -> bool {
        self.is_block_device()
    }

    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        discard::discard(&self.file, bytes)
    }

    fn io_path(&self) -> &'static str {
        self.io_path
    }

    fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        self.reads.as_ref()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::aligned::{AlignedBuf, PooledBuf};

    const BLOCK: u64 = 4096;

    fn filled(blocks: usize, byte: u8) -> PooledBuf {
        let mut buf = AlignedBuf::take(blocks * BLOCK as usize);
        buf.fill(byte);
        buf
    }

    fn disk(dir: &tempfile::TempDir) -> FileDisk {
        FileDisk::open_or_create(&dir.path().join("device"), 64 << 20).expect("create")
    }

    /// Runs the test with the default interface, then with the AIO fallback.
    fn each_way(test: impl Fn(&FileDisk)) {
        let dir = tempfile::tempdir().expect("dir");
        test(&disk(&dir));
        let aio = Aio::new().expect("a kernel that has io_submit");
        test(&FileDisk { batch_writer: Mutex::new(Some(BatchWriter::Aio(aio))), ..disk(&dir) });
    }

    #[test]
    fn a_missing_disk_is_not_replaced_by_a_file() {
        let dir = tempfile::tempdir().expect("dir");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/dev/missing", &link).expect("link");
        assert!(names_a_disk(Path::new("/dev/missing")) && names_a_disk(&link));
        assert!(!names_a_disk(&dir.path().join("device")));
    }

    #[test]
    fn several_writes_arrive_with_and_without_io_uring() {
        each_way(|disk| {
            // More writes than the queue depth, of one to three blocks each.
            let bufs: Vec<PooledBuf> = (0..150).map(|n| filled(n % 3 + 1, n as u8 | 1)).collect();
            let writes = (0..).zip(&bufs).map(|(n, buf)| (n * 5 * BLOCK, &buf[..]));
            let writes: Vec<(u64, &[u8])> = writes.collect();
            disk.write_all_at(&[(0, &filled(750, 0)), (0, &filled(1, 0))]).expect("write zeroes");
            disk.write_all_at(&writes).expect("write");
            assert!(disk.batch_writer.lock().is_some());
            let mut read: Vec<PooledBuf> =
                bufs.iter().map(|it| filled(it.len() / 4096, 0)).collect();
            let reads = (0..).zip(&mut read).map(|(n, buf)| (n * 5 * BLOCK, &mut buf[..]));
            let mut reads: Vec<(u64, &mut [u8])> = reads.collect();
            disk.read_all_at(&mut reads).expect("read");
            for ((offset, written), (_, read)) in writes.iter().zip(&reads) {
                assert!(read == written, "at {offset}");
            }
            reads[70].0 = disk.len();
            disk.read_all_at(&mut reads).expect_err("one is beyond the end");
        });
    }

    #[test]
    fn one_write_that_fails_fails_all_with_and_without_io_uring() {
        each_way(|disk| {
            let buf = filled(1, 7);
            // The second offset exceeds the maximum file size.
            let writes: [(u64, &[u8]); 3] = [(0, &buf), (1 << 63, &buf), (BLOCK, &buf)];
            let error = disk.write_all_at(&writes).expect_err("one cannot be written");
            assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
            disk.write_all_at(&[writes[0], writes[2]]).expect("one after the other");
        });
    }

    #[test]
    fn a_short_write_is_completed_and_a_failed_one_is_an_error() {
        let dir = tempfile::tempdir().expect("dir");
        let (disk, buf) = (disk(&dir), filled(3, 9));
        for (result, written) in [(2 * BLOCK as i64, 1), (-i64::from(libc::EAGAIN), 3), (0, 3)] {
            disk.write_at(&filled(3, 0), 0).expect("write");
            finish_write(&disk.file, (0, &buf), result).expect("write the rest");
            let mut read = filled(3, 1);
            disk.read_at(&mut read, 0).expect("read");
            let (before, rest) = read.split_at((3 - written) * BLOCK as usize);
            assert!(before.iter().all(|byte| *byte == 0) && rest.iter().all(|byte| *byte == 9));
        }
        let error = finish_write(&disk.file, (0, &buf), -i64::from(libc::EIO)).expect_err("EIO");
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}
