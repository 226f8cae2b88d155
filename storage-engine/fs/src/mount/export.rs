//! Resolves the file handles of `open_by_handle_at` and of NFS servers, which are inode numbers.
//! Those are never reused. They are easy to guess, so a mount resolves only those below its root.

use curve_api::file::query;
use curve_api::proto::{FileAttributes, ListDirectory};
use curve_types::Ino;

use super::{FileSystem, View};
use crate::error::FsError;
use crate::inode::is_directory;
use crate::metadata::paths::DEPTH_MAX;

const STALE: FsError = FsError::Refused(libc::ESTALE);

impl FileSystem {
    /// An inode that the kernel has forgotten. Fails unless it still has a name below `root`.
    pub async fn view_by_handle(&self, root: Ino, ino: Ino) -> Result<View, FsError> {
        let session = &self.shared.session;
        if ino.partition() >= session.placement.partition_count()
            && ino.partition() >= session.refresh_placement().await?
        {
            return Err(STALE);
        }
        let view = self.view(ino).await?;
        let is_valid = view.attributes.links > 0 && self.is_below(root, &view.attributes).await?;
        if is_valid { Ok(view) } else { Err(STALE) }
    }

    /// The parent of a directory. Like [`Self::view_by_handle`], it stays below `root`.
    pub async fn view_parent(&self, root: Ino, directory: Ino) -> Result<View, FsError> {
        let parent = if directory == root { root } else { self.parent(directory).await? };
        self.view_by_handle(root, parent).await
    }

    async fn parent(&self, directory: Ino) -> Result<Ino, FsError> {
        let first = ListDirectory { ino: directory.0, count_max: 1, ..ListDirectory::default() };
        Ok(self.shared.session.query(self.request, directory, query::List(first)).await?.parent)
    }

    /// A file does not record its directories, only its quota. It therefore counts as outside of a
    /// root that has no quota of its own, unless a directory in between has one.
    async fn is_below(&self, root: Ino, inode: &FileAttributes) -> Result<bool, FsError> {
        if root == Ino::ROOT || root == Ino(inode.quota) {
            return Ok(true);
        }
        let mut at = Ino(if is_directory(inode.mode) { inode.ino } else { inode.quota });
        for _ in 0..DEPTH_MAX {
            if [root, Ino::ROOT, Ino(0)].contains(&at) {
                break;
            }
            at = self.parent(at).await?;
        }
        Ok(at == root)
    }
}
