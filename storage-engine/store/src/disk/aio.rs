//! Batched writes through Linux AIO (`linux/aio_abi.h`), the fallback where io_uring is blocked.
//! The seccomp profiles of container runtimes allow it. With O_DIRECT, submission does not block,
//! so no extra thread is needed.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr;

use super::file::finish_write;

/// Queue depth. Larger batches are submitted in rounds.
const DEPTH: usize = 64;
/// `IOCB_CMD_PWRITE`.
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
            tracing::info!(%error, "Linux AIO is unavailable; falling back to pwrite");
            return None;
        }
        Some(Self(context))
    }

    /// Writes all buffers. After an error the context must be dropped, which waits for the writes
    /// in flight.
    pub fn write_all(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        writes.chunks(DEPTH).try_for_each(|some| self.write_some(file, some))
    }

    #[expect(unsafe_code, reason = "the kernel reads the buffers behind the borrow checker's back")]
    fn write_some(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let request = |(number, (offset, buf)): (u64, &(u64, &[u8]))| Iocb {
            data: number,
            opcode: WRITE,
            file: file.as_raw_fd().cast_unsigned(),
            buf: buf.as_ptr().addr() as u64,
            len: buf.len() as u64,
            offset: *offset,
            ..Iocb::default()
        };
        let requests: Vec<Iocb> = (0..).zip(writes).map(request).collect();
        let list: Vec<*const Iocb> = requests.iter().map(ptr::from_ref).collect();
        // SAFETY: the kernel copies the requests. Their buffers stay borrowed until `wait` has seen
        // every accepted request complete, or the context is destroyed.
        let taken =
            unsafe { libc::syscall(libc::SYS_io_submit, self.0, list.len(), list.as_ptr()) };
        // A rejected request counts as 0 bytes written; `finish_write` retries it or fails.
        let mut results = vec![0; writes.len()];
        self.wait(usize::try_from(taken).unwrap_or(0), &mut results)?;
        writes
            .iter()
            .zip(results)
            .try_for_each(|(write, result)| finish_write(file, *write, result))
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

impl Drop for Aio {
    #[expect(unsafe_code, reason = "std has no io_destroy")]
    fn drop(&mut self) {
        // SAFETY: no memory is passed. The call returns once no request is in flight.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}
