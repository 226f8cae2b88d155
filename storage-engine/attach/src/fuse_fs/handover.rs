//! Hands a mount point from one `curve fs mount` process to the next.
//!
//! umount(2) returns without asking a FUSE server, which may still have acknowledged changes to
//! commit. Each process therefore listens on an abstract Unix socket named after its mount point.
//! The kernel frees that name when the process dies, and the session is named after the socket, so
//! a successor fences only dead predecessors. A connection receives one state byte at once, and
//! `COMMITTED` later if the final write-back succeeds; it closes when the process has finished.
//! A process that still serves commits its changes when it receives `COMMIT`, and answers likewise.

use std::collections::VecDeque;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use curve_fs::FileSystem;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::{Pid, geteuid};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The kernel still sends requests. An unmount leaves it so while files are open, or while a bind
/// mount or another mount namespace has a copy of the mount.
const SERVING: u8 = b'S';
/// The process is committing its changes, after an unmount or on request.
const DRAINING: u8 = b'D';
const COMMITTED: u8 = b'C';
/// The only request.
const COMMIT: u8 = b'?';

/// Tells a process to stop waiting for an outage to end.
pub const FORCE_SIGNAL: Signal = Signal::SIGUSR1;

/// Processes of one mount point that a successor waits for. All but one were unmounted lazily.
const SLOTS: u32 = 16;
/// A process that is silent for this long is stopped, not busy. The successor then mounts beside
/// it, and the predecessor commits its changes when it resumes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Open connections: successors and `curve fs umount` commands that wait at the same time.
const WATCHERS_MAX: usize = 64;

#[derive(Debug, Error)]
pub enum HandoverError {
    #[error("the mount's process is in another PID namespace")]
    OtherNamespace,
    #[error("signal process {pid}")]
    Signal { pid: i32, source: Errno },
    #[error("process {pid} does not answer, and may have uncommitted changes")]
    Silent { pid: i32 },
    #[error("process {pid} did not commit all changes: see its log")]
    Uncommitted { pid: i32 },
}

pub struct MountPoint {
    path: PathBuf,
    /// Abstract sockets are per network namespace, so session names must be too.
    network_namespace: u64,
}

/// A live process that has served the mount point.
pub struct Process {
    pub pid: i32,
    address: SocketAddr,
    stream: UnixStream,
}

#[derive(PartialEq, Eq)]
enum State {
    Serving,
    Silent,
    Finished,
}

/// What a process serves.
#[derive(Clone, Copy)]
pub struct Served<'a> {
    pub file_system: &'a FileSystem,
    pub io_deadline: Option<Duration>,
}

/// This process's socket.
pub struct Claim {
    /// No other live process on this host has the same.
    pub id: u64,
    listener: tokio::net::UnixListener,
    /// The same socket, to accept the last connections without waiting for the reactor.
    backlog: UnixListener,
    watchers: VecDeque<UnixStream>,
}

impl MountPoint {
    pub fn new(directory: &Path) -> io::Result<Self> {
        let network_namespace = fs::metadata("/proc/self/ns/net")?.ino();
        Ok(Self { path: directory.canonicalize()?, network_namespace })
    }

    fn id(&self, slot: u32) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        hasher.hash_one((&self.path, self.network_namespace, slot))
    }

    pub fn processes(&self) -> Vec<Process> {
        (0..SLOTS).filter_map(|slot| Process::connect(address(self.id(slot)).ok()?)).collect()
    }

    /// Blocks until every unmounted predecessor has finished. Calls `on_wait` with the ID of each
    /// process that it waits for, and `on_silent` with that of each that does not answer.
    pub fn wait_for_predecessors(&self, on_wait: impl Fn(i32), on_silent: impl Fn(i32)) {
        for mut process in self.processes() {
            if process.wait_if_draining(&on_wait) == State::Silent {
                on_silent(process.pid);
            }
        }
    }

    /// Takes the first free slot. Needs a Tokio runtime.
    pub fn claim(&self) -> io::Result<Claim> {
        let mut slot = 0;
        loop {
            let id = self.id(slot);
            match UnixListener::bind_addr(&address(id)?) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => slot += 1,
                bound => {
                    let backlog = bound?;
                    backlog.set_nonblocking(true)?;
                    let listener = tokio::net::UnixListener::from_std(backlog.try_clone()?)?;
                    return Ok(Claim { id, listener, backlog, watchers: VecDeque::new() });
                }
            }
        }
    }
}

fn address(id: u64) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("curve-mount-{id:016x}"))
}

/// The peer's process id, if it runs as our user: abstract sockets have no permissions.
fn trusted_peer(stream: &UnixStream) -> Option<i32> {
    let peer = getsockopt(stream, sockopt::PeerCredentials).ok()?;
    (peer.uid() == geteuid().as_raw()).then(|| peer.pid())
}

impl Process {
    fn connect(address: SocketAddr) -> Option<Self> {
        let stream = UnixStream::connect_addr(&address).ok()?;
        Some(Self { pid: trusted_peer(&stream)?, address, stream })
    }

