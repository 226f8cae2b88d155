//! The holder process and its client. The kernel aborts a FUSE mount when its last descriptor is
//! closed, so the holder keeps a copy of each descriptor across agent restarts. It treats the
//! accompanying state as opaque, and therefore rarely needs an upgrade itself.
//!
//! | bytes | message field |
//! |---|---|
//! | 1 | request or reply kind; carries the descriptor, if any, as `SCM_RIGHTS` |
//! | 4, 4 | lengths of name and state, little-endian |
//! | | name |
//! | | state from which the next agent resumes |
//!
//! Each connection carries one request and its replies.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind::{ConnectionRefused, NotFound};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use curve_attach::fuse;
use parking_lot::Mutex;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Longest name or state.
const PART_LEN_MAX: usize = 64 << 10;
/// Socket timeout. Neither side waits for anything but its peer.
const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

const KEEP: u8 = 1;
const FORGET: u8 = 2;
const LIST: u8 = 3;
const HELD: u8 = 4;
const DONE: u8 = 5;
/// Runs `fuse::drop_pages` on the descriptor. The state is the node ID and, unless all pages are
/// meant, the offset and the length, each in 8 little-endian bytes.
const DROP_PAGES: u8 = 6;

fn encode_pages(pages: fuse::Pages) -> Vec<u8> {
    let mut state = pages.node.to_le_bytes().to_vec();
    if pages != fuse::Pages::all(pages.node) {
        state.extend([pages.offset, pages.len].map(i64::to_le_bytes).concat());
    }
    state
}

fn decode_pages(state: &[u8]) -> Option<fuse::Pages> {
    match state.as_chunks() {
        (&[node], []) => Some(fuse::Pages::all(u64::from_le_bytes(node))),
        (&[node, offset, len], []) => {
            let [offset, len] = [offset, len].map(i64::from_le_bytes);
            Some(fuse::Pages { node: u64::from_le_bytes(node), offset, len })
        }
        _ => None,
    }
}

/// One entry in the holder: a descriptor and its resume state.
#[derive(Debug)]
pub struct Held {
    pub name: String,
    pub state: Vec<u8>,
    pub device: File,
}

fn send(
    mut stream: &UnixStream,
    kind: u8,
    name: &str,
    state: &[u8],
    device: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let mut head = vec![kind];
    head.extend([name.len(), state.len()].map(|len| (len as u32).to_le_bytes()).as_flattened());
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if let Some(device) = &device {
        control.push(SendAncillaryMessage::ScmRights(std::slice::from_ref(device)));
    }
    let sent = sendmsg(stream, &[IoSlice::new(&head)], &mut control, SendFlags::NOSIGNAL)?;
    stream.write_all(&head[sent..])?;
    stream.write_all(name.as_bytes())?;
    stream.write_all(state)
}

type Message = (u8, String, Vec<u8>, Option<OwnedFd>);

fn receive(mut stream: &UnixStream) -> io::Result<Message> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut head = [0; 9];
    let flags = RecvFlags::CMSG_CLOEXEC;
    let got = recvmsg(stream, &mut [IoSliceMut::new(&mut head)], &mut control, flags)?.bytes;
    if got == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut device = None;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(devices) = message {
            device = devices.last();
        }
    }
    stream.read_exact(&mut head[got..])?;
    let mut part = |at: usize| -> io::Result<Vec<u8>> {
        let len = u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes")) as usize;
        if len > PART_LEN_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "holder message is too long"));
        }
        let mut part = vec![0; len];
        stream.read_exact(&mut part)?;
        Ok(part)
    };
    let (name, state) = (part(1)?, part(5)?);
    let name = String::from_utf8(name).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok((head[0], name, state, device))
}

/// Runs the holder. Never returns; the descriptors are closed when the process exits.
pub fn hold(listener: &UnixListener) {
    let mut mounts = BTreeMap::new();
    for stream in listener.incoming() {
        // Sequential: there is only one agent, and every request is quick.
        let result = stream.and_then(|stream| handle_request(&stream, &mut mounts));
        if let Err(error) = result {
            tracing::warn!(%error, "failed to serve a request from the agent");
            // If descriptors have run out, the next accept would fail immediately.
            std::thread::sleep(PAUSE);
        }
    }
}

fn handle_request(
    stream: &UnixStream,
    mounts: &mut BTreeMap<String, Mount<OwnedFd>>,
) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let (kind, name, state, device) = receive(stream)?;
    match (kind, device) {
        (KEEP, Some(device)) => drop(mounts.insert(name, (state, device))),
        (FORGET, _) => drop(mounts.remove(&name)),
        (DROP_PAGES, Some(device)) => {
            let pages = decode_pages(&state).ok_or(io::ErrorKind::InvalidData)?;
            let stream = stream.try_clone()?;
            // It waits for the agent's replies, or for those of the next agent.
            let work = move || {
                fuse::drop_pages(&device.into(), pages)?;
                send(&stream, DONE, "", &[], None)
            };
            return std::thread::Builder::new().spawn(work).map(drop);
        }
        (LIST, _) => {
            for (name, (state, device)) in mounts {
                send(stream, HELD, name, state, Some(device.as_fd()))?;
            }
        }
        _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid holder request")),
    }
    send(stream, DONE, "", &[], None)
}

