//! The calls of [`FileSystem`] on open files and their data.

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{AllocateFile, CopyRange};

use super::{FileSystem, stall};
use crate::error::FsError;

impl FileSystem {
    /// Opens a file or a directory and returns the handle.
    pub fn open_file(&self, ino: Ino) -> Result<u64, FsError> {
        // Starts the partition's periodic tasks, which report open files to it.
        self.shared.session.partition(ino.partition());
        self.shared.open_files.open(self.request.id, ino)?;
        Ok(self.request.id)
    }

    /// Closing a file's last handle discards its buffered writes: write them back first.
    pub async fn close_file(&self, handle: u64) -> Result<(), FsError> {
        self.shared.open_files.close(handle).await
    }

    /// While the result lives, one handle of the file counts as closed. A batch that waits for space
    /// is dropped once its file is deleted and all handles are closed.
    pub fn mark_released(&self, ino: Ino) -> Option<impl Drop + use<>> {
        self.shared.open_files.get(ino).map(stall::Released::new)
    }

    /// Records the failure of a write from the page cache, which no program waits for.
    pub fn note_lost_pages(&self, ino: Ino, error: &FsError) {
        self.shared.open_files.get(ino).inspect(|file| file.note_failure(error.errno()));
    }

    /// Records that a write is acknowledged although its commit has not finished.
    pub fn note_acknowledged(&self, ino: Ino) {
        self.shared.open_files.get(ino).inspect(|file| file.stall.note_acknowledged());
    }

    /// Reads up to `len` bytes; fewer at the end of the file.
    pub async fn read(&self, ino: Ino, at: u64, len: u32) -> Result<Bytes, FsError> {
        let data = self.shared.io.read(self.request, ino, at, len).await?;
        self.shared.session.files.throttle(0, data.len() as u64).await;
        Ok(data)
    }

    /// Waits until [`Self::write`] is unlikely to.
    pub async fn make_room(&self, ino: Ino, at: Option<u64>, len: usize) -> Result<(), FsError> {
        self.shared.session.files.throttle(0, len as u64).await;
        self.shared.io.make_room(self.request, ino, at, len).await
    }

    /// Buffers a write to an open file. Without an offset it is an append, which cannot overwrite
    /// those of other mounts. Returns false if space is short: the caller must then write back.
    pub async fn write(&self, ino: Ino, at: Option<u64>, data: &[u8]) -> Result<bool, FsError> {
        self.shared.io.write(self.request, ino, at, data).await
    }

    /// Commits a file's buffered writes. [`Self::report_failure`] reports a failure.
    pub async fn write_back(&self, ino: Ino) {
        self.shared.io.write_back(self.request, ino).await;
    }

    /// Commits a file's buffered writes. Fails only if these writes fail, not for earlier losses.
    pub async fn try_write_back(&self, ino: Ino) -> Result<(), FsError> {
        self.shared.io.try_write_back(self.request, ino).await
    }

    /// Records whether an open file is being created. While it is, changes of its
    /// attributes are committed together with its data.
    pub fn set_new(&self, ino: Ino, is_new: bool) {
        self.shared.open_files.get(ino).inspect(|file| file.set_new(is_new));
    }

    /// Uploads a file's buffered writes. Their commit may still be queued.
    pub async fn start_write_back(&self, ino: Ino) -> Result<(), FsError> {
        self.shared.io.start_write_back(self.request, ino).await
    }

    /// `close`: every later `open` sees the file's writes.
    pub async fn publish(&self, ino: Ino) -> Result<(), FsError> {
        self.set_new(ino, false);
        match self.request.is_write_back {
            true => self.start_write_back(ino).await,
            false => self.try_write_back(ino).await,
        }
    }

    /// `fsync`: commits the name changes and the buffered writes of a file or directory.
    pub async fn sync(&self, ino: Ino) -> Result<(), FsError> {
        self.set_new(ino, false);
        // The writes first: they can share a command with the creation.
        let written = self.try_write_back(ino).await;
        self.shared.session.writeback(ino).flush(&[ino]).await.and(written)
    }

    /// `syncfs`: commits all buffered writes and queued changes. Fails if the mount has lost any.
    pub async fn sync_all(&self) -> Result<(), FsError> {
        self.shared.io.write_back_all().await;
        self.shared.session.flush_writeback().await?;
        match self.has_lost(self.request.mount()) {
            true => Err(FsError::Refused(libc::EIO)),
            false => Ok(()),
        }
    }

    /// Fails if any write since the file was opened is lost. The error must reach the application.
    pub fn report_failure(&self, ino: Ino) -> Result<(), FsError> {
        self.shared.io.report_failure(ino)
    }

    /// The errno of the latest write-back failure since the file was opened.
    pub fn failure(&self, ino: Ino) -> Option<i32> {
        self.shared.open_files.get(ino).and_then(|file| file.failure())
    }

    /// How many commits of an open file have failed.
    pub fn error_count(&self, ino: Ino) -> u64 {
        self.shared.open_files.get(ino).map_or(0, |file| file.error_count())
    }

    /// `SEEK_DATA` or `SEEK_HOLE`. The end of the file counts as a hole.
    pub async fn seek(&self, ino: Ino, from: u64, wants_data: bool) -> Result<u64, FsError> {
        self.shared.io.seek(self.request, ino, from, wants_data).await
    }

    /// Copies a range, or a prefix of a long one, by sharing its blocks. Returns the number of
    /// bytes copied. After 0 the caller must fall back to reading and writing.
    pub async fn copy_range(&self, args: CopyRange) -> Result<u64, FsError> {
        self.shared.io.copy_range(self.request, args).await
    }

    pub async fn allocate(&self, args: AllocateFile) -> Result<(), FsError> {
        self.shared.io.allocate(self.request, args).await
    }
}
