//! Names and attributes as a mount sees them: the committed state, plus its own buffered writes
//! and pending access times. Name changes are synchronous, unless the directory is delegated and
//! [`Writeback::may_queue_names`] allows write-back.

use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation::{self, Changed, Kind};
use curve_api::file::query;
use curve_api::proto::{
    DirectoryEntry, FileAttributes, FileName, FileVersion, LinkFile, ListDirectory, MakeFile,
    RemoveFile, RenameFile, SetAttributes, SetXattr,
};
use curve_types::Ino;

use super::atime::AccessTimes;
use super::file_io::FileIo;
use super::open_files::{OpenFile, OpenFiles};
use super::trash::Trash;
use super::writeback::Writeback;
use crate::cache::Change;
use crate::error::FsError;
use crate::inode::NAME_LEN_MAX;
use crate::inode::is_directory;
use crate::metadata::trash::TRASH;
use crate::metadata::{MetadataSession, delegation, tree};
use crate::request::Request;

/// An inode as one mount sees it.
#[derive(Clone, Copy)]
pub struct View {
    /// With the effects of buffered writes and of reads.
    pub attributes: FileAttributes,
    /// Without those effects.
    pub committed: FileAttributes,
    /// Stays the same while only this mount writes.
    pub pages: FileVersion,
}

pub struct Namespace {
    session: Arc<MetadataSession>,
    open_files: Arc<OpenFiles>,
    io: Arc<FileIo>,
    atime: Arc<AccessTimes>,
    writeback: Writeback,
    pub trash: Trash,
}

impl Namespace {
    pub fn new(
        session: Arc<MetadataSession>,
        open_files: Arc<OpenFiles>,
        io: Arc<FileIo>,
        atime: Arc<AccessTimes>,
        writeback: Writeback,
    ) -> Self {
        let trash = Trash::new(session.clone());
        Self { session, open_files, io, atime, writeback, trash }
    }

    pub async fn view(&self, request: Request, ino: Ino) -> Result<View, FsError> {
        let file = self.open_files.get(ino);
        // A write-back during the query would be counted twice or not at all.
        let mut buffer = match &file {
            Some(file) => tokio::select! {
                biased;
                buffer = file.settled_buffer() => Some(buffer),
                view = async { Box::pin(self.stalled_view(request, ino, file)).await } => return view,
            },
            None => None,
        };
        let mut view = self.view_of(request, tree::attributes(&self.session, request, ino).await?);
        if let Some(buffer) = &mut buffer {
            buffer.overlay(&mut view.attributes);
            if !buffer.is_only_from(request.mount()) {
                view.pages = view.attributes.version();
            }
        }
        // The pages have writes that the file has not, so they are of no version of it.
        if file.as_ref().is_some_and(|file| file.failure().is_some()) {
            view.pages.modified_ns = view.attributes.modified_ns.wrapping_add(1);
        }
        Ok(view)
    }

    /// Resolves once the file's upload has stalled.
    async fn stalled_view(
        &self,
        request: Request,
        ino: Ino,
        file: &OpenFile,
    ) -> Result<View, FsError> {
        let mut batch = file.stall.batch.subscribe();
        loop {
            let stalled = batch.wait_for(Option::is_some).await.ok().and_then(|batch| *batch);
            let mut view =
                self.view_of(request, tree::attributes(&self.session, request, ino).await?);
            // Otherwise the attributes may include the batch.
            if let (Some(stalled), Ok(false)) = (stalled, batch.has_changed()) {
                file.stall.overlay(stalled, &mut view.attributes);
                return Ok(view);
            }
        }
    }

    fn view_of(&self, request: Request, committed: FileAttributes) -> View {
        let own_writes = &self.session.kernel_cache.own_writes;
        let pages = own_writes.page_version(request.mount(), committed.ino, committed.version());
        View { attributes: self.atime.overlay(committed), committed, pages }
    }

    /// Whether the reply to a query has all of this attachment's writes to a file. `uploaded` is the
    /// number of queued uploads that had ended before the query.
    fn is_complete(&self, ino: Ino, uploaded: u64) -> bool {
        self.open_files.get(ino).is_none() && self.session.uploads.ended_count() == uploaded
    }

    pub async fn look_up(
        &self,
        request: Request,
        parent: Ino,
        name: Bytes,
    ) -> Result<View, FsError> {
        let uploaded = self.session.uploads.ended_count();
        let view = match tree::look_up(&self.session, request, parent, name.clone()).await? {
            (_, Some(attributes)) if self.is_complete(Ino(attributes.ino), uploaded) => {
                self.view_of(request, attributes)
            }
            (ino, _) => self.view(request, ino).await?,
        };
        if is_directory(view.attributes.mode) {
            self.trash.on_look_up(Ino(view.attributes.ino), parent, &name);
        }
        Ok(view)
    }

