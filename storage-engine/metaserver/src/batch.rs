//! Batches: a mount's concurrent mutations share one log command. Each mutation is atomic and sees
//! the writes of those before it.

use std::{io, iter};

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::DELEGATED_INODES;
use curve_wire::proto::{Mutation, MutationReply, mutation::Kind};

use crate::record_locks::RecordView;
use crate::transaction::{Abort, Records, WriteSet};
use crate::{Errno, Key, attributes, delegation, two_phase};

/// The result of a command.
#[derive(Default)]
pub struct Outcome {
    pub reply: MutationReply,
    pub written: WriteSet,
    /// The last number allocated to an inode or an intent.
    pub last_allocated: Option<Ino>,
}

/// The stored records, overlaid with the batch's earlier writes.
struct BatchView<'a> {
    records: &'a dyn Records,
    written: &'a WriteSet,
}

impl Records for BatchView<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        match self.written.get(&key) {
            Some(record) => Ok(record.clone().map(Bytes::from)),
            None => self.records.get(key),
        }
    }

    fn partition(&self) -> u16 {
        self.records.partition()
    }

    fn session(&self) -> u64 {
        self.records.session()
    }

    /// Unsupported: mounts do not batch mutations that scan ranges.
    fn range(
        &self,
        _from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        Box::new(iter::once(Err(Errno::EINVAL.into())))
    }
}

/// Computes the outcome of a mutation or a batch without storing anything. `next_ino` is the first
/// free inode number. Fails only if records cannot be read.
pub fn execute_command(
    records: &dyn Records,
    mutation: Mutation,
    next_ino: Ino,
) -> io::Result<Outcome> {
    let Mutation { now_ns, session, kind, .. } = mutation;
    let Some(Kind::All(all)) = kind else {
        return execute_one(records, Mutation { kind, done: None, ..mutation }, next_ino);
    };
    let (mut done, mut next_ino) = (Outcome::default(), next_ino);
    // Write-backs stay in order: once one must be retried, so must all later ones.
    let mut blocked: Option<MutationReply> = None;
    // Each mutation gets its own timestamp, because kernels detect changes by comparing times.
    for (mutation, now_ns) in all.changes.into_iter().zip(now_ns..) {
        let mutation = Mutation { now_ns, session, silent: 0, ..mutation };
        let is_write_back = mutation.done.is_some();
        if let Some(reply) = blocked.as_ref().filter(|_| is_write_back) {
            done.reply.answers.push(reply.clone());
            continue;
        }
        let before = BatchView { records, written: &done.written };
        let Outcome { reply, written, last_allocated } = execute_once(&before, mutation, next_ino)?;
        if is_write_back && reply.is_blocked() {
            blocked = Some(reply.clone());
        }
        if let Some(made) = last_allocated {
            done.last_allocated = last_allocated;
            next_ino = Ino(made.0 + 1);
        }
        done.written.extend(written);
        done.reply.answers.push(reply);
    }
    Ok(done)
}

/// Executes a mutation of a batch, deduplicating write-backs.
fn execute_once(records: &dyn Records, mutation: Mutation, next_ino: Ino) -> io::Result<Outcome> {
    let (session, partition) = (mutation.session, next_ino.partition());
    let Some(done) = mutation.done else { return execute_one(records, mutation, next_ino) };
    let progress = found(delegation::progress(records, partition, session))?.unwrap_or_default();
    if let Some(errno) = progress.errno_of(done.number) {
        let view = RecordView::new(records, Vec::new());
        let changed = view.and_then(|view| attributes(&view, Ino(done.ino)));
        let changed = found(changed)?.into_iter().collect();
        let asked = mutation.asked;
        let reply = MutationReply { errno, asked, changed, ..MutationReply::default() };
        return Ok(Outcome { reply, ..Outcome::default() });
    }
    let mut outcome = execute_one(records, mutation, next_ino)?;
    if !outcome.reply.is_blocked() {
        let progress = progress.record(done.number, outcome.reply.errno);
        progress.write(&mut outcome.written, partition, session);
    }
    Ok(outcome)
}

/// Maps every failure but a read error to `None`: the record is absent or inaccessible.
fn found<T>(result: Result<T, Abort>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(Abort::Read(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

fn execute_one(records: &dyn Records, mutation: Mutation, next_ino: Ino) -> io::Result<Outcome> {
    // Background scans cover only partitions that have allocated a number, and a lock may be the
    // only thing that ever happens in this one.
    let takes_number = matches!(mutation.kind, Some(Kind::Hold(_)));
    let asked = mutation.asked;
    let refused =
        |errno: Errno| MutationReply { errno: errno.0 as u32, ..MutationReply::default() };
    let reply = match two_phase::execute(records, mutation, next_ino) {
        // Not final: leave `asked` unset, so that a resumed mount does not take this for the
        // result.
        Ok((reply, written)) if reply.intent != 0 => {
            let last_allocated = (reply.intent == next_ino.0).then_some(next_ino);
            return Ok(Outcome { reply, written, last_allocated });
        }
        Ok((reply, written)) => {
            let last_allocated = match reply.first_inode {
                0 => (takes_number || written.contains_key(&Key::Inode(next_ino)))
                    .then_some(next_ino),
                first => Some(Ino(first + DELEGATED_INODES - 1)),
            };
            return Ok(Outcome {
                reply: MutationReply { asked, ..reply },
                written,
                last_allocated,
            });
        }
        Err(Abort::Refused(errno)) => MutationReply { asked, ..refused(errno) },
        Err(Abort::Reserved) => MutationReply { is_reserved: true, ..refused(Errno::EDQUOT) },
        Err(Abort::Remote(_)) => MutationReply { asked, ..refused(Errno::EXDEV) },
        // The mount retries these, so `asked` stays unset.
        Err(Abort::Delegated(ino)) => MutationReply { delegated: ino.0, ..refused(Errno::EBUSY) },
        Err(Abort::Locked(held_by)) => MutationReply { held_by, ..refused(Errno::EBUSY) },
        Err(Abort::Read(error)) => return Err(error),
    };
    Ok(Outcome { reply, ..Outcome::default() })
}
