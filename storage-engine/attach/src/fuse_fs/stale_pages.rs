//! Drops the kernel's pages of an open file that another mount has changed.
//!
//! The kernel serves reads from its pages without a request. It drops them itself only at an `open`
//! without `FOPEN_KEEP_CACHE`, and when it gets attributes with another size. The server drops them
//! at a lock, before `stat` shows a new mtime, and otherwise within `CHECK_PERIOD`.
//!
//! A drop also makes the kernel ignore the attributes of all requests in flight, except that it
//! passes them on to `stat`. So no reply that the kernel needs, as for a new size, waits for a drop.
//!
//! A connection that an agent of 0.3.0 or earlier has made may have `FUSE_AUTO_INVAL_DATA`. Its kernel
//! also asks for attributes before each read, and drops the pages whenever the mtime has changed,
//! even after its own writes. That is slower, but needs no other replies.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use curve_api::file::LEASE;
use curve_api::proto::FileAttributes;
use curve_fs::{FileSystem, FsError, PageDrops, View, page_len};
use curve_types::Ino;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};

use super::Mount;
use crate::fuse::{PageCache, Pages, Session};

/// While a file is open for reading, this also keeps its partition's lease in use.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// A file that is being committed is checked only in every nth round, because its writer then waits.
const BUSY_CHECK_ROUNDS: u64 = 5;
/// Appends within this time share one check.
const APPEND_CHECK_DELAY: Duration = Duration::from_millis(2);
/// A drop waits for the file's reads and writes. If those wait for the storage, `ls` and `rm` must
/// still work, so `stat` gets its reply after this time.
const STAT_WAIT: Duration = Duration::from_secs(3);
const CHECK_CONCURRENCY: usize = 64;
/// The request number of those checks. No kernel counts this far.
const CHECK_REQUEST: u64 = u64::MAX - 1;

/// Records the size that the kernel gets. Returns whether the file has readers, and their kernel has
/// this size already.
pub(super) fn note_size(fs: &FileSystem, file: &FileAttributes) -> bool {
    let Some(drops) = fs.page_drops(Ino(file.ino)) else { return false };
    drops.is_size_old.store(false, Ordering::SeqCst);
    drops.cached_end.store(0, Ordering::SeqCst);
    drops.kernel_size.swap(file.size, Ordering::SeqCst) == file.size
}

/// Call for a read into the page cache.
pub(super) fn note_read(fs: &FileSystem, ino: Ino, range: Range<u64>) {
    let Some(drops) = fs.page_drops(ino) else { return };
    let size = drops.kernel_size.load(Ordering::SeqCst);
    if drops.is_size_old.load(Ordering::SeqCst) && range.contains(&size) {
        drops.cached_end.store(size, Ordering::SeqCst);
    }
}

/// Whether the pages lack another mount's changes, or have an append at the wrong place.
fn needs_drop(fs: &FileSystem, drops: &PageDrops, view: &View) -> bool {
    let appended_end = drops.appended_end.load(Ordering::SeqCst);
    (1..view.attributes.size).contains(&appended_end) || fs.has_stale_pages(view)
}

/// Call before a write, so that no check finds the size after an append without its end.
pub(super) fn note_write(fs: &FileSystem, ino: Ino, end: u64, is_append: bool) {
    let Some(drops) = fs.page_drops(ino) else { return };
    drops.kernel_size.fetch_max(end, Ordering::SeqCst);
    if is_append {
        drops.appended_end.store(end, Ordering::SeqCst);
    }
}

