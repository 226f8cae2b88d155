//! Batches: a mount's concurrent mutations share one log command. Each mutation is atomic and sees
//! the writes of those before it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::{io, iter};

use bytes::Bytes;
use curve_api::file::mutation::{Failure, Kind, Mutation, Response};
use curve_api::file::{Conflict, IntentId};
use curve_types::Ino;

use crate::apply::two_phase;
use crate::ops::delegation;
use crate::ops::record_locks::RecordView;
use crate::record::access::{Abort, Records, WriteSet};
use crate::{Errno, Key, attributes};

/// The result of a command.
pub struct Outcome {
    pub response: Response,
    pub written: WriteSet,
    /// The last number allocated to an inode or an intent.
    pub last_allocated: Option<Ino>,
}

impl Outcome {
    fn without_effect(response: Response) -> Self {
        Self { response, written: WriteSet::new(), last_allocated: None }
    }
}

/// The stored records, overlaid with the batch's earlier writes.
struct BatchView<'a> {
    records: &'a dyn Records,
    written: WriteSet,
    /// Stored records that the batch has read. Most of its mutations read the same ones.
    read: RefCell<BTreeMap<Key, Option<Bytes>>>,
}

impl Records for BatchView<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        if let Some(record) = self.written.get(&key) {
            return Ok(record.clone().map(Bytes::from));
        }
        match self.read.borrow_mut().entry(key) {
            Entry::Occupied(record) => Ok(record.get().clone()),
            Entry::Vacant(unread) => Ok(unread.insert(self.records.get(key)?).clone()),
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
    let Kind::Batch(members) = mutation.kind else {
        return execute_one(records, Mutation { write_back: None, ..mutation }, next_ino);
    };
    let mut responses = Vec::with_capacity(members.len());
    let mut view = BatchView { records, written: WriteSet::new(), read: RefCell::default() };
    let mut last_allocated: Option<Ino> = None;
    // Write-backs stay in order: once one must be retried, so must all later ones.
    let mut conflict = None;
    // Each mutation gets its own timestamp, because kernels detect changes by comparing times.
    for (member, now_ns) in members.into_iter().zip(mutation.now_ns..) {
        let member = Mutation { now_ns, session: mutation.session, expired: None, ..member };
        let is_write_back = member.write_back.is_some();
        if let Some(conflict) = conflict.filter(|_| is_write_back) {
            responses.push(Response::failed(Failure::Conflict(conflict)));
            continue;
        }
        let next_ino = last_allocated.map_or(next_ino, |last| Ino(last.0 + 1));
        let outcome = execute_once(&view, member, next_ino)?;
        if is_write_back {
            conflict = outcome.response.conflict();
        }
        last_allocated = outcome.last_allocated.or(last_allocated);
        view.written.extend(outcome.written);
        responses.push(outcome.response);
    }
    let response = Response::applied(Vec::new(), responses);
    Ok(Outcome { response, written: view.written, last_allocated })
}

/// Executes a mutation of a batch, deduplicating write-backs.
fn execute_once(records: &dyn Records, mutation: Mutation, next_ino: Ino) -> io::Result<Outcome> {
    let Some(write_back) = mutation.write_back else {
        return execute_one(records, mutation, next_ino);
    };
    let session = mutation.session;
    let partition = next_ino.partition();
    let progress = found(delegation::progress(records, partition, session))?.unwrap_or_default();
    if let Some(result) = progress.result_of(write_back.number) {
        let view = RecordView::new(records, Vec::new());
        let changed = found(view.and_then(|view| attributes(&view, write_back.ino)))?;
        let response = match result {
            Ok(()) => Response::applied(Vec::new(), ()),
            Err(errno) => Response::failed(Failure::Refused(errno.0)),
        };
        let changed = Vec::from_iter(changed);
        let response = Response { request_id: mutation.request_id, changed, ..response };
        return Ok(Outcome::without_effect(response));
    }
    let mut outcome = execute_one(records, mutation, next_ino)?;
    if outcome.response.conflict().is_none() {
        let progress = progress.record(write_back.number, outcome.response.result.is_err());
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
    // Background scans cover only partitions that have allocated a number, and a lock or a snapshot
    // may be the only thing that ever happens in this one. A new snapshot needs one as its id.
    let takes_number = matches!(
        mutation.kind,
        Kind::LockRecords(..) | Kind::BeginSnapshot | Kind::PrepareSnapshot(_)
    );
    let request_id = mutation.request_id;
    let (mut response, written) = match two_phase::execute(records, mutation, next_ino) {
        Ok(executed) => executed,
        Err(abort) => (Response::failed(failure(abort)?), WriteSet::new()),
    };
    // The mount retries after any other result, so a resumed mount must not take it for the last.
    if matches!(response.result, Ok(_) | Err(Failure::Refused(_))) {
        response.request_id = request_id;
    }
    let last_allocated = match &response.result {
        Ok(output) => match output.inode_numbers() {
            Some(numbers) => Some(Ino(numbers.range().end - 1)),
            None => {
                (takes_number || written.contains_key(&Key::Inode(next_ino))).then_some(next_ino)
            }
        },
        Err(Failure::NeedsRemote { intent, .. }) => (intent.0 == next_ino.0).then_some(next_ino),
        Err(_) => None,
    };
    Ok(Outcome { response, written, last_allocated })
}

/// Fails if records could not be read.
fn failure(abort: Abort) -> io::Result<Failure> {
    Ok(match abort {
        Abort::Refused(errno) => Failure::Refused(errno.0),
        Abort::Reserved => Failure::QuotaReserved,
        // A write-back, or a step of a two-phase commit, cannot begin an intent.
        Abort::Remote(_) => Failure::Refused(Errno::EXDEV.0),
        Abort::Delegated(ino) => Failure::Conflict(Conflict::Delegated(ino)),
        Abort::Locked(intent) => Failure::Conflict(Conflict::Locked(IntentId(intent))),
        Abort::Read(error) => return Err(error),
    })
}
