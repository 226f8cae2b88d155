//! The calls of [`FileSystem`] that keep the kernel's caches coherent.

use std::sync::Arc;
use std::time::Duration;

use curve_types::Ino;
use curve_wire::feature_level::Feature;
use curve_wire::proto::{FileAttributes, FileVersion};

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
    pub fn grant_to_kernel(&self, attributes: &FileAttributes) -> Duration {
        let cache = self.shared.session.cache(Ino(attributes.ino));
        cache.grant_to_kernel(self.request.mount(), attributes)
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

    pub fn note_dropped_pages(&self, ino: Ino, pages: FileVersion) {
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

    pub fn note_handle_use(&self, handle: u64, ino: Ino) {
        if self.failure(ino).is_none() {
            self.shared.session.kernel_cache.note_use(handle, ino);
        }
    }

    /// Records that the kernel gets attributes of this page version. Returns false if the file is
    /// open and the kernel may have another.
    pub fn show_to_kernel(&self, ino: Ino, pages: FileVersion) -> bool {
        let file = self.shared.open_files.get(ino);
        file.is_none_or(|file| file.show(self.request.mount(), pages))
    }
}

/// Exclusive mounts, whose kernel does not revalidate pages.
impl FileSystem {
    /// Whether an agent may make exclusive mounts. One of an earlier version could not resume them.
    pub fn allows_exclusive_mounts(&self) -> bool {
        self.shared.session.placement.has_feature(Feature::ExclusiveMounts)
    }

    /// Like [`Self::open_file`], in an exclusive mount whose kernel has these pages, or drops them.
    pub fn open_with_pages(
        &self,
        ino: Ino,
        flags: i32,
        pages: FileVersion,
    ) -> Result<u64, FsError> {
        let is_write_only = flags & libc::O_ACCMODE == libc::O_WRONLY;
        let handle =
            self.open_handle(ino, Opened { mtime_ns: pages.modified_ns, is_write_only })?;
        self.show_to_kernel(ino, pages);
        Ok(handle)
    }

    /// The files that this mount has open for reading. `only_idle` leaves out those with a commit in
    /// flight, whose writers [`Self::view`] would hold up.
    pub fn files_with_readers(&self, only_idle: bool) -> Vec<Ino> {
        let is_idle = |file: &OpenFile| file.buffer.try_lock().is_ok_and(|it| !it.is_uploading());
        let all = self.shared.open_files.all().into_iter();
        let read = all.filter(|(_, file)| {
            file.may_read(self.request.mount()) && (!only_idle || is_idle(file))
        });
        read.map(|(ino, _)| ino).collect()
    }

    /// Serializes the work on the pages of a file that this mount has open for reading.
    pub fn page_drops(&self, ino: Ino) -> Option<Arc<PageDrops>> {
        let file = self.shared.open_files.get(ino)?;
        file.may_read(self.request.mount()).then(|| file.page_drops.clone())
    }

    /// Whether a reader could get pages that lack another mount's changes. After they are dropped,
    /// call [`Self::show_to_kernel`].
    pub fn has_stale_pages(&self, view: &View) -> bool {
        let mount = self.request.mount();
        let is_regular = view.attributes.mode & libc::S_IFMT == libc::S_IFREG;
        self.shared.open_files.get(Ino(view.attributes.ino)).is_some_and(|file| {
            is_regular && file.may_read(mount) && !file.has_shown(mount, view.pages)
        })
    }
}
