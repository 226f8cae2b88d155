//! Detects whether the kernel can resend FUSE requests, without which no mount survives its server.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsRawFd;

use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_string, fsopen};

/// `FUSE_HAS_RESEND` (Linux 6.9), bit 39 of the flags.
const HAS_RESEND: u32 = 1 << (39 - 32);

/// Asks the kernel, because distributions backport features. False if FUSE is unavailable.
pub fn has_resend() -> bool {
    offered_flags().is_ok_and(|flags2| flags2 & HAS_RESEND != 0)
}

/// Creates a file system that is never mounted, and reads its `FUSE_INIT`.
fn offered_flags() -> io::Result<u32> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let fd = device.as_raw_fd().to_string();
    for (key, value) in [("fd", &*fd), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    Ok(super::read_init(&device)?.1.flags2)
}
