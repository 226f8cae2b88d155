//! The process behind a request: its groups, and whether it should stop waiting.
//!
//! The kernel reports only that some signal has arrived, and programs do not expect `EINTR` from a
//! file system for a timer or a child's exit. So the signal is looked up in `/proc`.

use std::fs;
use std::time::Duration;

use curve_fs::FsError;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fuse::Request;

/// How often a waiting caller is looked at.
const POLL: Duration = Duration::from_millis(500);
/// A program that handles the signal still gets its result if the storage is merely slow.
const HANDLED_GRACE: Duration = Duration::from_secs(3);
/// For a caller in another PID namespace, whose signal is unknown.
const UNKNOWN_GRACE: Duration = Duration::from_secs(30);
/// In the flags of `/proc/PID/stat`: the thread is exiting because of a signal.
const PF_SIGNALED: u64 = 0x400;

/// Thread and inode of each wait that was given up, until its work has finished. A program that
/// handles the signal closes the file next, by when no signal is pending.
static ABANDONED: Mutex<Vec<(u32, u64)>> = Mutex::new(Vec::new());

#[derive(Clone)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    pid: u32,
    inode: u64,
    pub interrupted: CancellationToken,
}

/// When a wait is given up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The caller is dying, and will never see the result.
    Killed,
    /// Also when it handles a request to terminate.
    Terminated,
    /// Also when it got the signal before this request, which is a `close`.
    Exiting,
}

impl Caller {
    pub fn of(request: &Request) -> Self {
        let Request { uid, gid, pid, inode, .. } = *request;
        Self { uid, gid, pid, inode, interrupted: request.interrupted.clone() }
    }

    /// Waits for `work`, or fails with `EINTR`. The work then continues in the background, so no
    /// acknowledged data is lost; it must be harmless to finish late.
    pub async fn wait<T: Send + 'static>(
        &self,
        until: Until,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
    ) -> Result<T, FsError> {
        let mut work = Box::pin(work);
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = self.gives_up(until) => {}
        }
        let key = (self.pid, self.inode);
        ABANDONED.lock().push(key);
        tokio::spawn(async move {
            let _ = work.await;
            ABANDONED.lock().retain(|other| *other != key);
        });
        Err(FsError::Refused(libc::EINTR))
    }

    async fn gives_up(&self, until: Until) {
        if until != Until::Exiting {
            self.interrupted.cancelled().await;
        }
        let mut signalled_for = Duration::ZERO;
        loop {
            sleep(POLL).await;
            let follows =
                until == Until::Exiting && ABANDONED.lock().contains(&(self.pid, self.inode));
            let grace = match self.pending_signals() {
                Some(has) if has(libc::SIGKILL) || follows || self.is_dying() => return,
                _ if until == Until::Killed => continue,
                Some(has) if [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM].into_iter().any(&has) => {
                    HANDLED_GRACE
                }
                None if follows || self.interrupted.is_cancelled() => UNKNOWN_GRACE,
                _ => continue,
            };
            signalled_for += POLL;
            if signalled_for >= grace {
                return;
            }
        }
    }

    fn pending_signals(&self) -> Option<impl Fn(i32) -> bool + use<>> {
        let status = self.read("status")?;
        let mask = |name| u64::from_str_radix(field(&status, name).next()?, 16).ok();
        let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")?;
        Some(move |signal: i32| pending & 1 << (signal - 1) != 0)
    }

    /// Not for a thread that is closing files in `execve`, whose `stat` would block.
    fn is_dying(&self) -> bool {
        let has_no_memory = self.read("status").is_some_and(|status| !status.contains("\nVmSize:"));
        let flags =
            || self.read("stat")?.rsplit(") ").next()?.split(' ').nth(6)?.parse::<u64>().ok();
        has_no_memory && flags().is_some_and(|flags| flags & PF_SIGNALED != 0)
    }

    /// Whether the caller is root or in the group; `None` if that is unknown.
    pub fn acts_for_group(&self, gid: u32) -> Option<bool> {
        if self.uid == 0 || self.gid == gid {
            return Some(true);
        }
        let status = self.read("status")?;
        // The last of four IDs is the one for file access.
        let mut groups = field(&status, "Groups:").chain(field(&status, "Gid:").last());
        Some(field(&status, "Uid:").last() == Some("0") || groups.any(|own| own.parse() == Ok(gid)))
    }

    fn read(&self, name: &str) -> Option<String> {
        let raw = fs::read(format!("/proc/{}/{name}", self.pid)).ok()?;
        Some(String::from_utf8_lossy(&raw).into_owned())
    }
}

fn field<'a>(status: &'a str, name: &str) -> std::str::SplitWhitespace<'a> {
    status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace()
}
