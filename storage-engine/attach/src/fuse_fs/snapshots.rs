//! The requests below a `.snapshots` directory. None fails with `ENOSYS`, after which the kernel would
//! stop sending its kind for the whole mount.

use std::time::Duration;

use curve_api::proto::FileAttributes;
use curve_fs::{FileSystem, FsError, SnapshotFile};
use curve_types::Ino;
use fuse_abi::linux::{fuse_lseek_in, fuse_read_in};

use super::Mount;
use super::convert::{listing, names_value, to_attr, to_lock, to_statfs, to_statx, value};
use crate::fuse::{Listing, Operation, Reply, Ttl};

/// A stored entry of this name hides the snapshots.
pub const NAME: &[u8] = b".snapshots";
/// The files never change, but their snapshot can be deleted.
const CACHED_FOR: Duration = Duration::from_secs(1);
const TTL: Ttl = Ttl { name: CACHED_FOR, attributes: CACHED_FOR };

fn entry(found: FileAttributes) -> Reply {
    Reply::Entry(to_attr(&found), TTL)
}

pub async fn look_up(fs: &FileSystem, directory: Ino) -> Result<Reply, FsError> {
    fs.look_up_snapshots(directory).await.map(entry)
}

/// Refuses a request for a current file whose second inode is in a snapshot.
pub fn check_other_inode(fs: &FileSystem, operation: &Operation) -> Result<(), FsError> {
    let (node, errno) = match operation {
        Operation::Link { existing, .. } => (*existing, libc::EXDEV),
        Operation::Rename { new_parent, .. } => (*new_parent, libc::EROFS),
        _ => return Ok(()),
    };
    fs.snapshot_file(node).map_or(Ok(()), |_| Err(FsError::Refused(errno)))
}

impl Mount {
    pub(super) async fn execute_in_snapshot(
        &self,
        fs: &FileSystem,
        file: SnapshotFile<'_>,
        operation: Operation,
    ) -> Result<Reply, FsError> {
        use Operation::*;
        let refuse = |errno| Err(FsError::Refused(errno));
        match operation {
            // These two resolve a file handle, which is easy to guess.
            Lookup { name } if name == "." || name == ".." => refuse(libc::ESTALE),
            Lookup { name } => file.look_up(name).await.map(entry),
            Getattr { .. } => Ok(Reply::Attributes(to_attr(&file.attributes().await?), CACHED_FOR)),
            Statx => Ok(Reply::Statx(Box::new(to_statx(&file.attributes().await?)), CACHED_FOR)),
            Readlink => file.target().await.map(Reply::Data),
            Open(args)
                if args.flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY =>
            {
                refuse(libc::EROFS)
            }
            Open(_) | Opendir => Ok(Reply::Opened { handle: 0, flags: 0 }),
            Read(fuse_read_in { offset, size, .. }) => {
                file.read(offset, size).await.map(Reply::Data)
            }
            Lseek(fuse_lseek_in { offset, whence, .. }) => {
                file.seek(offset, whence as i32 == libc::SEEK_DATA).await.map(Reply::Offset)
            }
            Readdir { cookie, size, with_attributes } => {
                let count = Listing::entries_max(size, with_attributes);
                let entries = file.list(cookie, count, with_attributes).await?;
                Ok(Reply::Listed(listing(&entries, size, with_attributes, |_| TTL)))
            }
            Getxattr { name, size } => value(file.xattr(name).await?, size),
            Listxattr { size } => names_value(&file.xattr_names().await?, size),
            Statfs => fs.space(self.root).await.map(|space| Reply::Space(to_statfs(space))),
            // Nothing can be written, so every lock is granted.
            Getlk(_) => Ok(Reply::Lock(to_lock(None))),
            Setlk { .. } | Flush(_) | Release(_) | Releasedir(_) | Fsync(_) | Fsyncdir | Syncfs => {
                Ok(Reply::Done)
            }
            // The kernel then reads and writes.
            CopyFileRange(_) => refuse(libc::EOPNOTSUPP),
            Ioctl { .. } => refuse(libc::ENOTTY),
            _ => refuse(libc::EROFS),
        }
    }
}
