//! Encodes FUSE replies and notifications.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fuse_abi::linux::{
    FUSE_ROOT_ID, fuse_attr, fuse_attr_out, fuse_entry_out, fuse_file_lock, fuse_getxattr_out,
    fuse_ioctl_out, fuse_kstatfs, fuse_lk_out, fuse_lseek_out, fuse_notify_code,
    fuse_notify_inval_inode_out, fuse_open_out, fuse_out_header, fuse_statx, fuse_statx_out,
    fuse_write_out,
};
use nix::errno::Errno;
use parking_lot::RwLock;
use zerocopy::IntoBytes;

use super::page_cache::Watchdog;

/// How long the kernel may cache a directory entry and its attributes.
#[derive(Clone, Copy, Default)]
pub struct Ttl {
    pub name: Duration,
    pub attributes: Duration,
}

pub enum Reply {
    Done,
    /// The result of a lookup.
    Entry(fuse_attr, Ttl),
    /// A lookup has found the mount's root, whose node ID is not its inode number.
    RootEntry(fuse_attr, Ttl),
    Attributes(fuse_attr, Duration),
    Statx(Box<fuse_statx>, Duration),
    /// The output of an ioctl that succeeded.
    Ioctl(Vec<u8>),
    /// Flags are `FOPEN_…`; the kernel passes the handle back on release.
    Opened {
        handle: u64,
        flags: u32,
    },
    Created {
        attributes: fuse_attr,
        ttl: Ttl,
        handle: u64,
    },
    Data(Bytes),
    Written(u32),
    Listed(Listing),
    /// The length of an extended attribute or attribute list, in reply to a size probe.
    Size(u32),
    Space(fuse_kstatfs),
    Offset(u64),
    Lock(fuse_file_lock),
}

fn attributes(attr: fuse_attr, ttl: Duration) -> fuse_attr_out {
    let (attr_valid, attr_valid_nsec) = (ttl.as_secs(), ttl.subsec_nanos());
    fuse_attr_out { attr, attr_valid, attr_valid_nsec, ..Default::default() }
}

fn entry(attr: fuse_attr, ttl: Ttl) -> fuse_entry_out {
    let fuse_attr_out { attr, attr_valid, attr_valid_nsec, .. } = attributes(attr, ttl.attributes);
    let (entry_valid, entry_valid_nsec) = (ttl.name.as_secs(), ttl.name.subsec_nanos());
    fuse_entry_out {
        nodeid: attr.ino,
        attr,
        entry_valid,
        entry_valid_nsec,
        attr_valid,
        attr_valid_nsec,
        ..Default::default()
    }
}

fn opened(fh: u64, open_flags: u32) -> fuse_open_out {
    fuse_open_out { fh, open_flags, ..fuse_open_out::default() }
}

/// The `/dev/fuse` connection.
pub struct Device {
    pub file: Arc<File>,
    is_left: AtomicBool,
    /// Unanswered requests for which a system call waits.
    callers: AtomicUsize,
    /// Read-locked by threads that wait in the kernel for replies of this process.
    waiting: RwLock<()>,
    pub watchdog: Watchdog,
}

impl Device {
    pub fn new(file: File) -> Self {
        Self {
            file: Arc::new(file),
            is_left: AtomicBool::new(false),
            callers: AtomicUsize::new(0),
            waiting: RwLock::default(),
            watchdog: Watchdog::default(),
        }
    }

    pub fn has_callers(&self) -> bool {
        self.callers.load(Ordering::SeqCst) > 0
    }

    /// Suppresses all further replies, so that the kernel resends those requests to a successor.
    pub fn leave(&self) {
        let _no_waiters = self.waiting.write();
        self.is_left.store(true, Ordering::SeqCst);
    }

    /// Runs `work`, which waits for replies, and delays `leave` until it is done.
    pub fn while_replying(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _waiting = self.waiting.read();
        match self.is_left.load(Ordering::SeqCst) {
            true => Err(io::ErrorKind::NotConnected.into()),
            false => work(),
        }
    }

    /// Invalidates the kernel's cached attributes of an inode, if it has any.
    pub fn invalidate_attributes(&self, node: u64) {
        // Attributes only: invalidating pages would wait for reads in flight.
        let notification = fuse_notify_inval_inode_out { ino: node, off: -1, len: 0 };
        let code = fuse_notify_code::FUSE_NOTIFY_INVAL_INODE as i32;
        if let Err(error) = write(&self.file, 0, -code, &[notification.as_bytes()]) {
            tracing::debug!(%error, node, "failed to invalidate the kernel's attribute cache");
        }
    }
}

/// A request that still needs a reply.
pub struct Pending {
    device: Arc<Device>,
    unique: u64,
    has_replied: bool,
    has_caller: bool,
}

impl Pending {
    pub fn new(device: Arc<Device>, unique: u64) -> Self {
        Self { device, unique, has_replied: false, has_caller: false }
    }

    /// Counts the request's caller until just before the reply, after which it may unmount.
    pub fn count_caller(&mut self) {
        self.has_caller = true;
        self.device.callers.fetch_add(1, Ordering::SeqCst);
    }

