//! Rebuilds a mount's state from the spool of a previous process. The kernel resends all requests
//! that this process left unanswered, whether or not it executed them.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::sync::Arc;

use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::file::mutation::{Mutation, Response};
use curve_api::proto;
use curve_client::Files;
use futures::future::try_join_all;

use super::mapped_writes::MappedWrites;
use super::open_files::Table;
use super::uncommitted::{is_mount_loss, mount_loss};
use super::write_buffer::Failure;
use crate::attachment::partition_count;
use crate::error::{FsError, malformed};
use crate::metadata::{PriorReplies, two_phase, writeback};
use crate::spool::{Entry, Kind, Spool, Spooled};

/// The state that a mount starts with.
pub struct InitialState {
    pub spool: Spool,
    pub open: Table,
    pub prior_replies: PriorReplies,
    /// Memory used by the recovered write buffers.
    pub dirty_bytes: usize,
    /// Acknowledged name changes whose replay failed.
    pub lost_names: u64,
    /// One entry for each mount that has lost a change.
    pub mount_losses: Vec<Spooled>,
}

impl InitialState {
    /// For a new attachment.
    pub fn empty() -> Result<Self, FsError> {
        Ok(Self::with_spool(Spool::new()?))
    }

    fn with_spool(spool: Spool) -> Self {
        let (open, prior_replies) = (Table::default(), PriorReplies::default());
        Self { spool, open, prior_replies, dirty_bytes: 0, lost_names: 0, mount_losses: Vec::new() }
    }

    /// For a resumed attachment. `replies` are the partitions' latest replies to the previous
    /// process.
    pub async fn recover(
        files: &Files,
        info: &proto::FileSystem,
        spool: Arc<File>,
        mut replies: Vec<Response>,
    ) -> Result<Self, FsError> {
        let (spool, mut entries) = Spool::resume(spool, files.session().epoch.incarnation())?;
        // Otherwise resent requests would block on the previous process's intents.
        let partitions = 0..partition_count(info);
        try_join_all(partitions.map(|partition| two_phase::resolve_all(files, partition, 0)))
            .await?;
        // Name changes come first, because everything else may depend on them.
        let queued =
            entries.extract_if(.., |spooled| spooled.entry.kind == Kind::Mutation).collect();
        let replayed = replay(files, &spool, queued, &mut entries).await?;
        let lost_names = replayed.iter().filter(|reply| reply.result.is_err()).count() as u64;
        replies.extend(replayed);
        Ok(Self { lost_names, ..Self::rebuild(spool, entries, replies)? })
    }

    fn rebuild(
        spool: Spool,
        mut entries: Vec<Spooled>,
        replies: Vec<Response>,
    ) -> Result<Self, FsError> {
        let (mut state, mut buffered) = (Self::with_spool(spool), Vec::new());
        entries.sort_by_key(|spooled| {
            (spooled.entry.kind == Kind::Handle).then_some(spooled.entry.id)
        });
        for spooled in entries {
            if spooled.entry.kind == Kind::Handle {
                let file = state.open.files.entry(spooled.entry.ino).or_default();
                file.resume_handle(&spooled.entry);
                file.note_lock();
                *file.mapped.lock() = MappedWrites::resumed();
                state.open.handles.insert(spooled.entry.id, spooled);
            } else if spooled.entry.kind == Kind::LockOwner {
                state.open.lock_owners.insert((spooled.entry.id, spooled.entry.at), spooled);
            } else if is_mount_loss(&spooled.entry) {
                state.mount_losses.push(spooled);
            } else {
                buffered.push(spooled);
            }
        }
        let committed = replies.iter().filter(|reply| reply.result.is_ok());
        let committed: HashSet<u64> = committed.filter_map(|reply| reply.request_id).collect();
        buffered.sort_by_key(|spooled| spooled.entry.batch);
        for spooled in buffered {
            if let Entry { kind: Kind::Lost, at: 1, ino, .. } = spooled.entry {
                state.open.files.get(&ino).inspect(|file| file.note_error(libc::EIO));
                state
                    .open
                    .lost
                    .insert(ino, spooled)
                    .map_or(Ok(()), |twin| state.spool.remove(twin))?;
                continue;
            }
            let Some(file) = state.open.files.get_mut(&spooled.entry.ino) else {
                // The process died while closing the file.
                state.spool.remove(spooled)?;
                continue;
            };
            let file = Arc::get_mut(file).expect("the open file is not shared yet");
            if spooled.entry.kind == Kind::Lost {
                file.note_failed_batch(Failure::of_marker(&spooled.entry));
            }
            let (buffer, is_committed) =
                (file.buffer.get_mut(), committed.contains(&spooled.entry.batch));
            let before = buffer.memory();
            buffer.resume(&state.spool, spooled, is_committed)?;
            state.dirty_bytes += buffer.memory() - before;
        }
        state.prior_replies = PriorReplies::new(replies);
        Ok(state)
    }
}

