//! With the `writeback` option, `close` and changes of attributes do not wait for the upload of a
//! mid-sized file. The attributes may be committed first, and the data keeps their mtime.

use std::sync::Arc;

use curve_api::file::INLINE_LEN_MAX;
use curve_api::proto::{FileAttributes, SetAttributes};
use curve_types::Ino;

use super::FileIo;
use crate::blocks::BLOCK_LEN_MAX;
use crate::cache::{ANY, Change};
use crate::error::FsError;
use crate::metadata::uploads::Upload;
use crate::mount::open_files::OpenFile;
use crate::mount::write_buffer::{Seal, WriteBuffer};
use crate::request::Request;

impl FileIo {
    /// Calls `begin` with the delegation that covers the file, if its upload may be queued.
    fn if_queueable<T>(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        buffer: &WriteBuffer,
        begin: impl FnOnce(Ino) -> Option<T>,
    ) -> Option<T> {
        let batch = buffer.single_run()?;
        let is_allowed = request.is_write_back
            && !request.is_resent
            && (INLINE_LEN_MAX + 1..=BLOCK_LEN_MAX as usize).contains(&batch.memory)
            && file.failure().is_none()
            && !file.stall.may_refuse();
        // Only a batch that extends the file: its commit can check that no other mount has.
        is_allowed.then(|| self.session.cache(ino).under_delegation(ino, batch.start(), begin))?
    }

    /// Whether a change of attributes would probably be queued ahead of the buffered writes.
    pub fn may_overtake(&self, request: Request, ino: Ino) -> bool {
        let Some(file) = self.open_files.get(ino) else { return false };
        let Ok(buffer) = file.buffer.try_lock() else { return false };
        self.if_queueable(request, (ino, &file), &buffer, Some).is_some()
    }

    /// Queues a change of attributes, and leaves the writes in the buffer. Returns the attributes
    /// with both, or `None` if the writes must be committed first.
    pub fn overtake(
        &self,
        request: Request,
        args: &SetAttributes,
    ) -> Result<Option<FileAttributes>, FsError> {
        let ino = Ino(args.ino);
        let Some(file) = self.open_files.get(ino) else { return Ok(None) };
        let Ok(mut buffer) = file.buffer.try_lock() else { return Ok(None) };
        if args.size.is_some()
            || args.flags.is_some()
            || self.if_queueable(request, (ino, &file), &buffer, Some).is_none()
        {
            return Ok(None);
        }
        if args.modified_ns.is_some() {
            buffer.seal(&self.uncommitted.spool, Seal::KeepsMtime)?;
            file.stall.keep_mtime();
        }
        let queued = self.writeback.try_change(request, ino, Change::SetAttributes(args));
        Ok(queued.map(|changed| {
            self.session.kernel_cache.own_writes.record(request.mount(), &changed);
            let mut attributes = changed.attributes;
            buffer.overlay(&mut attributes);
            attributes
        }))
    }

    /// Starts the commits of the files that a previous process has closed.
    pub(super) fn queue_recovered_uploads(self: &Arc<Self>) {
        for (ino, file) in self.open_files.all() {
            if file.buffer.try_lock().is_ok_and(|buffer| buffer.has_seal(Seal::Closed)) {
                let upload = self.session.uploads.begin(Upload { file: ino, delegation: ANY });
                let this = self.clone();
                self.session.tasks.spawn(async move {
                    this.write_back(Request::INTERNAL, ino).await;
                    drop(upload);
                });
            }
        }
    }

    /// Starts the commit of a file that is being closed. Returns false if `close` must wait for it.
    pub fn queue_upload(self: &Arc<Self>, request: Request, ino: Ino) -> Result<bool, FsError> {
        let Some(file) = self.open_files.get(ino) else { return Ok(false) };
        let Ok(mut buffer) = file.buffer.try_lock() else { return Ok(false) };
        let begin = |delegation| self.session.uploads.begin(Upload { file: ino, delegation });
        let Some(upload) = self.if_queueable(request, (ino, &file), &buffer, begin) else {
            return Ok(false);
        };
        buffer.seal(&self.uncommitted.spool, Seal::Closed)?;
        let (this, own_file) = (self.clone(), file.clone());
        let (end, mut own) = (buffer.end(), buffer.split_off());
        let commit = self.session.tasks.spawn(async move {
            let result =
                this.commit_then(request, (ino, &own_file), &mut own, || drop(upload)).await;
            (own, result)
        });
        buffer.leave_in_background(end, commit);
        Ok(true)
    }
}
