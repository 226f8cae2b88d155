//! Attributes and pages of mounts with the `exclusive` option.
//!
//! Their kernel serves reads from its pages without asking for the mtime first, and so does not
//! notice another mount's writes. The server drops the pages instead: at `open` and at a lock as in
//! every mount, before it shows the new mtime, and otherwise within `CHECK_PERIOD`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use curve_fs::{FileSystem, FsError, View};
use curve_types::Ino;
use futures::{FutureExt, StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::Mount;
use crate::fuse::{PageCache, Session};

/// While a file is open for reading, this also keeps its partition's lease in use.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// A file that is being committed is checked only in every nth round, because its writer then waits.
const BUSY_CHECK_ROUNDS: u64 = 5;
/// Appends within this time share one check.
const APPEND_CHECK_DELAY: Duration = Duration::from_millis(2);
const CHECK_CONCURRENCY: usize = 64;
/// The request number of those checks. No kernel counts this far.
const CHECK_REQUEST: u64 = u64::MAX - 1;

impl Mount {
    /// Checks the pages of open files until the mount is gone.
    pub(super) fn watch_pages(&self, session: &Session) {
        let (mount, pages, ended) = (self.clone(), session.page_cache(), session.ended());
        let fs = self.fs.for_request(self.number, CHECK_REQUEST, false);
        let watch = async move {
            for round in 1_u64.. {
                sleep(CHECK_PERIOD).await;
                // A file whose partition or data is unavailable must not hold up the others.
                let check =
                    |ino| timeout(CHECK_PERIOD, mount.check_pages(&fs, &pages, ino)).map(drop);
                let files = stream::iter(fs.files_with_readers(round % BUSY_CHECK_ROUNDS != 0));
                files.for_each_concurrent(CHECK_CONCURRENCY, check).await;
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
        let Some(drops) = fs.page_drops(ino) else { return };
        if drops.is_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        // In a task, because the pages are locked until the write has its reply.
        let (mount, fs, pages) = (self.clone(), fs.clone(), pages.clone());
        tokio::spawn(async move {
            sleep(APPEND_CHECK_DELAY).await;
            // Waits for any commit and any drop, so that checks do not pile up behind them.
            let _ = fs.view(ino).await;
            drop(drops.running.lock().await);
            drops.is_queued.store(false, Ordering::SeqCst);
            mount.check_pages(&fs, &pages, ino).await;
        });
    }

    async fn check_pages(&self, fs: &FileSystem, pages: &PageCache, ino: Ino) {
        let check = async { self.drop_stale_pages(fs, pages, &fs.view(ino).await?).await };
        if let Err(error) = check.await {
            tracing::debug!(%error, %ino, "failed to check the cached pages of a file");
        }
    }

    pub(super) async fn drop_stale_pages(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        view: &View,
    ) -> Result<(), FsError> {
        let ino = Ino(view.attributes.ino);
        let Some(drops) = fs.has_stale_pages(view).then(|| fs.page_drops(ino)).flatten() else {
            return Ok(());
        };
        let running = drops.running.clone().lock_owned().await;
        if !fs.has_stale_pages(view) {
            return Ok(());
        }
        // In a task, because the drop cannot be cancelled.
        let (fs, pages, version) = (fs.clone(), pages.clone(), view.pages);
        let elsewhere = self.drop_pages.clone();
        let dropping = tokio::spawn(async move {
            pages.drop(ino.0, elsewhere).await?;
            fs.note_dropped_pages(ino, version);
            fs.show_to_kernel(ino, version);
            drop(running);
            Ok(())
        });
        dropping.await.map_err(|_| FsError::Refused(libc::EIO))?
    }
}