    pub async fn list(
        &self,
        request: Request,
        args: ListDirectory,
    ) -> Result<Vec<DirectoryEntry>, FsError> {
        if args.cookie == 0 {
            self.trash.on_list(request, Ino(args.ino));
        }
        let uploaded = self.session.uploads.ended_count();
        let mut reply = tree::list(&self.session, request, args).await?;
        let is_trash = |entry: &DirectoryEntry| entry.name == TRASH && is_directory(entry.mode);
        if let Some(at) = reply.entries.iter().position(is_trash)
            && Box::pin(self.trash.is_hidden_in(request, Ino(args.ino))).await?
        {
            let cookie = reply.entries.remove(at).cookie;
            // An empty page would end the listing.
            if reply.entries.is_empty() {
                reply =
                    tree::list(&self.session, request, ListDirectory { cookie, ..args }).await?;
            }
        }
        // Metaservers do not store these two, and give no other entry their cookies.
        let dots = [(1, ".", args.ino), (2, "..", reply.parent.0)]
            .into_iter()
            .filter(|(cookie, ..)| *cookie > args.cookie)
            .map(|(cookie, name, ino)| DirectoryEntry {
                cookie,
                name: name.into(),
                ino,
                mode: libc::S_IFDIR,
                ..DirectoryEntry::default()
            });
        // Open files may have buffered writes. The kernel requests their attributes separately.
        let entries = reply.entries.into_iter().map(|mut entry| {
            let committed = entry.attributes.filter(|_| self.is_complete(Ino(entry.ino), uploaded));
            entry.attributes = committed.map(|committed| self.atime.overlay(committed));
            entry
        });
        Ok(dots.chain(entries).collect())
    }

    pub async fn make(&self, request: Request, args: MakeFile) -> Result<FileAttributes, FsError> {
        let args = MakeFile { is_extended: true, ..args };
        let (parent, is_file) = (Ino(args.parent), args.mode & libc::S_IFMT == libc::S_IFREG);
        if is_file && !request.is_resent {
            let missing = self.session.cache(parent).delegations_to_create(parent);
            delegation::acquire(&self.session, request, missing).await;
        }
        let enqueue = |write_back, kind| self.writeback.enqueue(request, write_back, kind);
        if (1..=NAME_LEN_MAX).contains(&args.name.len())
            && self.writeback.admit(request, parent).await
            && let Some(created) = self.session.cache(parent).make(&args, enqueue)?
        {
            return Ok(created);
        }
        let created = self.atime.overlay(tree::create(&self.session, request, args).await?);
        // On every mount, a delegation lets a new file's attributes and data share a commit.
        if is_file || self.writeback.may_queue_names(request) {
            delegation::acquire_if_useful(&self.session, request, parent).await;
        }
        Ok(created)
    }

    /// Like [`Writeback::admit`], and acquires the delegations with which a name can be taken away.
    async fn admit_removal(&self, request: Request, parent: Ino, name: &[u8]) -> bool {
        let is_admitted = self.writeback.admit(request, parent).await;
        if is_admitted {
            let missing = self.session.cache(parent).delegations_to_remove(parent, name);
            delegation::acquire(&self.session, request, missing).await;
        }
        is_admitted
    }

    pub async fn remove(
        &self,
        request: Request,
        parent: Ino,
        name: Bytes,
        is_rmdir: bool,
    ) -> Result<(), FsError> {
        let args = RemoveFile { parent: parent.0, name };
        // For a request that was executed, the code below returns the recorded reply.
        if self.trash.is_enabled() && !self.session.was_executed(request) {
            let moved = match is_rmdir {
                true => Box::pin(self.trash.rmdir(request, &args)).await,
                false => Box::pin(self.trash.unlink(request, &args)).await,
            };
            match moved {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                // What is missing may be a directory of the trash, which was just purged. `rm -f`
                // would take `ENOENT` for success. The kernel looks the name up and repeats the call.
                Err(FsError::Refused(libc::ENOENT)) => return Err(FsError::Refused(libc::ESTALE)),
                Err(error) => return Err(error),
            }
        }
        let enqueue = |write_back, kind| self.writeback.enqueue(request, write_back, kind);
        if self.admit_removal(request, parent, &args.name).await
            && self.session.cache(parent).remove(&args, is_rmdir, enqueue)?
        {
            return Ok(());
        }
        let kind = if is_rmdir { Kind::Rmdir(args) } else { Kind::Unlink(args) };
        self.session.mutate_once(request, parent, kind).await?;
        if self.writeback.may_queue_names(request) {
            delegation::acquire_if_useful(&self.session, request, parent).await;
        }
        Ok(())
    }

    pub async fn rename(&self, request: Request, args: RenameFile) -> Result<(), FsError> {
        let parent = Ino(args.parent);
        let enqueue = |write_back, kind| self.writeback.enqueue(request, write_back, kind);
        if args.whiteout.is_none()
            && args.parent == args.new_parent
            && !args.exchange
            && (1..=NAME_LEN_MAX).contains(&args.new_name.len())
            && self.admit_removal(request, parent, &args.name).await
            && self.session.cache(parent).rename(&args, enqueue)?
        {
            return Ok(());
        }
        self.session.mutate_once(request, parent, mutation::Rename(args)).await?;
        if self.writeback.may_queue_names(request) {
            delegation::acquire_if_useful(&self.session, request, parent).await;
        }
        Ok(())
    }

