//! System calls, made of the requests that the kernel and the FUSE server would make.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::proto::{
    AllocateFile, CopyRange, FileAttributes, LinkFile, LockFile, MakeFile, RenameFile,
    SetAttributes, SetXattr,
};
use curve_fs::{FileSystem, FsError, Position, Write, WriteMode};
use curve_types::Ino;
use tokio_util::sync::CancellationToken;

use super::mount::{Mount, NUMBER};

/// The largest read that the kernel sends.
const READ_MAX: u32 = 1 << 20;
const XATTR: Bytes = Bytes::from_static(b"user.mark");

pub type Name = Bytes;

/// An open file. Its handle also serves as its lock owner.
#[derive(Clone, Copy, Debug)]
pub struct File {
    pub ino: Ino,
    handle: u64,
}

/// The errno of a call that the file system has refused.
pub fn errno(error: &anyhow::Error) -> Option<i32> {
    match error.downcast_ref() {
        Some(FsError::Refused(errno)) => Some(*errno),
        _ => None,
    }
}

pub fn is_directory(attributes: &FileAttributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFDIR
}

fn new_file(parent: Ino, name: &Name, mode: u32) -> MakeFile {
    MakeFile { parent: parent.0, name: name.clone(), mode, ..MakeFile::default() }
}

impl Mount {
    pub async fn sleep(&self, time: Duration) {
        self.call("sleep", time, async move |_| tokio::time::sleep(time).await).await;
    }

    /// As in the kernel, `ESTALE` repeats the lookup.
    pub async fn look_up(&self, parent: Ino, name: &Name) -> Result<Option<FileAttributes>> {
        let mut retries = 0..1;
        loop {
            let own = name.clone();
            let look_up = async move |fs: FileSystem| {
                fs.look_up(parent, own.clone()).await.map(|found| found.attributes)
            };
            match self.call("lookup", (parent, name), look_up).await {
                Err(FsError::Refused(libc::ENOENT)) => return Ok(None),
                Err(FsError::Refused(libc::ESTALE)) if retries.next().is_some() => {}
                found => {
                    return found.map(Some).with_context(|| format!("look up {parent}/{name:?}"));
                }
            }
        }
    }

    pub async fn stat(&self, ino: Ino) -> Result<FileAttributes> {
        let stat = async move |fs: FileSystem| fs.view(ino).await.map(|found| found.attributes);
        self.call("stat", ino, stat).await.with_context(|| format!("stat {ino}"))
    }

    /// Lists a directory in pages of `count`. Fails if a name appears twice with the same inode.
    pub async fn list(&self, directory: Ino, count: u32) -> Result<BTreeMap<Name, Ino>> {
        let mut entries = BTreeMap::new();
        let mut cookie = 0;
        loop {
            let with_attributes = count.is_multiple_of(2);
            let list = async move |fs: FileSystem| {
                fs.list(directory, cookie, count, with_attributes).await
            };
            let page = self
                .call("list", directory, list)
                .await
                .with_context(|| format!("list {directory}"))?;
            let Some(last) = page.last() else { return Ok(entries) };
            cookie = last.cookie;
            for entry in page.into_iter().filter(|entry| entry.name != "." && entry.name != "..") {
                let earlier = entries.insert(entry.name.clone(), Ino(entry.ino));
                let is_stable = entry.name.starts_with(b"stable");
                ensure!(earlier.is_none() || !is_stable, "{:?} is listed twice", entry.name);
            }
        }
    }

    pub async fn mkdir(&self, parent: Ino, name: &Name) -> Result<Ino> {
        let args = new_file(parent, name, libc::S_IFDIR | 0o755);
        let made =
            self.call("mkdir", (parent, name), async move |fs| fs.make(args.clone()).await).await;
        Ok(Ino(made.with_context(|| format!("mkdir {parent}/{name:?}"))?.ino))
    }

    /// `open` with `O_CREAT | O_EXCL`.
    pub async fn create(&self, parent: Ino, name: &Name) -> Result<File> {
        let args = new_file(parent, name, libc::S_IFREG | 0o644);
        let created = self.call("create", (parent, name), async move |fs| {
            let ino = Ino(fs.make(args.clone()).await?.ino);
            Ok::<_, FsError>(File { ino, handle: fs.open_created(ino)? })
        });
        created.await.with_context(|| format!("create {parent}/{name:?}"))
    }

