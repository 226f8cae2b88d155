//! Batched writes through io_uring, with one system call per batch.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use io_uring::{IoUring, Probe, opcode, types};

use super::file::finish_write;

/// Queue depth. Larger batches are submitted in rounds.
const DEPTH: u32 = 64;

pub(super) struct Uring(IoUring);

/// Creates a ring that supports `operation`. Fails if the kernel is too old, or if the kernel or
/// the container's seccomp profile blocks io_uring.
pub(super) fn open(depth: u32, operation: u8) -> io::Result<IoUring> {
    let ring = IoUring::new(depth)?;
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    match probe.is_supported(operation) {
        true => Ok(ring),
        false => Err(io::ErrorKind::Unsupported.into()),
    }
}

impl Uring {
    /// None if io_uring is unavailable.
    pub fn new() -> Option<Self> {
        open(DEPTH, opcode::Write::CODE)
            .inspect_err(
                |error| tracing::info!(%error, "io_uring is unavailable; trying Linux AIO"),
            )
            .ok()
            .map(Self)
    }

    /// Writes all buffers. After an error the ring must be dropped, since it may still refer to
    /// buffers that it never submitted.
    pub fn write_all(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        writes.chunks(DEPTH as usize).try_for_each(|some| self.write_some(file, some))
    }

    #[expect(unsafe_code, reason = "the kernel reads the buffers behind the borrow checker's back")]
    fn write_some(&mut self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let descriptor = types::Fd(file.as_raw_fd());
        for (number, (offset, buf)) in (0..).zip(writes) {
            let len = u32::try_from(buf.len()).map_err(io::Error::other)?;
            let write = opcode::Write::new(descriptor, buf.as_ptr(), len).offset(*offset);
            // SAFETY: the buffers stay borrowed, and the file open, until `complete` has seen every
            // submitted write finish.
            unsafe { self.0.submission().push(&write.build().user_data(number)) }
                .map_err(io::Error::other)?;
        }
        let mut results = vec![None; writes.len()];
        self.complete(&mut results)?;
        writes.iter().zip(results).try_for_each(|(write, result)| {
            let result = result
                .ok_or_else(|| io::Error::other("io_uring returned no completion for a write"))?;
            finish_write(file, *write, result.into())
        })
    }

    /// Waits for one completion per result. Returns Err only when no write is in flight.
    fn complete(&mut self, results: &mut [Option<i32>]) -> io::Result<()> {
        let mut ended = 0;
        while ended < results.len() {
            let waited = self.0.submit_and_wait(results.len() - ended);
            for completion in self.0.completion() {
                if let Some(result) = results.get_mut(completion.user_data() as usize) {
                    *result = Some(completion.result());
                }
                ended += 1;
            }
            if let Err(error) = waited
                && error.kind() != io::ErrorKind::Interrupted
            {
                let unsubmitted = self.0.submission().len();
                if ended + unsubmitted >= results.len() {
                    return Err(error);
                }
                // The kernel is short of resources, but the writes in flight will complete.
                std::thread::yield_now();
            }
        }
        Ok(())
    }
}
