//! Turns the `unlink` and `rmdir` calls of a mount into moves to the trash, if its policy says so.

use std::ffi::OsStr;
use std::num::NonZero;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_api::file::{mutation, now_ns};
use curve_api::proto::{ExpectedFile, FileAttributes, RemoveFile};
use curve_types::Ino;
use lru::LruCache;
use parking_lot::Mutex;

use super::temporary::{Process, TemporaryFiles};
use crate::error::{FsError, if_exists};
use crate::inode::is_directory;
use crate::metadata::paths::{self, Entry, PathFinder};
use crate::metadata::trash::{self, Cause, TRASH};
use crate::metadata::{MetadataSession, tree};
use crate::request::Request;

/// Threads whose process is cached, to save a read of `/proc` per call.
const THREADS_MAX: NonZero<usize> = NonZero::new(256).expect("not zero");
/// Far shorter than the time after which the kernel reuses a thread id.
const THREAD_TTL: Duration = Duration::from_secs(1);

pub struct Trash {
    session: Arc<MetadataSession>,
    paths: PathFinder,
    temporary: Mutex<TemporaryFiles>,
    threads: Mutex<LruCache<NonZero<u32>, (Process, Instant)>>,
}

impl Trash {
    pub fn new(session: Arc<MetadataSession>) -> Self {
        let threads = Mutex::new(LruCache::new(THREADS_MAX));
        Self { session, paths: PathFinder::default(), temporary: Mutex::default(), threads }
    }

    pub fn is_enabled(&self) -> bool {
        self.session.placement.deletes_to_trash()
    }

    pub fn on_look_up(&self, directory: Ino, parent: Ino, name: &[u8]) {
        if self.is_enabled() {
            self.paths.hint(directory, parent, name);
        }
    }

    pub fn on_list(&self, request: Request, directory: Ino) {
        if self.is_enabled() {
            let process = self.process_of(request);
            self.temporary.lock().on_list(now_ns(), process, directory);
        }
    }

    pub fn on_write(&self, request: Request, file: Ino) {
        if self.is_enabled() {
            let process = self.process_of(request);
            self.temporary.lock().on_write(now_ns(), process, file);
        }
    }

    fn process_of(&self, request: Request) -> Process {
        let thread = NonZero::new(request.thread)?;
        let cached = self.threads.lock().get(&thread).copied();
        if let Some((process, _)) = cached.filter(|(_, at)| at.elapsed() < THREAD_TTL) {
            return process;
        }
        let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let group = status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok());
        let process = group.or(Some(thread));
        self.threads.lock().put(thread, (process, Instant::now()));
        process
    }

    /// Whether listings of a directory omit its trash. Otherwise a command that empties it would
    /// delete the files that it has just moved there.
    pub async fn is_hidden_in(&self, request: Request, directory: Ino) -> Result<bool, FsError> {
        if !self.is_enabled() {
            return Ok(false);
        }
        if !tree::attributes(&self.session, request, directory).await?.has_quota {
            return Ok(false);
        }
        if self.session.files.snapshot().is_some() {
            // A snapshot does not have the directories above its top, so no path can be found.
            return Ok(true);
        }
        Ok(!trash::is_in_trash(&self.paths.path_of(&self.session, request, directory).await?))
    }

    /// An entry, and its ancestors from the root down.
    async fn resolve(
        &self,
        request: Request,
        args: &RemoveFile,
    ) -> Result<(Entry, Vec<Entry>), FsError> {
        let parent = Ino(args.parent);
        let path = self.paths.path_of(&self.session, request, parent).await?;
        let (directory, mut ancestors) =
            if_exists(paths::resolve(&self.session, request, &path).await)?
                // An ancestor was just renamed. The kernel repeats the call.
                .filter(|(directory, _)| directory.ino() == parent)
                .ok_or(FsError::Refused(libc::ESTALE))?;
        ancestors.push(directory);
        let attributes = paths::child(&self.session, request, parent, args.name.clone()).await?;
        Ok((Entry { path: path.join(OsStr::from_bytes(&args.name)), attributes }, ancestors))
    }

    /// Returns false if the caller has to unlink the file, because it is in the trash already.
    pub async fn unlink(&self, request: Request, args: &RemoveFile) -> Result<bool, FsError> {
        let (arrived_ns, process) = (now_ns(), self.process_of(request));
        let (file, ancestors) = self.resolve(request, args).await?;
        if trash::is_in_trash(&file.path) || file.is_directory() {
            return Ok(false);
        }
        let cause =
            match self.temporary.lock().includes(arrived_ns, process, &file, Ino(args.parent)) {
                true => Cause::Temporary,
                false => Cause::Unlink,
            };
        trash::put_as(&self.session, request, &file, &ancestors, cause, None).await.map(|()| true)
    }

    /// Returns false if the caller has to remove the directory, because the trash needs no record
    /// of it.
    pub async fn rmdir(&self, request: Request, args: &RemoveFile) -> Result<bool, FsError> {
        let (arrived_ns, process) = (now_ns(), self.process_of(request));
        let (directory, mut ancestors) = self.resolve(request, args).await?;
        if !directory.is_directory() || trash::is_in_trash(&directory.path) {
            return Ok(false);
        }
        let FileAttributes { ino, has_quota, size, changed_ns, accessed_ns, .. } =
            directory.attributes;
        let has_trash = has_quota && size == 1 && self.has_trash(request, Ino(ino)).await?;
        if size > u64::from(has_trash) {
            return Ok(false);
        }
        let session = &self.session;
        if has_quota {
            // Its trash cannot leave the quota, so the directory itself moves to the outer trash.
            let expected = Some(ExpectedFile { ino, changed_ns, accessed_ns });
            let put =
                trash::put_as(session, request, &directory, &ancestors, Cause::Rmdir, expected);
            return match put.await {
                // It may have a new entry. The kernel repeats the call.
                Err(FsError::Refused(libc::EAGAIN)) => Err(FsError::Refused(libc::ESTALE)),
                moved => moved.map(|()| true),
            };
        }
        if self.temporary.lock().includes(arrived_ns, process, &directory, Ino(args.parent)) {
            return Ok(false);
        }
        // The copy needs the ACLs of the original. A refusal must not prevent the removal.
        ancestors.push(directory);
        match trash::put_copy(session, request, &ancestors).await {
            Err(FsError::Refused(libc::EDQUOT | libc::ENOSPC | libc::EPERM)) => {}
            copied => copied?,
        }
        session.mutate_once(request, Ino(args.parent), mutation::Rmdir(args.clone())).await?;
        Ok(true)
    }

    async fn has_trash(&self, request: Request, directory: Ino) -> Result<bool, FsError> {
        let found = paths::child(&self.session, request, directory, Bytes::from(TRASH)).await;
        Ok(if_exists(found)?.is_some_and(|it| is_directory(it.mode)))
    }
}