    /// Creates an empty file.
    pub async fn touch(&self, parent: Ino, name: &Name) -> Result<Ino> {
        let file = self.create(parent, name).await?;
        self.close(file).await.map(|()| file.ino)
    }

    pub async fn open(&self, ino: Ino) -> Result<File> {
        let opened = self.call("open", ino, async move |fs| {
            fs.view(ino).await?;
            fs.open_file(ino)
        });
        Ok(File { ino, handle: opened.await.with_context(|| format!("open {ino}"))? })
    }

    /// As in the kernel, `ESTALE` repeats the lookup and the call.
    pub async fn remove(&self, parent: Ino, name: &Name, is_directory: bool) -> Result<()> {
        let attempt = async || {
            let own = name.clone();
            let remove = async move |fs: FileSystem| match is_directory {
                true => fs.rmdir(parent, own.clone()).await,
                false => fs.unlink(parent, own.clone()).await,
            };
            self.call("remove", (parent, name), remove).await
        };
        let removed = match attempt().await {
            Err(FsError::Refused(libc::ESTALE)) => match self.look_up(parent, name).await? {
                Some(_) => attempt().await,
                None => Err(FsError::Refused(libc::ENOENT)),
            },
            removed => removed,
        };
        removed.with_context(|| format!("remove {parent}/{name:?}"))
    }

    pub async fn rename(&self, args: RenameFile) -> Result<()> {
        let own = args.clone();
        let renamed =
            self.call("rename", &args, async move |fs| fs.rename(own.clone()).await).await;
        renamed.with_context(|| format!("{args:?}"))
    }

    pub async fn link(&self, ino: Ino, parent: Ino, name: &Name) -> Result<()> {
        let args = LinkFile { ino: ino.0, new_parent: parent.0, new_name: name.clone() };
        let linked = self
            .call("link", (ino, parent, name), async move |fs| fs.link(args.clone()).await)
            .await;
        linked.map(drop).with_context(|| format!("link {ino} as {parent}/{name:?}"))
    }

    pub async fn set_attributes(&self, args: SetAttributes) -> Result<()> {
        let set = self.call("setattr", args, async move |fs| fs.set_attributes(args).await).await;
        set.map(drop).with_context(|| format!("{args:?}"))
    }

    pub async fn set_xattr(&self, ino: Ino, value: Bytes) -> Result<()> {
        let args = SetXattr { ino: ino.0, name: XATTR, value, ..SetXattr::default() };
        let set =
            self.call("setxattr", ino, async move |fs| fs.set_xattr(args.clone()).await).await;
        set.with_context(|| format!("setxattr {ino}"))
    }

    pub async fn xattr(&self, ino: Ino) -> Result<Option<Bytes>> {
        match self.call("getxattr", ino, async move |fs| fs.xattr(ino, XATTR).await).await {
            Err(FsError::Refused(libc::ENODATA)) => Ok(None),
            found => found.map(Some).with_context(|| format!("getxattr {ino}")),
        }
    }

    pub async fn read(&self, File { ino, .. }: File, at: u64, len: u32) -> Result<Bytes> {
        let read =
            self.call("read", (ino, at, len), async move |fs| fs.read(ino, at, len).await).await;
        read.with_context(|| format!("read {len} bytes at {at} of {ino}"))
    }

    pub async fn read_to_end(&self, file: File) -> Result<Bytes> {
        let mut data = Vec::new();
        loop {
            let piece = self.read(file, data.len() as u64, READ_MAX).await?;
            data.extend_from_slice(&piece);
            if piece.len() < READ_MAX as usize {
                return Ok(data.into());
            }
        }
    }

    /// Opens, reads and closes a file.
    pub async fn read_file(&self, ino: Ino) -> Result<Bytes> {
        let file = self.open(ino).await?;
        let data = self.read_to_end(file).await;
        self.release(file).await.and(data)
    }

    pub async fn write(&self, file: File, position: Position, data: Bytes) -> Result<()> {
        self.write_as(file, position, data, WriteMode::Buffered).await
    }

