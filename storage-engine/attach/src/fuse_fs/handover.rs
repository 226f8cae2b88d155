//! Hands a mount point from one `curve fs mount` process to the next.
//!
//! umount(2) returns without asking a FUSE server, which may still have acknowledged changes to
//! commit. Each process therefore listens on an abstract Unix socket named after its mount point.
//! The kernel frees that name when the process dies, and the session is named after the socket, so
//! a successor fences only dead predecessors. A connection receives one state byte at once, and
//! `COMMITTED` later if the final write-back succeeds; it closes when the process has finished.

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

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::{Pid, geteuid};
use thiserror::Error;

/// The kernel still sends requests, as it does after a lazy unmount while files are open.
const SERVING: u8 = b'S';
/// Unmounted; the process is committing its changes.
const DRAINING: u8 = b'D';
const COMMITTED: u8 = b'C';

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
        for process in self.processes() {
            let pid = process.pid;
            if process.wait_if_draining(&on_wait) == State::Silent {
                on_silent(pid);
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

    fn wait_if_draining(mut self, on_wait: impl Fn(i32)) -> State {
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

    /// After an unmount: waits for the process, and fails unless it confirms its final write-back or
    /// still serves open files. Calls `on_wait` with the process ID if it has to wait.
    pub fn wait_committed(mut self, on_wait: impl Fn(i32)) -> Result<(), HandoverError> {
        let pid = self.pid;
        // The state byte on this connection may predate the unmount.
        let again = Self::connect(self.address);
        match again.map_or(State::Finished, |again| again.wait_if_draining(on_wait)) {
            State::Serving => return Ok(()),
            State::Silent => return Err(HandoverError::Silent { pid }),
            State::Finished => {}
        }
        let mut received = Vec::new();
        let _ = self.stream.set_nonblocking(true);
        let _ = self.stream.read_to_end(&mut received);
        if received.contains(&COMMITTED) { Ok(()) } else { Err(HandoverError::Uncommitted { pid }) }
    }
}

impl Claim {
    /// Answers connections until `work` is done.
    pub async fn answer_during<T>(
        &mut self,
        work: impl Future<Output = T>,
        is_serving: impl Fn() -> bool,
    ) -> T {
        let mut work = pin!(work);
        loop {
            let accepted = tokio::select! {
                done = &mut work => return done,
                accepted = self.listener.accept() => accepted,
            };
            match accepted.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => self.answer(stream, if is_serving() { SERVING } else { DRAINING }),
                // Out of descriptors, most likely.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }

    fn answer(&mut self, mut stream: UnixStream, state: u8) {
        if trusted_peer(&stream).is_some() && stream.write_all(&[state]).is_ok() {
            self.watchers.truncate(WATCHERS_MAX - 1);
            self.watchers.push_front(stream);
        }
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
