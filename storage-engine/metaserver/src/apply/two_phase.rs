//! Cross-partition mutations: two-phase locking, and two-phase commit with presumed abort (Mohan,
//! Lindsay, Obermarck 1986). Each step is a command in one partition's log; the mount relays the
//! messages.
//!
//! 1. The coordinating partition logs an *intent* and replies with the remote keys it needs.
//! 2. The participants lock those records (`record_locks`). The mount resends the mutation with
//!    their values; the coordinator may ask for more.
//! 3. The coordinator executes the mutation as if all records were local, and stores the remote
//!    writes in the intent. This is the commit point.
//! 4. The participants apply the writes and unlock. The intent is deleted.
//!
//! Any client may resolve an intent: before step 3 that aborts it permanently, afterwards the
//! client performs step 4. Everything a mutation reads stays unchanged until step 3, so mutations
//! are serializable: two renames cannot create a cycle.

use std::collections::BTreeSet;

use bytes::Bytes;
use curve_api::file::IntentId;
use curve_api::file::mutation::{self as protocol, Failure, Kind, Mutation, Output, Response};
use curve_api::proto::{FileRecord, IntentRecords};
use curve_types::Ino;
use prost::Message;

use crate::Key;
use crate::apply::mutation;
use crate::ops::record_locks::{self, RecordView};
use crate::ops::transaction::Transaction;
use crate::ops::{delegation, orphans};
use crate::record::Intent;
use crate::record::access::{Abort, Records, WriteSet, malformed};
use crate::record::key::of_partition;
use crate::snapshots::preserve::{Step, preserve};

/// Intents per reply.
const UNFINISHED_MAX: usize = 1024;

fn key(intent: u64) -> Key {
    Key::Intent(of_partition(Ino(intent).partition()), Ino(intent).number())
}

/// Computes one mutation's writes to this partition. `next_ino` numbers a new inode or intent.
pub fn execute(
    records: &dyn Records,
    mut mutation: Mutation,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let mut t = Transaction::new(records);
    let step =
        if matches!(mutation.kind, Kind::LockRecords(..)) { Step::Lock } else { Step::Finish };
    let now = mutation.now_ns;
    let output: Output = match mutation.kind {
        Kind::LockRecords(intent, keys) => {
            protocol::Records(record_locks::lock(&mut t, now, intent.0, keys)?).into()
        }
        Kind::ReleaseRecords(intent, writes) => {
            record_locks::release(&mut t, intent.0, writes)?.into()
        }
        Kind::ResolveIntent(intent) => protocol::Records(resolve(&mut t, intent.0)?).into(),
        Kind::ForgetIntent(intent) => forget(&mut t, intent.0)?.into(),
        _ => {
            return match mutation.intent.take() {
                None => begin(records, mutation, next_ino),
                Some(intent) => decide(records, mutation, intent),
            };
        }
    };
    let written = preserve(records, now, step, t.into_write_set())?;
    Ok((Response::applied(Vec::new(), output), written))
}

/// Executes the mutation and returns its writes to all partitions.
fn attempt(
    records: &dyn Records,
    remote: Vec<FileRecord>,
    mutation: Mutation,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let view = RecordView::new(records, remote)?;
    let target = match &mutation.kind {
        Kind::Write(request) => Some(request.ino),
        Kind::Allocate(request) => Some(request.ino),
        Kind::SetAttributes(request) => Some(request.ino),
        _ => None,
    };
    let now = mutation.now_ns;
    let (mut response, written) = match mutation.write_back {
        Some(write_back) => delegation::apply_write_back(&view, mutation, &write_back, next_ino),
        None => mutation::execute(&view, mutation, next_ino),
    }?;
    let written = preserve(records, now, Step::Mutation, written)?;
    view.check_written(&written)?;
    if let (Some(ino), Ok(output)) = (target, &mut response.result) {
        output.before = Some(crate::attributes(&view, Ino(ino))?.version());
    }
    Ok((response, written))
}

/// First attempt. Nearly all mutations are local and finish here; the others get an intent.
fn begin(
    records: &dyn Records,
    mutation: Mutation,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let Mutation { now_ns: since_ns, write_back, .. } = mutation;
    match attempt(records, Vec::new(), mutation, next_ino) {
        Err(Abort::Remote(keys)) if write_back.is_none() => {
            let intent = Intent { since_ns, decided: None }.encode_to_vec();
            Ok((needs(next_ino.0, keys), [(key(next_ino.0), Some(intent))].into()))
        }
        outcome => outcome,
    }
}

fn decide(
    records: &dyn Records,
    mutation: Mutation,
    protocol::Intent { id: IntentId(intent), remote_records }: protocol::Intent,
) -> Result<(Response, WriteSet), Abort> {
    let Some(Intent { since_ns, decided: None }) = Transaction::new(records).get(key(intent))?
    else {
        return Err(Abort::Locked(intent));
    };
    let (mut response, written) = match attempt(records, remote_records, mutation, Ino(intent)) {
        Err(Abort::Remote(keys)) => return Ok((needs(intent, keys), WriteSet::new())),
        outcome => outcome?,
    };
    let (mut written, remote): (WriteSet, WriteSet) =
        written.into_iter().partition(|(key, _)| key.ino().partition() == records.partition());
    let records = remote.into_iter().map(|(key, value)| key.to_record(value.map(Bytes::from)));
    let remote = IntentRecords { intent, records: records.collect() };
    let decided = Some(remote.encode_to_vec().into());
    written.insert(key(intent), Some(Intent { since_ns, decided }.encode_to_vec()));
    if let Ok(output) = &mut response.result {
        output.records = remote.records;
    }
    Ok((response, written))
}

fn forget(t: &mut Transaction<'_>, intent: u64) -> Result<(), Abort> {
    t.require([key(intent)])?;
    t.put::<Intent>(key(intent), None);
    Ok(())
}

fn needs(intent: u64, keys: Vec<Key>) -> Response {
    // The mutation often unlinks the inode it needs, so request its orphan record up front.
    let with_it = keys.iter().filter(|key| matches!(key, Key::Inode(_)));
    let mut all: BTreeSet<Key> = with_it.map(|key| orphans::key(key.ino())).collect();
    all.extend(keys);
    let keys = all.iter().map(|key| key.to_record(None)).collect();
    Response::failed(Failure::NeedsRemote { intent: IntentId(intent), keys })
}

/// Returns the remote writes of a committed intent. An undecided intent is aborted and has none.
fn resolve(t: &mut Transaction<'_>, intent: u64) -> Result<Vec<FileRecord>, Abort> {
    let key = key(intent);
    let Some(decided) = t.get::<Intent>(key)?.and_then(|intent| intent.decided) else {
        t.put::<Intent>(key, None);
        return Ok(Vec::new());
    };
    Ok(IntentRecords::decode(decided).map_err(|error| malformed(key, &error))?.records)
}

/// Lists intents that this partition has coordinated, or locked records for, since `since_ns` or
/// earlier. The list may be incomplete.
pub fn unfinished(records: &dyn Records, since_ns: i64) -> Result<Vec<u64>, Abort> {
    let t = Transaction::new(records);
    let locks = record_locks::all(&t)?.into_iter().filter(|lock| lock.since_ns <= since_ns);
    let mut found: Vec<u64> = locks.map(|lock| lock.intent).collect();
    for own in t.range::<Intent>(key(of_partition(t.partition()).0)).take(UNFINISHED_MAX) {
        let (number, intent) = own?;
        found.extend((intent.since_ns <= since_ns).then_some(Ino::new(t.partition(), number).0));
    }
    Ok(found)
}
