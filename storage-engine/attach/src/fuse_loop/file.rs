//! A FUSE file system with a single file, the volume. Its data bypasses the page cache.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use curve_client::{BlockDevice, BlockError};
use curve_fs::RequestMemory;
use curve_types::BLOCK_SIZE;
use fuse_abi::linux::{
    FOPEN_DIRECT_IO, FOPEN_NOFLUSH, FOPEN_PARALLEL_DIRECT_WRITES, FUSE_ROOT_ID, fuse_fallocate_in,
    fuse_open_in, fuse_read_in,
};
use nix::errno::Errno;
use nix::mount::MsFlags;
use tokio::runtime::Handle;

use crate::errno;
use crate::fuse::{
    DirEntry, Listing, MountOptions, Operation, Reply, Request, Server, Session, Ttl, fuse_attr,
    fuse_kstatfs,
};

const FILE: u64 = 2;
/// Room for the 128 requests of a loop device's queue, of up to 1280 KiB each. With less, writes
/// that wait for space would block the requests behind them.
const MEMORY_MAX: usize = 192 << 20;

/// The file system's state: nothing but the volume.
pub(super) struct VolumeFile {
    pub volume: Arc<dyn BlockDevice>,
    pub name: String,
}

pub(super) fn mount(file: VolumeFile, mount_point: &Path, runtime: Handle) -> io::Result<Session> {
    let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NOATIME;
    let options = MountOptions {
        source: "curve",
        subtype: "volume",
        flags,
        is_shared: false,
        allows_idmap: false,
        serves_locks: false,
    };
    Session::mount(file, mount_point, &options, runtime)
}

/// Frees the range's whole blocks and zeroes its edges: a punched hole reads as zeroes.
async fn punch_hole(volume: &dyn BlockDevice, offset: u64, length: u64) -> Result<(), BlockError> {
    let end = offset + length;
    let first_whole = offset.next_multiple_of(BLOCK_SIZE);
    let last_whole = end / BLOCK_SIZE * BLOCK_SIZE;
    if first_whole >= last_whole {
        return volume.write_zeroes(offset, length).await;
    }
    // Discard first: zeroing the edges may need the space that this frees.
    volume.discard(first_whole, last_whole - first_whole).await?;
    if offset < first_whole {
        volume.write_zeroes(offset, first_whole - offset).await?;
    }
    if last_whole < end {
        volume.write_zeroes(last_whole, end - last_whole).await?;
    }
    Ok(())
}

impl Server for VolumeFile {
    const IS_DEVICE: bool = true;

    fn memory(&self) -> RequestMemory {
        RequestMemory::new(MEMORY_MAX)
    }

    async fn handle(&self, request: Request) -> Result<Reply, Errno> {
        let Request { inode, operation, .. } = request;
        match operation {
            Operation::Lookup { name } if inode == FUSE_ROOT_ID && name == self.name.as_bytes() => {
                Ok(Reply::Entry(self.attributes(FILE), Ttl::default()))
            }
            Operation::Lookup { .. } => Err(Errno::ENOENT),
            Operation::Getattr { .. } => {
                Ok(Reply::Attributes(self.attributes(inode), Duration::ZERO))
            }
            Operation::Open(args) => self.open(inode, args),
            Operation::Opendir => Ok(Reply::Opened { handle: 0, flags: 0 }),
            Operation::Readdir { cookie, size, with_attributes } => {
                Ok(Reply::Listed(self.list(cookie, size, with_attributes)))
            }
            Operation::Read(fuse_read_in { offset, size, .. }) => {
                let left = self.volume.size().saturating_sub(offset);
                let len = u64::from(size).min(left) as u32;
                self.reported("read", self.volume.read(offset, len).await).map(Reply::Data)
            }
            Operation::Write { offset, data, .. } => {
                let len = data.len() as u32;
                self.reported("write", self.volume.write(offset, data).await)?;
                Ok(Reply::Written(len))
            }
            Operation::Fsync(_) => {
                self.reported("flush", self.volume.flush().await).map(|()| Reply::Done)
            }
            Operation::Fallocate(args) => self.allocate(args).await,
            // Only fsync promises durability.
            Operation::Flush(_) | Operation::Release(_) | Operation::Releasedir(_) => {
                Ok(Reply::Done)
            }
            Operation::Statfs => {
                Ok(Reply::Space(fuse_kstatfs { bsize: 512, namelen: 255, ..Default::default() }))
            }
            _ => Err(Errno::ENOSYS),
        }
    }
}

impl VolumeFile {
    /// Logs a failure once, where it is converted to an errno.
    fn reported<T>(&self, step: &'static str, result: Result<T, BlockError>) -> Result<T, Errno> {
        result.map_err(|error| {
            tracing::warn!(volume = self.name, step, %error, "block IO failed");
            errno::to_fuse(&error)
        })
    }

    fn attributes(&self, inode: u64) -> fuse_attr {
        let is_file = inode == FILE;
        let size = if is_file { self.volume.size() } else { 0 };
        let mode = match is_file {
            true if self.volume.read_only() => libc::S_IFREG | 0o400,
            true => libc::S_IFREG | 0o600,
            false => libc::S_IFDIR | 0o700,
        };
        let (blocks, blksize) = (size / 512, BLOCK_SIZE as u32);
        fuse_attr { ino: inode, size, blocks, mode, nlink: 1, blksize, ..fuse_attr::default() }
    }

    fn open(&self, inode: u64, args: fuse_open_in) -> Result<Reply, Errno> {
        let writes = args.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        if inode != FILE {
            Err(Errno::EISDIR)
        } else if writes && self.volume.read_only() {
            Err(Errno::EROFS)
        } else {
            // A child process that inherits the descriptor must not wait for its parent's reply.
            let flags = FOPEN_DIRECT_IO | FOPEN_PARALLEL_DIRECT_WRITES | FOPEN_NOFLUSH;
            Ok(Reply::Opened { handle: 0, flags })
        }
    }

    fn list(&self, cookie: u64, size: u32, with_attributes: bool) -> Listing {
        let mut listing = Listing::new(size, with_attributes);
        let entries = [(FUSE_ROOT_ID, "."), (FUSE_ROOT_ID, ".."), (FILE, self.name.as_str())];
        for (cookie, (inode, name)) in (1..).zip(entries).skip(cookie as usize) {
            let attributes = self.attributes(inode);
            let (mode, name, attributes) =
                (attributes.mode, name.as_bytes(), Some((attributes, Ttl::default())));
            if !listing.add(&DirEntry { inode, cookie, mode, name, attributes }) {
                break;
            }
        }
        listing
    }

    async fn allocate(&self, args: fuse_fallocate_in) -> Result<Reply, Errno> {
        let fuse_fallocate_in { offset, length, mode, .. } = args;
        let (volume, mode) = (&*self.volume, mode as i32);
        let in_place = mode & libc::FALLOC_FL_KEEP_SIZE != 0
            || offset.checked_add(length).is_some_and(|end| end <= volume.size());
        let done = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            libc::FALLOC_FL_PUNCH_HOLE => {
                self.reported("discard", punch_hole(volume, offset, length).await)
            }
            libc::FALLOC_FL_ZERO_RANGE if in_place => {
                self.reported("write zeroes", volume.write_zeroes(offset, length).await)
            }
            _ => Err(Errno::EOPNOTSUPP),
        };
        done.map(|()| Reply::Done)
    }
}
