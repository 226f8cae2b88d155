//! Changes the flags of a live mount. The kernel does not tell a FUSE server about a remount, so the
//! server reads the flags that it acts on from the mount table.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use curve_fs::RequestMemory;
use curve_types::parse_mountinfo;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{Mount, Options, find_mount, in_use};
use crate::fuse::{Reply, Request, Server};

const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// The flags that the server acts on, and that a remount can change.
const FOLLOWED: MsFlags = MsFlags::MS_RDONLY
    .union(MsFlags::MS_NOATIME)
    .union(MsFlags::MS_NODIRATIME)
    .union(MsFlags::MS_STRICTATIME);

/// Whether a remount with these options would clear a flag that may be a default of the file system.
pub fn clears_flags(mount_point: &Path, options: Options) -> io::Result<bool> {
    let current = Options::flags_in_table(&find_mount(mount_point)?.options);
    let cleared = current - options.flags() - MsFlags::MS_RDONLY - MsFlags::MS_RELATIME;
    Ok(!cleared.is_empty())
}

/// Replaces the flags of a mounted Curve file system. Its other options stay.
pub fn remount(mount_point: &Path, options: Options) -> io::Result<()> {
    let path = find_mount(mount_point)?.path;
    let flags = options.flags() | MsFlags::MS_REMOUNT;
    match mount(None::<&str>, &path, None::<&str>, flags, None::<&str>) {
        Err(Errno::EBUSY) => Err(in_use(&path)),
        done => Ok(done?),
    }
}

/// Serves each request with the mount's current flags.
#[derive(Clone)]
pub(super) struct Remountable {
    mount: Mount,
    /// The `FOLLOWED` bits.
    flags: Arc<AtomicU64>,
}

impl Remountable {
    pub(super) fn new(mount: Mount) -> Self {
        let flags = Arc::new(AtomicU64::new((mount.options.flags() & FOLLOWED).bits()));
        Self { mount, flags }
    }

    /// Starts to follow the mounts of the file system with this device number.
    pub(super) fn follow(self, (major, minor): (u32, u32)) -> io::Result<()> {
        let table = File::open(MOUNT_TABLE)?;
        let flags = Arc::downgrade(&self.flags);
        std::thread::Builder::new().name("curve-remount".into()).spawn(move || {
            if let Err(error) = watch(&table, (major.into(), minor.into()), &flags) {
                tracing::warn!(%error, "failed to read the mount table; remounts are not followed");
            }
        })?;
        Ok(())
    }
}

/// Ends at the first change of the mount table after the server is gone.
fn watch(table: &File, device: (u64, u64), flags: &Weak<AtomicU64>) -> io::Result<()> {
    while let Some(flags) = flags.upgrade() {
        let mounts = parse_mountinfo(&fs::read(MOUNT_TABLE)?);
        let own = mounts.iter().filter(|mount| mount.device == device);
        // Requests do not say through which bind mount they came, so a flag must be set on all.
        let own = own.map(|mount| Options::flags_in_table(&mount.options));
        if let Some(common) = own.reduce(MsFlags::intersection) {
            flags.store((common & FOLLOWED).bits(), Ordering::Relaxed);
        }
        drop(flags);
        match poll(&mut [PollFd::new(table.as_fd(), PollFlags::POLLPRI)], PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

impl Server for Remountable {
    async fn handle(&self, request: Request) -> Result<Reply, Errno> {
        let followed = MsFlags::from_bits_retain(self.flags.load(Ordering::Relaxed));
        let options = self.mount.options;
        let options = options.with_flags((options.flags() - FOLLOWED) | followed);
        Mount { options, ..self.mount.clone() }.handle(request).await
    }

    async fn admit(&self, request: &Request) {
        self.mount.admit(request).await;
    }

    fn memory(&self) -> RequestMemory {
        self.mount.memory()
    }
}
