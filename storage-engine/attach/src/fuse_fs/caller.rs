//! The process behind a request: its groups, and whether it should stop waiting.
//!
//! The kernel reports only that some signal has arrived, and programs do not expect `EINTR` from a
//! file system for a timer or a child's exit. So the signal is looked up in `/proc`.

use std::fs;
use std::time::Duration;

use curve_client::BlockError;
use curve_fs::FsError;
use curve_types::Ino;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::fuse::{PageCache, Request, UNKNOWN_ID};

/// How often a waiting caller is looked at.
const POLL: Duration = Duration::from_millis(500);
/// A program that handles the signal still gets its result if the storage is merely slow.
const HANDLED_GRACE: Duration = Duration::from_secs(3);
/// For a caller in another PID namespace, whose signal is unknown.
const UNKNOWN_GRACE: Duration = Duration::from_secs(30);
/// For a process that exits normally with unwritten files. The kernel drops all signals to it, so
/// nothing else could end its wait. Until then, its parent can rely on the data being committed.
const EXIT_GRACE: Duration = Duration::from_secs(30);
/// In the flags of `/proc/PID/stat`: the thread is exiting, and that because of a signal.
const PF_EXITING: u64 = 0x4;
const PF_SIGNALED: u64 = 0x400;

/// Thread, inode and time of each recent wait that a signal ended. A program that handles the
/// signal closes the file next, by when no signal is pending.
static ABANDONED: Mutex<Vec<(u32, u64, Instant)>> = Mutex::new(Vec::new());
const ABANDONED_FOR: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    pub pid: u32,
    inode: u64,
    pub interrupted: CancellationToken,
    pub pages: PageCache,
    deadline: Option<Instant>,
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
    /// `deadline` counts from now.
    pub fn of(request: &Request, deadline: Option<Duration>) -> Self {
        let Request { uid, gid, pid, inode, .. } = *request;
        let deadline = deadline.map(|deadline| Instant::now() + deadline);
        let (interrupted, pages) = (request.interrupted.clone(), request.pages.clone());
        Self { uid, gid, pid, inode, interrupted, pages, deadline }
    }

    pub fn without_deadline(&self) -> Self {
        Self { deadline: None, ..self.clone() }
    }

    /// Waits for `work`, or cancels it and fails: with `EINTR`, or with `EIO` at the deadline.
    pub async fn wait<T>(
        &self,
        until: Until,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        tokio::select! {
            biased;
            done = work => done,
            error = self.gives_up(until) => Err(error),
        }
    }

    /// Like `wait`, but the work continues in the background.
    pub async fn wait_or_detach<T: Send + 'static>(
        &self,
        until: Until,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
    ) -> Result<T, FsError> {
        let mut work = Box::pin(work);
        let error = tokio::select! {
            biased;
            done = &mut work => return done,
            error = self.gives_up(until) => error,
        };
        tokio::spawn(work);
        Err(error)
    }

    /// Resolves with the caller's error once it should stop waiting.
    pub async fn gives_up(&self, until: Until) -> FsError {
        let overdue = async {
            match self.deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = overdue => {
                let last = "the mount's IO deadline has passed".to_owned();
                BlockError::Unavailable { last }.into()
            }
            () = self.is_signalled(until) => {
                let mut abandoned = ABANDONED.lock();
                abandoned.retain(|(.., at)| at.elapsed() < ABANDONED_FOR);
                abandoned.push((self.pid, self.inode, Instant::now()));
                FsError::Refused(libc::EINTR)
            }
        }
    }

    /// Whether a signal has recently ended a wait of this thread, for an inode that `is_selected`.
    fn has_abandoned(&self, is_selected: impl Fn(u64) -> bool) -> bool {
        let abandoned = ABANDONED.lock();
        let mut own =
            abandoned.iter().filter(|(pid, inode, _)| *pid == self.pid && is_selected(*inode));
        own.any(|(.., at)| at.elapsed() < ABANDONED_FOR)
    }

    async fn is_signalled(&self, until: Until) {
        let is_close = until == Until::Exiting;
        if !is_close {
            self.interrupted.cancelled().await;
        } else if self.has_abandoned(|_| true) && self.exit_flags() != 0 {
            // An exiting process closes its files one after another.
            return;
        }
        let mut signalled_for = Duration::ZERO;
        loop {
            sleep(POLL).await;
            let follows = is_close && self.has_abandoned(|inode| inode == self.inode);
            let exit_flags = self.exit_flags();
            let grace = match self.pending_signals() {
                Some(has) if has(libc::SIGKILL) || follows || exit_flags & PF_SIGNALED != 0 => {
                    return;
                }
                None if follows || self.interrupted.is_cancelled() => UNKNOWN_GRACE,
                _ if until == Until::Killed => continue,
                Some(has) if [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM].into_iter().any(&has) => {
                    HANDLED_GRACE
                }
                _ if exit_flags != 0 => EXIT_GRACE,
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

    /// 0 unless the thread is exiting. Does not read the `stat` of a thread that is closing files in
    /// `execve`, which would block.
    fn exit_flags(&self) -> u64 {
        let has_no_memory = self.read("status").is_some_and(|status| !status.contains("\nVmSize:"));
        let flags =
            || self.read("stat")?.rsplit(") ").next()?.split(' ').nth(6)?.parse::<u64>().ok();
        has_no_memory.then(flags).flatten().unwrap_or(0) & (PF_EXITING | PF_SIGNALED)
    }

    /// Whether the caller is root or in the group; `None` if that is unknown.
    pub fn acts_for_group(&self, gid: u32) -> Option<bool> {
        if self.uid == 0 || self.gid == gid {
            return Some(true);
        }
        // With an ID mapping, the IDs in `/proc` are not those of the file system.
        let status = self.read("status").filter(|_| self.uid != UNKNOWN_ID)?;
        // The last of four IDs is the one for file access.
        let mut groups = field(&status, "Groups:").chain(field(&status, "Gid:").last());
        Some(field(&status, "Uid:").last() == Some("0") || groups.any(|own| own.parse() == Ok(gid)))
    }

    /// Whether the caller has a shared mapping of an inode with this number, or that is unknown.
    pub async fn may_have_mapped(&self, ino: Ino) -> bool {
        let (this, number) = (self.clone(), ino.0.to_string());
        // The read can wait for a page fault of the caller, and so for this server.
        let maps = tokio::task::spawn_blocking(move || this.read("maps")).await;
        maps.ok().flatten().is_none_or(|maps| {
            maps.lines().any(|line| {
                // Addresses, permissions, offset, device and inode.
                let mut fields = line.split_ascii_whitespace();
                fields.nth(1).is_some_and(|permissions| permissions.ends_with('s'))
                    && fields.nth(2) == Some(&number)
            })
        })
    }

    fn read(&self, name: &str) -> Option<String> {
        let raw = fs::read(format!("/proc/{}/{name}", self.pid)).ok()?;
        Some(String::from_utf8_lossy(&raw).into_owned())
    }
}

fn field<'a>(status: &'a str, name: &str) -> std::str::SplitWhitespace<'a> {
    status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace()
}