    pub fn reply(mut self, reply: Result<Reply, Errno>) {
        self.has_replied = true;
        match reply {
            Ok(Reply::Done) => self.write(&[]),
            Ok(Reply::Entry(attr, ttl)) => self.write(&[entry(attr, ttl).as_bytes()]),
            Ok(Reply::RootEntry(attr, ttl)) => {
                let out = fuse_entry_out { nodeid: FUSE_ROOT_ID, ..entry(attr, ttl) };
                self.write(&[out.as_bytes()]);
            }
            Ok(Reply::Attributes(attr, ttl)) => {
                self.write(&[attributes(attr, ttl).as_bytes()]);
            }
            Ok(Reply::Statx(stat, ttl)) => {
                let (attr_valid, attr_valid_nsec) = (ttl.as_secs(), ttl.subsec_nanos());
                let out = fuse_statx_out {
                    attr_valid,
                    attr_valid_nsec,
                    stat: *stat,
                    ..Default::default()
                };
                self.write(&[out.as_bytes()]);
            }
            Ok(Reply::Ioctl(data)) => self.write(&[fuse_ioctl_out::default().as_bytes(), &data]),
            Ok(Reply::Opened { handle, flags }) => self.write(&[opened(handle, flags).as_bytes()]),
            Ok(Reply::Created { attributes, ttl, handle }) => {
                let entry = entry(attributes, ttl);
                self.write(&[entry.as_bytes(), opened(handle, 0).as_bytes()]);
            }
            Ok(Reply::Data(data)) => self.write(&[&data]),
            Ok(Reply::Written(size)) => {
                self.write(&[fuse_write_out { size, padding: 0 }.as_bytes()]);
            }
            Ok(Reply::Listed(listing)) => self.write(&[&listing.bytes]),
            Ok(Reply::Size(size)) => {
                self.write(&[fuse_getxattr_out { size, padding: 0 }.as_bytes()]);
            }
            Ok(Reply::Space(space)) => self.write(&[space.as_bytes()]),
            Ok(Reply::Offset(offset)) => self.write(&[fuse_lseek_out { offset }.as_bytes()]),
            Ok(Reply::Lock(lk)) => self.write(&[fuse_lk_out { lk }.as_bytes()]),
            Err(errno) => self.send(errno as i32, &[]),
        }
    }

    fn write(&self, body: &[&[u8]]) {
        self.send(0, body);
    }

    fn send(&self, errno: i32, body: &[&[u8]]) {
        if self.has_caller {
            self.device.callers.fetch_sub(1, Ordering::SeqCst);
        }
        if self.device.is_left.load(Ordering::SeqCst) {
            return;
        }
        if let Err(error) = write(&self.device.file, self.unique, errno, body) {
            // The caller was killed, or the mount is gone.
            tracing::debug!(request = self.unique, %error, "failed to send a FUSE reply");
        }
    }
}

/// Replies EIO if the handler was dropped, because the caller would otherwise hang forever.
impl Drop for Pending {
    fn drop(&mut self) {
        if !self.has_replied {
            self.send(libc::EIO, &[]);
        }
    }
}

/// Sends a reply in a single write, as the kernel requires.
pub fn write(mut device: &File, unique: u64, errno: i32, body: &[&[u8]]) -> io::Result<()> {
    let len = size_of::<fuse_out_header>() + body.iter().map(|part| part.len()).sum::<usize>();
    let header = fuse_out_header { len: len as u32, error: -errno, unique };
    let parts: Vec<IoSlice<'_>> =
        [header.as_bytes()].into_iter().chain(body.iter().copied()).map(IoSlice::new).collect();
    device.write_vectored(&parts).map(|_| ())
}

/// The reply buffer of a READDIR or READDIRPLUS request.
pub struct Listing {
    bytes: Vec<u8>,
    size: usize,
    with_attributes: bool,
}

pub struct DirEntry<'a> {
    pub inode: u64,
    /// The position at which the listing continues after this entry.
    pub cookie: u64,
    /// Only the file type bits are used.
    pub mode: u32,
    pub name: &'a [u8],
    /// If `None`, the kernel fetches the attributes when it needs them.
    pub attributes: Option<(fuse_attr, Ttl)>,
}

impl Listing {
    /// Creates a listing of at most `size` bytes.
    pub fn new(size: u32, with_attributes: bool) -> Self {
        let size = size.min(super::IO_LEN_MAX) as usize;
        Self { bytes: Vec::with_capacity(size), size, with_attributes }
    }

    /// Upper bound on the number of entries that fit in `size` bytes.
    pub fn entries_max(size: u32, with_attributes: bool) -> u32 {
        const SHORTEST: usize = 32;
        size / (SHORTEST + if with_attributes { size_of::<fuse_entry_out>() } else { 0 }) as u32
    }

    /// Appends an entry. Returns false if it does not fit.
    pub fn add(&mut self, listed: &DirEntry<'_>) -> bool {
        let DirEntry { inode, cookie, mode, name, attributes } = *listed;
        let entry = |(attributes, ttl)| entry(attributes, ttl);
        let attributes = attributes.map(entry).unwrap_or_default();
        let parts = [
            if self.with_attributes { attributes.as_bytes() } else { &[] },
            &inode.to_ne_bytes(),
            &cookie.to_ne_bytes(),
            &(name.len() as u32).to_ne_bytes(),
            &((mode & libc::S_IFMT) >> 12).to_ne_bytes(),
            name,
        ];
        let len = parts.iter().map(|part| part.len()).sum::<usize>().next_multiple_of(8);
        let end = self.bytes.len() + len;
        let has_room = end <= self.size;
        if has_room {
            parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
            self.bytes.resize(end, 0);
        }
        has_room
    }
}
