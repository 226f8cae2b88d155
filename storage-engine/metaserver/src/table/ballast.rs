//! The file `ballast`, which preallocates a little disk space. Deleting it lets the server start,
//! and create and delete tables, after another program has filled the disk.

use std::io;
use std::path::{Path, PathBuf};

use crate::space::Space;

/// A change of fjall's catalog writes a dozen small files.
const BYTES: usize = 256 << 10;

pub(super) struct Ballast(PathBuf);

impl Ballast {
    pub fn of(dir: &Path) -> Self {
        Self(dir.join("ballast"))
    }

    /// Creates the file if it is missing and the disk has room.
    pub fn restore(&self, space: &Space) -> io::Result<()> {
        let is_whole = self.0.metadata().is_ok_and(|found| found.len() == BYTES as u64);
        if is_whole || space.unclaimed_bytes()? < 4 * BYTES as u64 {
            return Ok(());
        }
        std::fs::write(&self.0, vec![0xff; BYTES])
    }

    /// Call before a change of the catalog. Fails if it would not fit even without the file.
    pub fn make_room(&self, space: &Space) -> io::Result<()> {
        let full = || io::Error::new(io::ErrorKind::StorageFull, "the records disk is full");
        self.try_make_room(space)?.then_some(()).ok_or_else(full)
    }

    /// Like `make_room`, but returns whether there is room.
    pub fn try_make_room(&self, space: &Space) -> io::Result<bool> {
        let has_room = || io::Result::Ok(space.available_bytes()? >= BYTES as u64 / 4);
        if has_room()? {
            return Ok(true);
        }
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => has_room(),
        }
    }
}
