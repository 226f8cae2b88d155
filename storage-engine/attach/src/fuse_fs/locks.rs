//! Lock requests, and the page cache coherence that locks promise: giving up an exclusive lock
//! flushes mapped writes, and taking a lock drops the pages of a file that has changed elsewhere.

use curve_fs::{FileSystem, FsError};
use curve_types::Ino;
use fuse_abi::linux::fuse_lk_in;

use super::Mount;
use super::caller::Caller;
use super::convert::{lock, to_lock};
use crate::fuse::{Pages, Reply};

impl Mount {
    pub(super) async fn get_lock(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        args: &fuse_lk_in,
    ) -> Result<Reply, FsError> {
        let probe = lock(ino.0, args);
        // SQLite has opened the database and its WAL already, and takes no further lock on them.
        for file in fs.claim_wal_index(args.fh, &probe).await? {
            self.revalidate(fs, file);
            self.drop_stale_pages(fs, &caller.pages, &fs.view(file).await?).await?;
        }
        Ok(Reply::Lock(to_lock(fs.find_lock(probe).await?)))
    }

    pub(super) async fn set_lock(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        args: &fuse_lk_in,
        waits: bool,
    ) -> Result<(), FsError> {
        let (handle, args) = (args.fh, lock(ino.0, args));
        fs.note_handle_use(handle, ino);
        fs.register_lock_owner(handle, &args)?;
        let flush = self.flush_mapped(ino, caller);
        match waits {
            true => fs.wait_for_lock(args, flush, &caller.interrupted).await?,
            false => fs.lock(args, flush).await?,
        }
        if args.release {
            return Ok(());
        }
        self.revalidate(fs, ino);
        self.drop_after_lock(fs, &caller.pages, ino).await
    }

    /// Moves what the caller has written through a mapping into the file's write buffer.
    pub(super) async fn flush_mapped(&self, ino: Ino, caller: &Caller) -> Result<(), FsError> {
        if caller.may_have_mapped(ino).await {
            caller.pages.drop(Pages::all(ino.0), self.drop_pages.clone()).await?;
        }
        Ok(())
    }
}