    pub fn force(&self) -> Result<(), HandoverError> {
        if self.pid <= 0 {
            return Err(HandoverError::OtherNamespace);
        }
        match kill(Pid::from_raw(self.pid), FORCE_SIGNAL) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(source) => Err(HandoverError::Signal { pid: self.pid, source }),
        }
    }

    fn wait_if_draining(&mut self, on_wait: impl Fn(i32)) -> State {
        let (pid, mut state) = (self.pid, [0]);
        let _ = self.stream.set_read_timeout(Some(ANSWER_TIMEOUT));
        match self.stream.read_exact(&mut state) {
            Ok(()) if state == [SERVING] => State::Serving,
            Ok(()) => {
                on_wait(pid);
                let _ = self.stream.set_read_timeout(None);
                let _ = io::copy(&mut self.stream, &mut io::sink());
                State::Finished
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => State::Silent,
            Err(_) => State::Finished,
        }
    }

    /// Has a process that still serves commit its changes.
    fn commit(&mut self, on_wait: impl Fn(i32)) -> Result<(), HandoverError> {
        let (pid, mut answer) = (self.pid, [0]);
        // A process that has just finished cannot be asked, but has sent its result.
        let _ = self.stream.write_all(&[COMMIT]);
        match self.stream.read_exact(&mut answer) {
            Ok(()) if answer == [DRAINING] => {
                on_wait(pid);
                let _ = self.stream.set_read_timeout(None);
                let _ = self.stream.read_exact(&mut answer);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(HandoverError::Silent { pid });
            }
            _ => {}
        }
        (answer == [COMMITTED]).ok_or(HandoverError::Uncommitted { pid })
    }

    /// After an unmount: waits for the process, and fails unless it confirms that it has committed
    /// its changes. Calls `on_wait` with the process ID if it has to wait.
    pub fn wait_committed(mut self, on_wait: impl Fn(i32)) -> Result<(), HandoverError> {
        let pid = self.pid;
        // The state byte on this connection may predate the unmount.
        if let Some(mut again) = Self::connect(self.address) {
            match again.wait_if_draining(&on_wait) {
                State::Serving => return again.commit(on_wait),
                State::Silent => return Err(HandoverError::Silent { pid }),
                State::Finished => {}
            }
        }
        let mut received = Vec::new();
        let _ = self.stream.set_nonblocking(true);
        let _ = self.stream.read_to_end(&mut received);
        received.contains(&COMMITTED).ok_or(HandoverError::Uncommitted { pid })
    }
}

impl Claim {
    /// Answers connections until `work` is done. `served` returns `None` once the kernel sends no
    /// more requests.
    pub async fn answer_during<'a, T>(
        &mut self,
        work: impl Future<Output = T>,
        served: impl Fn() -> Option<Served<'a>>,
    ) -> T {
        let mut work = pin!(work);
        let mut commits = FuturesUnordered::new();
        loop {
            let accepted = tokio::select! {
                done = &mut work => return done,
                Some(_) = commits.next() => continue,
                accepted = self.listener.accept() => accepted,
            };
            let Ok(stream) = accepted.and_then(|(stream, _)| stream.into_std()) else {
                // Out of descriptors, most likely.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let served = served();
            let watcher = self.answer(stream, if served.is_some() { SERVING } else { DRAINING });
            if let (Some(served), Some(watcher)) = (served, watcher) {
                commits.extend(watcher.try_clone().map(|peer| commit_on_request(peer, served)));
            }
        }
    }

    /// Returns the connection if it is kept.
    fn answer(&mut self, mut stream: UnixStream, state: u8) -> Option<&UnixStream> {
        trusted_peer(&stream)?;
        stream.write_all(&[state]).ok()?;
        self.watchers.truncate(WATCHERS_MAX - 1);
        self.watchers.push_front(stream);
        self.watchers.front()
    }

    /// Reports the result of the final write-back, and frees the slot.
    pub fn finish(mut self, is_committed: bool) {
        while let Ok((stream, _)) = self.backlog.accept() {
            self.answer(stream, DRAINING);
        }
        if is_committed {
            for watcher in &mut self.watchers {
                let _ = watcher.write_all(&[COMMITTED]);
            }
        }
    }
}

async fn commit_on_request(peer: UnixStream, served: Served<'_>) -> io::Result<()> {
    let mut peer = tokio::net::UnixStream::from_std(peer)?;
    peer.read_u8().await?;
    peer.write_u8(DRAINING).await?;
    let deadline = served.io_deadline.unwrap_or(Duration::MAX);
    match tokio::time::timeout(deadline, served.file_system.sync_all()).await {
        Ok(Ok(())) => return peer.write_u8(COMMITTED).await,
        Ok(Err(error)) => tracing::error!(%error, "failed to commit the changes for an unmount"),
        Err(_) => tracing::error!("the changes for an unmount were not committed by the deadline"),
    }
    peer.shutdown().await
}