/// Sends the mutations that the previous process had queued for write-back. For each one that
/// fails, `Kind::Lost` entries are added to `entries`.
async fn replay(
    files: &Files,
    spool: &Spool,
    mut queued: Vec<Spooled>,
    entries: &mut Vec<Spooled>,
) -> Result<Vec<Response>, FsError> {
    queued.sort_unstable_by_key(|spooled| (spooled.entry.ino.partition(), spooled.entry.at));
    let decode = |spooled| {
        let mutation = Mutation::decode(spool.read(spooled)?).ok();
        mutation.filter(writeback::is_valid).ok_or_else(malformed)
    };
    let mutations: Vec<_> = queued.iter().map(decode).collect::<Result<_, FsError>>()?;
    let mut all_replies = Vec::new();
    let partition = |mutation: &Mutation| writeback::affected(mutation)[0].partition();
    let by_partition = mutations.chunk_by(|one, next| partition(one) == partition(next));
    let batches: Vec<_> = by_partition.flat_map(|all| all.chunks(BATCH_MUTATIONS_MAX)).collect();
    let mut mounts = Vec::from_iter(queued.iter().map(|spooled| spooled.entry.mount())).into_iter();
    for batch in batches {
        let replies = writeback::send(files, batch, None).await;
        // Spool the losses before the next batch: a partition records only its latest rejections.
        let outcomes = batch.iter().zip(&replies).zip(mounts.by_ref());
        for ((mutation, reply), mount) in outcomes {
            let Some(errno) = reply.errno() else { continue };
            writeback::log_lost(mutation, errno);
            if entries.iter().all(|spooled| spooled.entry != mount_loss(mount)) {
                entries.push(spool.put(mount_loss(mount), &[])?);
            }
            for ino in writeback::affected(mutation) {
                let at = (writeback::changed_file(mutation) == Some(ino)).into();
                entries.push(
                    spool.put(
                        Entry { at, ..Entry::marker(Kind::Lost, ino, libc::EIO as u64) },
                        &[],
                    )?,
                );
            }
        }
        all_replies.extend(replies);
    }
    queued.into_iter().try_for_each(|spooled| spool.remove(spooled))?;
    Ok(all_replies)
}

/// Counts the writes and name changes in a spool, and the mounts that have lost some. Does not
/// modify the spool.
pub fn count_uncommitted(spool: &File) -> io::Result<usize> {
    let (_, entries) = Spool::resume(Arc::new(spool.try_clone()?), 0)?;
    let is_uncommitted = |entry: &Entry| {
        matches!(entry.kind, Kind::Written | Kind::Appended | Kind::Mutation)
            || is_mount_loss(entry)
    };
    Ok(entries.iter().filter(|spooled| is_uncommitted(&spooled.entry)).count())
}

#[cfg(test)]
mod tests {
    use curve_types::Ino;

    use super::*;
    use crate::mount::write_buffer::{Batch, WriteBuffer};

    #[test]
    fn a_refused_write_is_no_loss_for_the_next_process() -> Result<(), FsError> {
        let ino = Ino(2);
        let spool = Spool::new()?;
        let _handle = spool.put(Entry::marker(Kind::Handle, ino, 1), &[])?;
        let mut buffer = WriteBuffer::default();
        for (failure, has_lost) in
            [(Failure::Refused(libc::ENOSPC), false), (Failure::Lost(libc::ENOSPC), true)]
        {
            buffer.finish(&spool, ino, Batch::default(), Some(failure))?;
            let (next, entries) = Spool::resume(spool.descriptor(), 1)?;
            let state = InitialState::rebuild(next, entries, Vec::new())?;
            let file = &state.open.files[&ino];
            assert_eq!((file.failure(), file.has_lost()), (Some(libc::ENOSPC), has_lost));
        }
        Ok(())
    }
}
