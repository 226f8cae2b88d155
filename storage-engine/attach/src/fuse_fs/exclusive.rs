//! Attributes and pages of mounts with the `exclusive` option.
//!
//! Their kernel serves reads from its pages without asking for the mtime first, and so does not
//! notice another mount's writes. The server drops the pages instead: at `open` and at a lock as in
//! every mount, before it shows the new mtime, and otherwise within `CHECK_PERIOD`.

use std::time::Duration;

use curve_fs::{FileSystem, FsError, View};
use curve_types::Ino;
use curve_wire::proto::FileAttributes;
use tokio::time::{sleep, timeout};

use super::Mount;
use crate::fuse::{PageCache, Session, Ttl};

/// While a file is open for reading, this also keeps its partition's lease in use.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// The request number of those checks. No kernel counts this far.
const CHECK_REQUEST: u64 = u64::MAX - 1;

impl Mount {
    /// Checks the pages of open files until the mount is gone.
    pub(super) fn watch_pages(&self, session: &Session) {
        let (mount, pages, ended) = (self.clone(), session.page_cache(), session.ended());
        let fs = self.fs.for_request(self.number, CHECK_REQUEST, false);
        let watch = async move {
            loop {
                sleep(CHECK_PERIOD).await;
                for ino in fs.files_with_readers() {
                    mount.check_pages(&fs, &pages, ino).await;
                }
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                () = ended => {}
                () = watch => {}
            }
        });
    }

    /// Call after an append. The kernel has put the data where it believes the file to end, but
    /// another mount's append may be committed first.
    pub(super) fn drop_appended_pages(&self, fs: &FileSystem, pages: &PageCache, ino: Ino) {
        if fs.has_reader(ino) {
            // The pages are locked until the write has its reply.
            let (mount, fs, pages) = (self.clone(), fs.clone(), pages.clone());
            tokio::spawn(async move { mount.check_pages(&fs, &pages, ino).await });
        }
    }

    async fn check_pages(&self, fs: &FileSystem, pages: &PageCache, ino: Ino) {
        // A file whose partition is unavailable must not hold up the others.
        let Ok(Ok(view)) = timeout(CHECK_PERIOD, fs.view(ino)).await else { return };
        if let Err(error) = self.drop_stale_pages(fs, pages, &view).await {
            tracing::debug!(%error, %ino, "failed to drop stale pages");
        }
    }

    pub(super) async fn drop_stale_pages(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        view: &View,
    ) -> Result<(), FsError> {
        if fs.has_stale_pages(view) {
            let ino = Ino(view.attributes.ino);
            pages.drop(ino.0, self.drop_pages.clone()).await?;
            fs.note_dropped_pages(ino, view.pages);
            fs.show_to_kernel(ino, view.pages);
        }
        Ok(())
    }

    /// The timeout of attributes. They may include buffered writes, because the kernel invalidates
    /// them itself when it writes.
    pub(super) fn exclusive_ttl(&self, fs: &FileSystem, view: &View) -> Duration {
        match self.options.cached_for() {
            Duration::ZERO => fs.grant_to_kernel(&view.committed),
            fixed => fixed,
        }
    }

    /// The timeouts of a directory entry with these committed attributes, in any mount.
    pub(super) fn entry_ttl(
        &self,
        fs: &FileSystem,
        (directory, name): (Ino, &[u8]),
        found: &FileAttributes,
    ) -> Ttl {
        if !self.options.has_entry_grants() {
            return self.options.ttl(found.mode);
        }
        let granted = fs.grant_entry(directory, name, found);
        Ttl { name: granted.name, attributes: granted.attributes }
    }
}
