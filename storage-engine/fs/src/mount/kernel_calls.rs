//! The calls of [`FileSystem`] that keep the kernel's caches coherent.

use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::{FileAttributes, FileVersion};
use curve_types::Ino;

use super::open_files::{OpenFile, Opened, PageDrops};
use super::{FileSystem, View};
use crate::error::FsError;
use crate::kernel_cache::Invalidate;

/// The kernel's attribute and page caches.
impl FileSystem {
    /// Registers the callback that invalidates attributes in the kernel cache of one mount.
    pub fn add_kernel(&self, mount: u16, invalidate: Arc<Invalidate>) {
        self.shared.session.kernel_cache.add_kernel(mount, invalidate);
    }

    /// Records that the kernel has referred to an inode by number, so it can receive invalidations.
    pub fn note_kernel_reference(&self, ino: Ino) {
        self.shared.session.kernel_cache.note_reference(self.request.mount(), ino);
    }

    /// How long the kernel may cache the attributes that it is about to receive.
    ///
    /// A file with locks gets no time. Each attempt to lock it would invalidate the attributes, and
    /// so make the kernel ignore a size that the lock's owner has just asked for.
    pub fn grant_to_kernel(&self, attributes: &FileAttributes) -> Duration {
        let ino = Ino(attributes.ino);
        let is_regular = attributes.mode & libc::S_IFMT == libc::S_IFREG;
        if is_regular && self.shared.open_files.get(ino).is_some_and(|file| file.may_have_locks()) {
            return Duration::ZERO;
        }
        self.shared.session.cache(ino).grant_to_kernel(self.request.mount(), attributes)
    }

    /// Invalidates an inode's attributes in the kernel, whatever their timeout.
    pub fn invalidate_in_kernel(&self, ino: Ino) {
        self.shared.session.kernel_cache.invalidate_in(self.request.mount(), ino);
    }

    /// Whether the kernel may keep the cached pages of a file that it is opening, because the file
    /// is unchanged since it last dropped them. Otherwise it must drop them now.
    pub fn may_keep_pages(&self, ino: Ino, pages: FileVersion) -> bool {
        let kernel_cache = &self.shared.session.kernel_cache;
        self.failure(ino).is_none() && kernel_cache.open(self.request.id, ino, pages.changed_ns)
    }

    /// Whether an open file is unchanged, except by this mount, since the kernel dropped its pages.
    pub fn has_current_pages(&self, ino: Ino, pages: FileVersion) -> bool {
        let kernel_cache = &self.shared.session.kernel_cache;
        self.failure(ino).is_none()
            && kernel_cache.has_current_pages(self.request.mount(), ino, pages.changed_ns)
    }

    /// Records that the kernel has no pages of an open file from before this version.
    pub fn note_dropped_pages(&self, ino: Ino, pages: FileVersion) {
        self.shared.open_files.get(ino).inspect(|file| file.set_pages(self.request.mount(), pages));
        let kernel_cache = &self.shared.session.kernel_cache;
        kernel_cache.note_dropped_pages(self.request.mount(), ino, pages.changed_ns);
    }

    /// Records the flags with which a file was opened.
    pub fn note_open_flags(&self, ino: Ino, flags: i32) {
        let Some(file) = self.shared.open_files.get(ino) else { return };
        if flags & libc::O_ACCMODE == libc::O_RDWR {
            file.mapped.lock().may_be_mapped = true;
        }
        if flags & libc::O_ACCMODE != libc::O_WRONLY {
            file.note_reader(self.request.id);
        }
    }

    /// Whether a file may have a shared writable mapping.
    pub fn may_be_mapped(&self, ino: Ino) -> bool {
        self.shared.open_files.get(ino).is_some_and(|file| file.mapped.lock().may_be_mapped)
    }

    /// Records a request through a handle, by which time its `open` has dropped any stale pages.
    pub fn note_handle_use(&self, handle: u64, ino: Ino) {
        if self.failure(ino).is_none() {
            self.shared.session.kernel_cache.note_use(handle, ino);
        }
    }

    /// Like [`Self::open_file`], for a kernel that has these pages, or that drops its pages now.
    pub fn open_with_pages(
        &self,
        ino: Ino,
        flags: i32,
        pages: FileVersion,
    ) -> Result<u64, FsError> {
        let is_write_only = flags & libc::O_ACCMODE == libc::O_WRONLY;
        let handle =
            self.open_handle(ino, Opened { mtime_ns: pages.modified_ns, is_write_only })?;
        self.shared.open_files.get(ino).inspect(|file| file.set_pages(self.request.mount(), pages));
        self.note_open_flags(ino, flags);
        Ok(handle)
    }

    /// The files that this mount has open for reading.
    pub fn files_with_readers(&self) -> Vec<Ino> {
        self.shared.open_files.with_readers(self.request.mount()).into_keys().collect()
    }

    /// The files with readers whose pages the metadata cache does not show to be current. Those with
    /// a commit in flight need `includes_busy`, because [`Self::view`] would hold up their writers.
    pub fn files_to_check(&self, includes_busy: bool) -> Vec<Ino> {
        let (mount, open_files) = (self.request.mount(), &self.shared.open_files);
        let own_writes = &self.shared.session.kernel_cache.own_writes;
        let is_current = |ino: Ino, file: &OpenFile| {
            let cached = self.shared.session.cache(ino).attributes(ino);
            let pages = cached.map(|it| own_writes.page_version(mount, ino.0, it.version()));
            file.failure().is_none() && pages.is_some_and(|pages| file.has_pages(mount, pages))
        };
        let mut files = open_files.with_readers(mount);
        files.retain(|ino, file| match file.buffer.try_lock() {
            Ok(buffer) if !buffer.is_uploading() => {
                !(buffer.is_only_from(mount) && is_current(*ino, file))
            }
            _ => includes_busy,
        });
        files.into_keys().collect()
    }

    /// Serializes the work on the pages of a file that this mount has open for reading.
    pub fn page_drops(&self, ino: Ino) -> Option<Arc<PageDrops>> {
        let (file, mount) = (self.shared.open_files.get(ino)?, self.request.mount());
        file.may_read(mount).then(|| file.page_drops(mount))
    }

    /// Whether a reader could get pages that lack another mount's changes. After they are dropped,
    /// call [`Self::note_dropped_pages`].
    pub fn has_stale_pages(&self, view: &View) -> bool {
        let mount = self.request.mount();
        let may_change =
            view.attributes.mode & libc::S_IFMT == libc::S_IFREG && !self.is_snapshot();
        may_change
            && (self.shared.open_files.get(Ino(view.attributes.ino)))
                .is_some_and(|file| file.may_read(mount) && !file.has_pages(mount, view.pages))
    }
}
