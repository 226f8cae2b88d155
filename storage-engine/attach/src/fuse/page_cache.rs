//! Flushes and drops the kernel's cached pages of a file, including mapped ones.
//!
//! The notification blocks, uninterruptibly, until the server has answered the file's reads and
//! writes. A server that is killed meanwhile could never exit, and its mount would hang. So another
//! process sends the notification if the mount must survive its server. Without such a process, a
//! watchdog aborts the connection when the server dies.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock, Weak};

use fuse_abi::linux::{fuse_notify_code, fuse_notify_inval_inode_out};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use zerocopy::IntoBytes;

use super::reply::{self, Device};

/// Writes to the connection's `abort` file on SIGUSR1, and exits at the end of its input.
///
/// An OOM kill takes every process of a container (`memory.oom.group`) except those with a score of
/// -1000. Setting that needs `CAP_SYS_RESOURCE`, which the privileged agent has.
const WATCHDOG: &str = "
    trap 'echo 1; exit' USR1
    echo -1000 2>/dev/null >/proc/self/oom_score_adj
    echo >&2
    read -r line
";

/// Calls [`drop_pages`] in a process that outlives the server.
pub type DropPagesElsewhere = Arc<dyn Fn(&File, Pages) -> io::Result<()> + Send + Sync>;

/// The cached pages of a file that overlap a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pages {
    pub node: u64,
    pub offset: i64,
    /// Zero reaches to the end of the file.
    pub len: i64,
}

impl Pages {
    pub fn all(node: u64) -> Self {
        Self { node, offset: 0, len: 0 }
    }
}

/// Has the kernel write those of the pages that are dirty to the server, and then drop all. Blocks.
pub fn drop_pages(device: &File, Pages { node, offset, len }: Pages) -> io::Result<()> {
    let notification = fuse_notify_inval_inode_out { ino: node, off: offset, len };
    let code = fuse_notify_code::FUSE_NOTIFY_INVAL_INODE as i32;
    match reply::write(device, 0, -code, &[notification.as_bytes()]) {
        // The kernel has evicted the inode.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// The page cache of the mount that a request came from.
#[derive(Clone, Default)]
pub struct PageCache(pub(super) Weak<Device>);

impl PageCache {
    /// See [`drop_pages`].
    pub async fn drop(
        &self,
        pages: Pages,
        elsewhere: Option<DropPagesElsewhere>,
    ) -> io::Result<()> {
        let device = self.0.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let work = move || {
            let _watchdog = match elsewhere.map(|elsewhere| elsewhere(&device.file, pages)) {
                Some(Ok(())) => return Ok(()),
                Some(Err(error)) => {
                    tracing::debug!(%error, pages.node, "dropping pages in this process");
                    // At all other times the mount must survive this process.
                    device.watchdog.spawn()
                }
                None => {
                    device.watchdog.input.get_or_init(|| device.watchdog.spawn());
                    None
                }
            };
            device.while_replying(|| drop_pages(&device.file, pages))
        };
        tokio::task::spawn_blocking(work).await?
    }
}

/// A child process that aborts the connection if this process dies. It exits when this is dropped.
#[derive(Default)]
pub struct Watchdog {
    /// The minor device number of the mount.
    pub connection: OnceLock<u32>,
    input: OnceLock<Option<io::PipeWriter>>,
}

impl Watchdog {
    /// The child exits when the returned pipe is closed.
    fn spawn(&self) -> Option<io::PipeWriter> {
        let started = open_abort_file(*self.connection.get()?).and_then(spawn_watchdog);
        let warn = |error: &io::Error| {
            tracing::warn!(%error, "failed to start the watchdog; a crash may need `umount -f`");
        };
        started.inspect_err(warn).ok()
    }
}

/// Uses a detached mount of `fusectl`, which most containers do not have mounted.
fn open_abort_file(connection: u32) -> io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    Ok(openat(root, format!("{connection}/abort"), flags, Mode::empty())?)
}

/// The end of the pipe cannot signal a crash, because a blocked thread keeps all descriptors open.
fn spawn_watchdog(abort: OwnedFd) -> io::Result<io::PipeWriter> {
    let ((input, keep), (mut ready, output)) = (io::pipe()?, io::pipe()?);
    let mut command = Command::new("/bin/sh");
    command.args(["-c", WATCHDOG]).current_dir("/").process_group(0);
    command.stdin(input).stdout(Stdio::from(abort)).stderr(output);
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    #[expect(unsafe_code, reason = "there is no safe way to set the parent-death signal")]
    unsafe {
        command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGUSR1)?));
    }
    // The signal comes when the spawning thread ends, so that thread must outlive the child.
    std::thread::Builder::new().name("curve-watchdog".into()).spawn(move || command.status())?;
    io::Read::read_exact(&mut ready, &mut [0])?;
    Ok(keep)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_is_exempt_from_oom_kills_where_that_is_permitted() {
        let exempt = "echo -1000 2>/dev/null >/proc/self/oom_score_adj";
        let is_permitted = Command::new("/bin/sh").args(["-c", exempt]).status().unwrap().success();
        let own = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap();

        // The shell reads from a pipe that is closed, and then prints its score.
        let script = format!("{WATCHDOG} cat /proc/$$/oom_score_adj");
        let output = Command::new("/bin/sh").args(["-c", &script]).output().unwrap();
        assert_eq!(output.stderr, b"\n", "it reports that it is ready, and nothing else");
        let expected = if is_permitted { "-1000\n" } else { &own };
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }
}