/// Whether no holder listens on the socket, in which case no descriptors are held.
fn is_not_running(error: &io::Error) -> bool {
    matches!(error.kind(), NotFound | ConnectionRefused)
}

/// A mount's state and descriptor.
type Mount<D> = (Vec<u8>, D);

/// The agent's client for the holder. Every call blocks.
pub struct Holder {
    socket: PathBuf,
    /// The entries that the holder should have; `None` marks a removal that it has not confirmed.
    /// Locked during each request, so that the holder sees updates in the same order.
    expected: Mutex<BTreeMap<String, Option<Mount<Arc<File>>>>>,
}

impl Holder {
    pub fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), expected: Mutex::default() }
    }

    fn request(
        &self,
        kind: u8,
        name: &str,
        state: &[u8],
        device: Option<BorrowedFd<'_>>,
    ) -> io::Result<Vec<Held>> {
        let stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout((kind != DROP_PAGES).then_some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        send(&stream, kind, name, state, device)?;
        let mut held = Vec::new();
        loop {
            match receive(&stream)? {
                (HELD, name, state, Some(device)) => {
                    held.push(Held { name, state, device: device.into() });
                }
                (DONE, ..) => return Ok(held),
                _ => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid holder reply"));
                }
            }
        }
    }

    /// Stores or updates an entry. After an error the holder may still have the old state. If no
    /// holder is running, this succeeds and `restore` sends the entry to the next one.
    pub fn keep(&self, name: &str, state: Vec<u8>, device: Arc<File>) -> io::Result<()> {
        let mut expected = self.expected.lock();
        let result = self.request(KEEP, name, &state, Some(device.as_fd()));
        expected.insert(name.to_owned(), Some((state, device)));
        match result {
            Err(error) if is_not_running(&error) => {
                tracing::warn!(
                    name,
                    "holder is not running; the mount cannot survive an agent restart"
                );
                Ok(())
            }
            result => result.map(|_| ()),
        }
    }

    /// Removes an entry. If the request fails, `restore` retries it.
    pub fn forget(&self, name: &str) {
        let mut expected = self.expected.lock();
        match self.request(FORGET, name, &[], None) {
            Err(error) if !is_not_running(&error) => {
                tracing::warn!(name, %error, "failed to remove a descriptor from the holder");
                expected.insert(name.to_owned(), None);
            }
            _ => drop(expected.remove(name)),
        }
    }

    /// Has the holder drop a file's pages. If the agent were killed while it did that itself, it
    /// could not exit.
    pub fn drop_pages(&self, device: &File, pages: fuse::Pages) -> io::Result<()> {
        let request = || self.request(DROP_PAGES, "", &encode_pages(pages), Some(device.as_fd()));
        // The holder may have been restarted during the request.
        request().or_else(|_| request()).map(drop)
    }

    /// Lists the holder's entries. Returns none if no holder is running.
    pub fn all(&self) -> io::Result<Vec<Held>> {
        match self.request(LIST, "", &[], None) {
            Err(error) if is_not_running(&error) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Resends all entries and pending removals, because the holder may have restarted. Returns
    /// whether all requests succeeded.
    pub fn restore(&self) -> bool {
        let mut is_synced = true;
        self.expected.lock().retain(|name, mount| {
            let result = match mount {
                Some((state, device)) => self.request(KEEP, name, state, Some(device.as_fd())),
                None => self.request(FORGET, name, &[], None),
            };
            is_synced &= result.is_ok();
            mount.is_some() || result.is_err()
        });
        is_synced
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn entries_survive_a_restart_of_the_agent_or_the_holder() {
        let dir = tempfile::tempdir().expect("directory");
        let socket = dir.path().join("holder.sock");
        let start = || {
            let _ = std::fs::remove_file(&socket);
            let listener = UnixListener::bind(&socket).expect("bind");
            std::thread::spawn(move || hold(&listener));
        };
        start();
        let path = dir.path().join("file");
        std::fs::write(&path, "kept").expect("write");
        let agent = Holder::new(&socket);
        for name in ["a", "b"] {
            let device = Arc::new(File::open(&path).expect("open"));
            agent.keep(name, name.as_bytes().to_vec(), device).expect("keep");
        }
        agent.forget("a");
        std::fs::remove_file(&path).expect("remove");

        let check = || {
            let held = Holder::new(&socket).all().expect("list");
            let [Held { name, state, device }] = &held[..] else { panic!("{held:?}") };
            assert_eq!((name.as_str(), &state[..]), ("b", &b"b"[..]));
            let mut text = [0; 4];
            device.read_exact_at(&mut text, 0).expect("read");
            assert_eq!(&text, b"kept");
        };
        check();
        let (mut notifications, device) = io::pipe().expect("pipe");
        let device = OwnedFd::from(device).into();
        for (offset, len) in [(0, 0), (4096, 10)] {
            let pages = fuse::Pages { node: 77, offset, len };
            agent.drop_pages(&device, pages).expect("the holder notifies");
            let mut notification = [0; 40];
            notifications.read_exact(&mut notification).expect("read");
            assert_eq!(notification[16..], [77, offset, len].map(i64::to_ne_bytes).concat());
        }
        start();
        assert!(Holder::new(&socket).all().expect("list").is_empty());
        assert!(agent.restore());
        check();
    }
}
