//! Feeds and drains the partitions' write-back queues. A local change under a delegation is
//! spooled before it is acknowledged, and a flusher task sends it later.

use std::io;
use std::sync::Arc;

use curve_api::file::mutation::{Changed, Kind, Mutation, WriteBack};
use curve_types::Ino;

use super::open_files::OpenFiles;
use super::uncommitted::Uncommitted;
use crate::cache::Change;
use crate::metadata::{MetadataSession, Partition, writeback};
use crate::request::Request;
use crate::spool::{self, Entry};

#[derive(Clone)]
pub struct Writeback {
    session: Arc<MetadataSession>,
    open_files: Arc<OpenFiles>,
    uncommitted: Arc<Uncommitted>,
}

impl Writeback {
    pub fn new(
        session: Arc<MetadataSession>,
        open_files: Arc<OpenFiles>,
        uncommitted: Arc<Uncommitted>,
    ) -> Self {
        Self { session, open_files, uncommitted }
    }

    /// A mount that shares its files with other nodes may not, unless it has `writeback`. If it
    /// stalls, its delegation is revoked, and another node can create, rename or remove the same
    /// name. Programs elect a winner with each of those calls.
    pub fn may_queue_names(&self, request: Request) -> bool {
        request.is_write_back || self.open_files.has_root_lock(request.mount())
    }

    /// Whether a request may try write-back in a directory. A resent request may not, because a
    /// previous process may have executed it.
    pub async fn admit(&self, request: Request, directory: Ino) -> bool {
        let is_admitted = !request.is_internal()
            && !request.is_resent
            && self.may_queue_names(request)
            && self.session.writeback(directory).has_room();
        if is_admitted {
            // A synchronous mutation in flight forces the next one to be synchronous too. Without
            // this wait, concurrent processes would never get back to write-back.
            self.session.cache(directory).wait_until_quiet(directory).await;
        }
        is_admitted
    }

    /// Applies a write or a change of attributes locally and queues it, if a delegation allows.
    pub fn try_change(&self, request: Request, ino: Ino, change: Change<'_>) -> Option<Changed> {
        let is_admitted = self.session.writeback(ino).has_room_for_write();
        let mount = self.open_files.get(ino).and_then(|file| file.mounts().first().copied());
        self.session.cache(ino).change(ino, change, |write_back| {
            is_admitted
                && self.enqueue_for(mount.unwrap_or(0), request, write_back, change.into()).is_ok()
        })
    }

    /// Spools a mutation, so that it survives a crash of this process, and queues it.
    pub fn enqueue(&self, request: Request, write_back: WriteBack, kind: Kind) -> io::Result<()> {
        self.enqueue_for(request.mount(), request, write_back, kind)
    }

    /// The id of a write batch does not tell its `mount`.
    fn enqueue_for(
        &self,
        mount: u16,
        request: Request,
        write_back: WriteBack,
        kind: Kind,
    ) -> io::Result<()> {
        let batch = mount.into();
        let partition = write_back.ino.partition();
        let skips_recall = matches!(kind, Kind::Rename(_) | Kind::Unlink(_));
        let spool = |number| {
            self.uncommitted.check_may_buffer()?;
            let write_back = Some(WriteBack { number, skips_recall, ..write_back });
            let mutation =
                Mutation { request_id: request.kernel_id(), write_back, ..Mutation::new(kind) };
            let [_, ino] = writeback::affected(&mutation);
            let entry = Entry {
                at: number,
                batch,
                ..Entry::marker(spool::Kind::Mutation, ino, request.id)
            };
            let spooled = self.uncommitted.spool.put(entry, &mutation.clone().encode())?;
            Ok((mutation, spooled))
        };
        let start_flusher = || drop(self.session.tasks.spawn(self.clone().run_flusher(partition)));
        self.session.partition(partition).writeback.push(spool, start_flusher)
    }

    fn note_loss(&self, mutation: &Mutation, mount: u16) {
        let affected = writeback::affected(mutation);
        if let Some(ino) = writeback::changed_file(mutation) {
            return self.open_files.note_lost_change(ino, mount);
        }
        self.uncommitted.add_lost_name(mount);
        for file in affected.iter().filter_map(|ino| self.open_files.get(*ino)) {
            file.note_failure(libc::EIO);
        }
    }

    /// Runs until the partition's queue is empty.
    async fn run_flusher(self, partition: u16) {
        let Partition { writeback: queue, cache, .. } = self.session.partition(partition);
        while let Some(batch) = queue.next_batch().await {
            let (mutations, spooled): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let mut directories = mutations.iter().map(|mutation| writeback::affected(mutation)[0]);
            let evicts = directories.any(|directory| cache.outgrows_memory(directory));
            let lease = cache.lease().filter(|_| !evicts);
            let replies = writeback::send(&self.session.files, &mutations, lease).await;
            for ((mutation, reply), spooled) in mutations.iter().zip(&replies).zip(&spooled) {
                let affected = writeback::affected(mutation);
                if let Some(errno) = reply.errno() {
                    writeback::log_lost(mutation, errno);
                    self.note_loss(mutation, spooled.entry.mount());
                }
                cache.on_written_back(affected, lease, reply);
                if let (Kind::Make(args), true) = (&mutation.kind, evicts) {
                    let number = mutation.write_back.map(|write_back| write_back.number);
                    let is_last = || queue.last_unflushed(affected[1]) == number;
                    cache.evict(args, affected[1], reply.index, is_last);
                }
            }
            for spooled in spooled {
                if let Err(error) = self.uncommitted.spool.remove(spooled) {
                    tracing::warn!(%error, partition, "failed to remove a mutation from the spool");
                }
            }
            queue.mark_flushed(mutations.len());
        }
    }
}