impl Mount {
    /// Checks the pages of open files until the mount is gone.
    pub(super) fn watch_pages(&self, session: &Session) {
        let (mount, pages, gone) = (self.clone(), session.page_cache(), session.ended());
        let fs = self.fs.for_request(self.number, CHECK_REQUEST, false);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = gone => return,
                _ = fs.ended() => {}
                () = mount.check_periodically(&fs, &pages) => {}
            }
            // Otherwise the programs of a fenced mount would read old data for ever, without an error.
            let drop_all =
                |ino: Ino| pages.drop(Pages::all(ino.0), mount.drop_pages.clone()).map(drop);
            repeat_beyond_lease(|| stream::iter(fs.files_with_readers()).for_each(drop_all)).await;
        });
    }

    async fn check_periodically(&self, fs: &FileSystem, pages: &PageCache) {
        let check = |ino| async move {
            let check = async { self.drop_stale_pages(fs, pages, &fs.view(ino).await?).await };
            // A file whose partition or data is unavailable must not hold up the others.
            if let Ok(Err(error)) = timeout(CHECK_PERIOD, check).await {
                tracing::debug!(%error, %ino, "failed to check the cached pages of a file");
            }
        };
        for round in (1..=BUSY_CHECK_ROUNDS).cycle() {
            sleep(CHECK_PERIOD).await;
            let files = fs.files_to_check(round == BUSY_CHECK_ROUNDS);
            stream::iter(files).for_each_concurrent(CHECK_CONCURRENCY, check).await;
        }
    }

    /// A program that sees a new mtime expects to read the new data.
    pub(super) async fn drop_before_stat(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        view: &View,
    ) -> Result<(), FsError> {
        timeout(STAT_WAIT, self.drop_stale_pages(fs, pages, view)).await.unwrap_or(Ok(()))
    }

    /// Leaves no drop running or due: one could make the kernel ignore the size that the lock's owner
    /// asks for next, who would then overwrite what lies behind the old end.
    pub(super) async fn drop_after_lock(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        ino: Ino,
    ) -> Result<(), FsError> {
        // A file without readers has no other drops.
        let drops = fs.page_drops(ino).unwrap_or_default();
        let running = drops.running.clone().lock_owned().await;
        let view = fs.view(ino).await?;
        let is_size_old = view.attributes.size > drops.kernel_size.load(Ordering::SeqCst);
        drops.is_size_old.store(is_size_old, Ordering::SeqCst);
        if !is_size_old && fs.has_current_pages(ino, view.pages) && !needs_drop(fs, &drops, &view) {
            return Ok(());
        }
        self.drop_in_task(fs, pages, &view, &drops, running).await
    }

    /// Call before the reply to an append. A lock cannot tell the kernel the size, so it has cached the
    /// data at the old end, where the lock's owner must read another mount's data.
    pub(super) async fn drop_misplaced_append(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        ino: Ino,
        written: Range<u64>,
    ) {
        let is_size_old = |drops: &Arc<PageDrops>| drops.is_size_old.load(Ordering::SeqCst);
        let Some(drops) = fs.page_drops(ino).filter(is_size_old) else { return };
        let end = droppable_end(&written, drops.cached_end.swap(0, Ordering::SeqCst));
        if end <= written.start {
            return;
        }
        let (offset, len) = (written.start as i64, (end - written.start) as i64);
        let dropping = pages.drop(Pages { node: ino.0, offset, len }, self.drop_pages.clone());
        // The drop waits for the reply if the kernel has evicted that page.
        if let Ok(Err(error)) = timeout(CHECK_PERIOD, dropping).await {
            tracing::debug!(%error, %ino, "failed to drop the cached pages of an append");
        }
    }

    /// Call after an append. The kernel has cached the data where it believes the file to end. But
    /// another mount's append may have been committed earlier, or may still be committed first.
    pub(super) fn check_append(&self, fs: &FileSystem, pages: &PageCache, ino: Ino) {
        let Some(drops) = fs.page_drops(ino) else { return };
        if drops.is_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        // In a task, because a page may be locked until the write has its reply.
        let (mount, fs, pages) = (self.clone(), fs.clone(), pages.clone());
        tokio::spawn(async move {
            sleep(APPEND_CHECK_DELAY).await;
            // Waits for any commit and any drop, so that checks do not pile up behind them.
            let _ = fs.view(ino).await;
            let running = drops.running.clone().lock_owned().await;
            drops.is_queued.store(false, Ordering::SeqCst);
            if let Err(error) = mount.drop_if_needed(&fs, &pages, ino, &drops, running).await {
                tracing::debug!(%error, %ino, "failed to check the cached pages of an append");
            }
        });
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
        self.drop_if_needed(fs, pages, ino, &drops, running).await
    }

    /// Decides by a view that is newer than the previous drop.
    async fn drop_if_needed(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        ino: Ino,
        drops: &PageDrops,
        running: OwnedMutexGuard<()>,
    ) -> Result<(), FsError> {
        let view = fs.view(ino).await?;
        if !needs_drop(fs, drops, &view) {
            return Ok(());
        }
        self.drop_in_task(fs, pages, &view, drops, running).await
    }

    /// A drop cannot be cancelled, so it continues if the caller gives up.
    async fn drop_in_task(
        &self,
        fs: &FileSystem,
        pages: &PageCache,
        view: &View,
        drops: &PageDrops,
        running: OwnedMutexGuard<()>,
    ) -> Result<(), FsError> {
        drops.appended_end.store(0, Ordering::SeqCst);
        drops.cached_end.store(0, Ordering::SeqCst);
        let (ino, version) = (Ino(view.attributes.ino), view.pages);
        let (fs, pages, elsewhere) = (fs.clone(), pages.clone(), self.drop_pages.clone());
        let dropping = tokio::spawn(async move {
            pages.drop(Pages::all(ino.0), elsewhere).await?;
            fs.note_dropped_pages(ino, version);
            drop(running);
            Ok(())
        });
        dropping.await.map_err(|_| FsError::Refused(libc::EIO))?
    }
}

/// A fenced mount serves reads from its own caches until its lease ends, so one drop is not enough.
async fn repeat_beyond_lease<F: Future<Output = ()>>(mut drop_pages: impl FnMut() -> F) {
    const ROUNDS: u32 = 3;
    for _ in 0..ROUNDS {
        drop_pages().await;
        sleep(LEASE).await;
    }
}

/// Where a drop of appended data must end. A partly written last page that was not cached is invalid,
/// and locked until the reply, so the drop would wait for it.
fn droppable_end(written: &Range<u64>, cached_end: u64) -> u64 {
    let last_page = written.end.saturating_sub(1) / page_len() * page_len();
    let is_whole = written.start <= last_page && written.end == last_page + page_len();
    if is_whole || cached_end > last_page { written.end } else { last_page }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_fenced_mount_drops_its_pages_at_once_and_after_its_lease_has_ended() {
        let (fenced, mut drops) = (tokio::time::Instant::now(), Vec::new());
        repeat_beyond_lease(|| {
            drops.push(fenced.elapsed());
            std::future::ready(())
        })
        .await;
        assert_eq!(drops.first(), Some(&Duration::ZERO));
        assert!(drops.last() > Some(&LEASE), "{drops:?}");
    }

    #[test]
    fn the_drop_of_an_append_leaves_out_only_a_locked_page() {
        let page = page_len();
        for (written, cached_end, expected) in [
            (100..page + 100, 0, page),
            (100..page + 100, 100, page),
            (100..2 * page, 0, 2 * page),
            (100..page, 0, 0),
            (100..110, 0, 0),
            (100..110, 100, 110),
        ] {
            assert_eq!(droppable_end(&written, cached_end), expected, "{written:?}, {cached_end}");
        }
    }
}