    pub async fn write_as(
        &self,
        File { ino, .. }: File,
        position: Position,
        data: Bytes,
        mode: WriteMode,
    ) -> Result<()> {
        let written = self.call("write", (ino, position, data.len(), mode), async move |fs| {
            fs.write(ino, Write { position, data: &data, mode }, |_| pending()).await
        });
        written.await.map(drop).with_context(|| format!("write at {position:?} of {ino}"))
    }

    pub async fn punch_hole(&self, File { ino, .. }: File, at: u64, len: u64) -> Result<()> {
        let args = AllocateFile { ino: ino.0, at, len, keep_size: true, clear: true };
        let punched = self.call("fallocate", args, async move |fs| fs.allocate(args).await).await;
        punched.with_context(|| format!("{args:?}"))
    }

    /// Returns 0 if the caller has to read and write the data.
    pub async fn copy_range(&self, args: CopyRange) -> Result<u64> {
        let copied = self.call("copy", args, async move |fs| fs.copy_range(args).await).await;
        copied.with_context(|| format!("{args:?}"))
    }

    /// Also for a directory.
    pub async fn fsync(&self, ino: Ino) -> Result<()> {
        let synced = self.call("fsync", ino, async move |fs| fs.fsync(ino).await).await;
        synced.with_context(|| format!("fsync {ino}"))
    }

    pub async fn syncfs(&self) -> Result<()> {
        self.call("syncfs", (), async |fs| fs.sync_all().await).await.context("syncfs")
    }

    /// Closes one descriptor. The file stays open until `release`.
    pub async fn flush(&self, File { ino, handle }: File) -> Result<()> {
        let flushed =
            self.call("close", ino, async move |fs| fs.close(ino, handle, handle, pending()).await);
        flushed.await.map(drop).with_context(|| format!("close {ino}"))
    }

    pub async fn release(&self, file: File) -> Result<()> {
        self.release_as(file, None).await
    }

    /// Like `release`, for a file that may have a `flock` lock.
    pub async fn release_locked(&self, file: File) -> Result<()> {
        self.release_as(file, Some(file.handle)).await
    }

    async fn release_as(&self, File { ino, handle }: File, owner: Option<u64>) -> Result<()> {
        let released =
            self.call("release", ino, async move |fs| fs.release(ino, handle, owner).await);
        released.await.with_context(|| format!("release {ino}"))
    }

    /// Closes a file's only descriptor.
    pub async fn close(&self, file: File) -> Result<()> {
        let flushed = self.flush(file).await;
        flushed.and(self.release(file).await)
    }

    /// Waits for an exclusive lock on the whole file, or releases it.
    pub async fn lock(&self, file: File, is_flock: bool, release: bool) -> Result<()> {
        let lock = LockFile {
            ino: file.ino.0,
            owner: file.handle,
            last: i64::MAX as u64,
            whole: is_flock,
            exclusive: !release,
            release,
            ..LockFile::default()
        };
        self.wait_for_lock(file, lock).await
    }

    /// `F_SETLKW`.
    pub async fn lock_range(
        &self,
        file: File,
        range: RangeInclusive<u64>,
        exclusive: bool,
    ) -> Result<()> {
        let (first, last) = range.into_inner();
        let all = LockFile { ino: file.ino.0, owner: file.handle, ..LockFile::default() };
        self.wait_for_lock(file, LockFile { first, last, exclusive, ..all }).await
    }

    /// What the agent does for a volume that only one node may mount.
    pub async fn lock_root(&self, root: Ino) -> Result<()> {
        self.may_queue_names.set(true);
        let locked = self.call("lock root", root, async move |fs| fs.lock_root(NUMBER, root).await);
        locked.await.context("lock the root")
    }

    pub async fn unlock_root(&self) -> Result<()> {
        let unlocked = self.call("unlock root", (), async |fs| fs.unlock_root(NUMBER).await);
        unlocked.await.context("unlock the root")
    }

    async fn wait_for_lock(&self, file: File, lock: LockFile) -> Result<()> {
        let locked = self.call("lock", lock, async move |fs| {
            fs.register_lock_owner(file.handle, &lock)?;
            fs.wait_for_lock(lock, ready(Ok(())), &CancellationToken::new()).await
        });
        locked.await.with_context(|| format!("{lock:?}"))
    }
}
