//! Discard (TRIM) for block devices (`linux/fs.h`).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

/// `_IO(0x12, 119)`.
const BLKDISCARD: u32 = 0x1277;

/// Fails with `Unsupported` if the device does not support discard.
#[expect(unsafe_code, reason = "std has no BLKDISCARD")]
pub(super) fn discard(device: &File, bytes: Range<u64>) -> io::Result<()> {
    let range = [bytes.start, bytes.end - bytes.start];
    // SAFETY: the kernel reads two words, which outlive the call.
    match unsafe { libc::ioctl(device.as_raw_fd(), BLKDISCARD.into(), range.as_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
