//! Batched IO through Linux AIO (`linux/aio_abi.h`): blocking reads of several extents, and writes
//! where io_uring is blocked. The seccomp profiles of container runtimes allow it. With O_DIRECT,
//! submission does not block, so no extra thread is needed.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::ptr;

use parking_lot::Mutex;

use super::file::finish_write;

/// Queue depth. Larger batches are submitted in rounds.
const DEPTH: usize = 64;
/// `IOCB_CMD_PREAD` and `IOCB_CMD_PWRITE`.
const READ: u16 = 0;
const WRITE: u16 = 1;

/// `struct iocb`.
#[repr(C)]
#[derive(Default)]
struct Iocb {
    data: u64,
    key_and_flags: u64,
    opcode: u16,
    priority: i16,
    file: u32,
    buf: u64,
    len: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    event: u32,
}

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct IoEvent {
    data: u64,
    request: u64,
    result: i64,
    result2: i64,
}

/// A kernel AIO context.
pub(super) struct Aio(libc::c_ulong);

impl Aio {
    /// None if AIO is blocked too, or if the system-wide limit on requests is exhausted.
    #[expect(unsafe_code, reason = "std has no io_setup")]
    pub fn new() -> Option<Self> {
        let mut context: libc::c_ulong = 0;
        // SAFETY: the kernel writes one word, which outlives the call.
        let answer = unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut context) };
        if answer != 0 {
            let error = io::Error::last_os_error();
            tracing::info!(%error, "Linux AIO is unavailable; falling back to pread and pwrite");
            return None;
        }
        Some(Self(context))
    }

    /// Writes all buffers. After an error the context must be dropped, which waits for the writes
    /// in flight.
    pub fn write_all(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        for some in writes.chunks(DEPTH) {
            let buffers = some.iter().map(|(offset, buf)| (*offset, buf.as_ptr(), buf.len()));
            let results = self.run(file, WRITE, buffers)?;
            some.iter().zip(results).try_for_each(|(it, done)| finish_write(file, *it, done))?;
        }
        Ok(())
    }

    /// Fills all buffers. After an error the context must be dropped before the buffers are used.
    pub fn read_all(&mut self, file: &File, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        for some in reads.chunks_mut(DEPTH) {
            let buffers = some
                .iter_mut()
                .map(|(offset, buf)| (*offset, buf.as_mut_ptr().cast_const(), buf.len()));
            let results = self.run(file, READ, buffers)?;
            for ((offset, buf), result) in some.iter_mut().zip(results) {
                if result != buf.len() as i64 {
                    file.read_exact_at(buf, *offset)?;
                }
            }
        }
        Ok(())
    }

    /// Runs up to `DEPTH` requests, each with its offset, buffer and length, and returns their
    /// results. A rejected request counts as 0 bytes.
    #[expect(unsafe_code, reason = "the kernel uses the buffers behind the borrow checker's back")]
    fn run(
        &mut self,
        file: &File,
        opcode: u16,
        buffers: impl Iterator<Item = (u64, *const u8, usize)>,
    ) -> io::Result<Vec<i64>> {
        let request = |(number, (offset, buf, len)): (u64, (u64, *const u8, usize))| Iocb {
            data: number,
            opcode,
            file: file.as_raw_fd().cast_unsigned(),
            buf: buf.expose_provenance() as u64,
            len: len as u64,
            offset,
            ..Iocb::default()
        };
        let requests: Vec<Iocb> = (0..).zip(buffers).map(request).collect();
        let list: Vec<*const Iocb> = requests.iter().map(ptr::from_ref).collect();
        // SAFETY: the kernel copies the requests. Both callers keep the buffers borrowed until `wait`
        // has seen every accepted request complete, or the context is destroyed.
        let taken =
            unsafe { libc::syscall(libc::SYS_io_submit, self.0, list.len(), list.as_ptr()) };
        let mut results = vec![0; requests.len()];
        self.wait(usize::try_from(taken).unwrap_or(0), &mut results)?;
        Ok(results)
    }

    /// Waits for `count` completions.
    #[expect(unsafe_code, reason = "std has no io_getevents")]
    fn wait(&mut self, mut count: usize, results: &mut [i64]) -> io::Result<()> {
        let mut ended = [IoEvent::default(); DEPTH];
        while count > 0 {
            let no_timeout = ptr::null::<libc::timespec>();
            let events = ended.as_mut_ptr();
            // SAFETY: the kernel writes at most `count` events. `ended` has room for `DEPTH`, and
            // no more than that were submitted.
            let answer = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.0, count, count, events, no_timeout)
            };
            let Ok(answer) = usize::try_from(answer) else {
                match io::Error::last_os_error() {
                    error if error.kind() == io::ErrorKind::Interrupted => continue,
                    error => return Err(error),
                }
            };
            for IoEvent { data, result, .. } in &ended[..answer] {
                results[*data as usize] = *result;
            }
            count -= answer;
        }
        Ok(())
    }
}

/// The contexts for reads, which are created when they are first needed.
#[derive(Default)]
pub(super) struct ReadContexts(Mutex<Contexts>);

#[derive(Default)]
struct Contexts {
    idle: Vec<Aio>,
    /// Includes failed attempts, so that they are not repeated for each read.
    created: usize,
}

impl ReadContexts {
    /// More threads than this already keep a disk busy with one request each.
    const COUNT_MAX: usize = 16;

    pub fn read_all(&self, file: &File, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        let Some(mut aio) = self.take() else {
            return reads.iter_mut().try_for_each(|(offset, buf)| file.read_exact_at(buf, *offset));
        };
        let result = aio.read_all(file, reads);
        match result {
            Ok(()) => self.0.lock().idle.push(aio),
            Err(_) => self.0.lock().created -= 1,
        }
        result
    }

    fn take(&self) -> Option<Aio> {
        let Contexts { idle, created } = &mut *self.0.lock();
        if idle.is_empty() && *created < Self::COUNT_MAX {
            let aio = Aio::new();
            *created = if aio.is_some() { *created + 1 } else { Self::COUNT_MAX };
            return aio;
        }
        idle.pop()
    }
}

impl Drop for Aio {
    #[expect(unsafe_code, reason = "std has no io_destroy")]
    fn drop(&mut self) {
        // SAFETY: no memory is passed. The call returns once no request is in flight.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}
