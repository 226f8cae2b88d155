//! The calls of [`FileSystem`] on open files and their data, other than the write protocol.

use bytes::Bytes;
use curve_api::proto::{AllocateFile, CopyRange};
use curve_types::Ino;

use super::FileSystem;
use super::open_files::Opened;
use crate::error::FsError;

impl FileSystem {
    /// Opens a file or a directory and returns the handle.
    pub fn open_file(&self, ino: Ino) -> Result<u64, FsError> {
        self.open_handle(ino, Opened::default())
    }

    pub(super) fn open_handle(&self, ino: Ino, opened: Opened) -> Result<u64, FsError> {
        // Starts the partition's periodic tasks, which report open files to it.
        self.shared.session.partition(ino.partition());
        self.shared.open_files.open(self.request.id, ino, opened)?;
        Ok(self.request.id)
    }

    /// Like [`Self::open_file`], for a file that the caller has just created. Until it is closed or
    /// synced, changes of its attributes are committed together with its data.
    pub fn open_created(&self, ino: Ino) -> Result<u64, FsError> {
        let handle = self.open_file(ino)?;
        self.set_new(ino, true);
        Ok(handle)
    }

    pub(super) fn set_new(&self, ino: Ino, is_new: bool) {
        self.shared.open_files.get(ino).inspect(|file| file.set_new(is_new));
    }

    /// Like [`Self::release`], for a handle through which nothing can have been written or locked:
    /// that of a directory, or one that the program never received.
    pub async fn release_unused(&self, handle: u64) -> Result<(), FsError> {
        self.shared.open_files.close(handle).await
    }

    /// Reads up to `len` bytes; fewer at the end of the file.
    pub async fn read(&self, ino: Ino, at: u64, len: u32) -> Result<Bytes, FsError> {
        let data = self.shared.io.read(self.request, ino, at, len).await?;
        self.shared.session.files.throttle(0, data.len() as u64).await;
        Ok(data)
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
