//! Batches: a mount's concurrent mutations share one log command. Each mutation is atomic and sees
//! the writes of those before it.

use std::{io, iter};

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::DELEGATED_INODES;
use curve_wire::proto::{Mutation, MutationReply, mutation::Kind};

use crate::holds::Usable;
use crate::transaction::{Records, Stop, Written};
use crate::{Errno, Key, attributes, delegation, intents};

/// The result of a command.
#[derive(Default)]
pub struct Outcome {
    pub answer: MutationReply,
    pub written: Written,
    /// The last number allocated to an inode or an intent.
    pub last_made: Option<Ino>,
}

/// The stored records, overlaid with the batch's earlier writes.
struct Changed<'a> {
    records: &'a dyn Records,
    written: &'a Written,
}

impl Records for Changed<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Stop> {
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
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Stop>> + '_> {
        Box::new(iter::once(Err(Errno::EINVAL.into())))
    }
}

/// Computes the outcome of a mutation or a batch without storing anything. `next_ino` is the first
/// free inode number. Fails only if records cannot be read.
pub fn carry_out_all(records: &dyn Records, change: Mutation, fresh: Ino) -> io::Result<Outcome> {
    let Mutation { now_ns, session, kind, .. } = change;
    let Some(Kind::All(all)) = kind else {
        return carry_out_one(records, Mutation { kind, done: None, ..change }, fresh);
    };
    let (mut done, mut fresh) = (Outcome::default(), fresh);
    // Write-backs stay in order: once one must be retried, so must all later ones.
    let mut stopped: Option<MutationReply> = None;
    // Each mutation gets its own timestamp, because kernels detect changes by comparing times.
    for (change, now_ns) in all.changes.into_iter().zip(now_ns..) {
        let change = Mutation { now_ns, session, silent: 0, ..change };
        let is_done = change.done.is_some();
        if let Some(answer) = stopped.as_ref().filter(|_| is_done) {
            done.answer.answers.push(answer.clone());
            continue;
        }
        let before = Changed { records, written: &done.written };
        let Outcome { answer, written, last_made } = follow_one(&before, change, fresh)?;
        if is_done && answer.is_put_off() {
            stopped = Some(answer.clone());
        }
        if let Some(made) = last_made {
            done.last_made = last_made;
            fresh = Ino(made.0 + 1);
        }
        done.written.extend(written);
        done.answer.answers.push(answer);
    }
    Ok(done)
}

/// Executes a mutation of a batch, deduplicating write-backs.
fn follow_one(records: &dyn Records, change: Mutation, fresh: Ino) -> io::Result<Outcome> {
    let (session, partition) = (change.session, fresh.partition());
    let Some(done) = change.done else { return carry_out_one(records, change, fresh) };
    let told = found(delegation::told(records, partition, session))?.unwrap_or_default();
    if let Some(errno) = told.errno_of(done.number) {
        let usable = Usable::new(records, Vec::new());
        let changed = usable.and_then(|usable| attributes(&usable, Ino(done.ino)));
        let changed = found(changed)?.into_iter().collect();
        let asked = change.asked;
        let answer = MutationReply { errno, asked, changed, ..MutationReply::default() };
        return Ok(Outcome { answer, ..Outcome::default() });
    }
    let mut outcome = carry_out_one(records, change, fresh)?;
    if !outcome.answer.is_put_off() {
        let told = told.note(done.number, outcome.answer.errno);
        told.write(&mut outcome.written, partition, session);
    }
    Ok(outcome)
}

/// Maps every failure but a read error to `None`: the record is absent or inaccessible.
fn found<T>(result: Result<T, Stop>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(Stop::Read(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

fn carry_out_one(records: &dyn Records, change: Mutation, fresh: Ino) -> io::Result<Outcome> {
    // Background scans cover only partitions that have allocated a number, and a lock may be the
    // only thing that ever happens in this one.
    let takes_number = matches!(change.kind, Some(Kind::Hold(_)));
    let asked = change.asked;
    let refused =
        |errno: Errno| MutationReply { errno: errno.0 as u32, ..MutationReply::default() };
    let answer = match intents::carry_out(records, change, fresh) {
        // Not final: leave `asked` unset, so that a resumed mount does not take this for the
        // result.
        Ok((answer, written)) if answer.intent != 0 => {
            let last_made = (answer.intent == fresh.0).then_some(fresh);
            return Ok(Outcome { answer, written, last_made });
        }
        Ok((answer, written)) => {
            let last_made = match answer.first_inode {
                0 => (takes_number || written.contains_key(&Key::Inode(fresh))).then_some(fresh),
                first => Some(Ino(first + DELEGATED_INODES - 1)),
            };
            return Ok(Outcome { answer: MutationReply { asked, ..answer }, written, last_made });
        }
        Err(Stop::Refused(errno)) => MutationReply { asked, ..refused(errno) },
        Err(Stop::Elsewhere(_)) => MutationReply { asked, ..refused(Errno::EXDEV) },
        // The mount retries these, so `asked` stays unset.
        Err(Stop::Delegated(ino)) => MutationReply { delegated: ino.0, ..refused(Errno::EBUSY) },
        Err(Stop::Held(held_by)) => MutationReply { held_by, ..refused(Errno::EBUSY) },
        Err(Stop::Read(error)) => return Err(error),
    };
    Ok(Outcome { answer, ..Outcome::default() })
}