    pub async fn link(&self, request: Request, args: LinkFile) -> Result<FileAttributes, FsError> {
        if !self.session.was_executed(request) {
            // A file that gets its first name must appear with all its data or not at all.
            self.io.flush(request, Ino(args.ino)).await?;
        }
        let linked = self.session.mutate_once(request, Ino(args.new_parent), mutation::Link(args));
        Ok(self.atime.overlay(linked.await?))
    }

    /// Commits buffered writes first, so that a truncation applies to them and they do not
    /// overwrite a new mtime. An upload that `close` will queue is the exception.
    pub async fn set_attributes(
        &self,
        request: Request,
        args: SetAttributes,
    ) -> Result<FileAttributes, FsError> {
        let ino = Ino(args.ino);
        let overtaking = self.io.overtake(request, &args)?;
        if overtaking.is_none() {
            self.io.write_back_before_mutation(request, ino).await;
        }
        if args.accessed_ns.is_some() {
            self.atime.discard(ino);
        }
        if let Some(changed) = overtaking {
            return Ok(self.atime.overlay(changed));
        }
        loop {
            let changed = self.atime.overlay(self.set_once(request, args).await?.attributes);
            if request.is_resent && args.size.is_none() {
                // The previous process may have queued the change ahead of the file's data.
                return Ok(self.view(request, ino).await?.attributes);
            }
            // Large files are truncated in several steps.
            if args.size.is_none_or(|size| changed.size <= size) {
                return Ok(changed);
            }
        }
    }

    /// Queues or executes one mutation for a change of attributes.
    async fn set_once(&self, request: Request, args: SetAttributes) -> Result<Changed, FsError> {
        let ino = Ino(args.ino);
        // Flags are set with an ioctl.
        let is_setattr = args.flags.is_none();
        // The attributes of a new file are part of its creation, and `close` waits for them.
        let is_new = self.open_files.get(ino).is_some_and(|file| file.is_new());
        if is_new {
            self.session.cache(ino).note_new_file_attributes();
        }
        let may_queue = is_setattr && !request.is_resent && (is_new || request.is_write_back);
        let queue = || self.writeback.try_change(request, ino, Change::SetAttributes(&args));
        let changed = match may_queue.then(queue).flatten() {
            Some(changed) => changed,
            None => self.session.mutate_once(request, ino, mutation::SetAttributes(args)).await?,
        };
        self.session.kernel_cache.own_writes.record(request.mount(), &changed);
        Ok(changed)
    }

    pub async fn note_access(&self, request: Request, ino: Ino, is_strict: bool) {
        // The read itself reports any error.
        if let Ok(current) = self.view(request, ino).await {
            self.atime.on_read(
                &current.attributes,
                is_strict,
                self.session.placement.access_rule_secs(),
            );
        }
    }

    pub async fn link_target(&self, request: Request, ino: Ino) -> Result<Bytes, FsError> {
        self.session.query(request, ino, query::Target(ino)).await
    }

    pub async fn xattr(&self, request: Request, ino: Ino, name: Bytes) -> Result<Bytes, FsError> {
        // The kernel asks for this one before each write. Fetching the attributes instead lets the
        // write check the inode's flags without a round trip of its own.
        let written = (name == "security.capability").then(|| self.open_files.get(ino)).flatten();
        let has_none = match written {
            None => self.has_no_xattrs(ino),
            Some(file) => {
                let found = match self.session.cache(ino).attributes(ino) {
                    Some(cached) => cached,
                    None => tree::attributes(&self.session, request, ino).await?,
                };
                *file.before_write.lock() = Some(found);
                !found.has_xattrs
            }
        };
        if has_none {
            return Err(FsError::Refused(libc::ENODATA));
        }
        self.session.query(request, ino, query::Xattr(ino, name)).await
    }

    pub async fn xattr_names(&self, request: Request, ino: Ino) -> Result<Vec<Bytes>, FsError> {
        if self.has_no_xattrs(ino) {
            return Ok(Vec::new());
        }
        self.session.query(request, ino, query::XattrNames(ino)).await
    }

    /// Answers from the cache only. This is a hot path: the kernel reads an xattr before each
    /// write, and the ACL before each access by a user other than the owner.
    fn has_no_xattrs(&self, ino: Ino) -> bool {
        self.session.cache(ino).attributes(ino).is_some_and(|cached| !cached.has_xattrs)
    }

    pub async fn set_xattr(&self, request: Request, args: SetXattr) -> Result<(), FsError> {
        self.session.mutate_once(request, Ino(args.ino), mutation::SetXattr(args)).await
    }

    pub async fn remove_xattr(
        &self,
        request: Request,
        ino: Ino,
        name: Bytes,
    ) -> Result<(), FsError> {
        let args = FileName { ino: ino.0, name };
        self.session.mutate_once(request, ino, mutation::RemoveXattr(args)).await
    }
}
