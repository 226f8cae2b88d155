//! Delegations of directories and files. The owning session changes the inode locally, along with
//! the files that it creates in it, and writes the mutations back later. Other sessions can neither
//! read nor modify it until the delegation is returned, or revoked from an unresponsive owner.

use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::file::mutation::{Kind, Mutation, Output, Response, WriteBack};
use curve_api::proto::WriteFile;
use curve_types::{Ino, SessionId};
use prost::Message;

use crate::ops::data::content;
use crate::ops::data::content::is_within_skew;
use crate::ops::inodes::{make, set_attributes};
use crate::ops::transaction::Transaction;
use crate::ops::{file_locks, namespace, orphans, quota};
use crate::record::access::{Abort, Records, WriteSet};
use crate::record::key::of_partition;
use crate::record::{Inode, TYPE, WriteBackProgress};
use crate::{Errno, Key};

/// The room that an inode quota must have: the inode numbers that come with a delegation.
const INODES_ROOM_MIN: i64 = 4096;

/// Delegates a directory or a regular file to the requesting session.
pub fn begin(t: &mut Transaction<'_>, ino: Ino, allows_inode_quota: bool) -> Result<(), Abort> {
    let mut inode = t.inode(ino)?;
    if !matches!(inode.mode & TYPE, libc::S_IFDIR | libc::S_IFREG) {
        return Err(Errno::ENOTDIR.into());
    }
    if inode.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    // A mount that creates files locally can neither apply default ACLs nor enforce inode quotas.
    let room = allows_inode_quota.then_some(INODES_ROOM_MIN);
    if inode.has_xattrs || !quota::has_inodes(t, inode.quota, room)? {
        return Err(Errno::EOPNOTSUPP.into());
    }
    inode.delegated = t.records().session();
    t.put_inode(ino, &inode)
}

/// Ends the delegation of a session. Does nothing if that is not the owner.
pub fn end(t: &mut Transaction<'_>, directory: Ino, owner: u64) -> Result<(), Abort> {
    let inode: Option<Inode> = t.get(Key::Inode(directory))?;
    match inode.filter(|inode| inode.delegated == owner) {
        Some(inode) => t.put_inode(directory, &Inode { delegated: 0, ..inode }),
        None => Ok(()),
    }
}

/// The session that a directory is delegated to.
pub fn owner(records: &dyn Records, directory: Ino) -> Result<Option<SessionId>, Abort> {
    let inode: Option<Inode> = Transaction::new(records).get(Key::Inode(directory))?;
    Ok(inode.map(|inode| SessionId(inode.delegated)).filter(|session| session.0 != 0))
}

fn progress_key(partition: u16, session: u64) -> Key {
    Key::WriteBackProgress(of_partition(partition), session)
}

/// Loads a session's write-back progress.
pub fn progress(
    records: &dyn Records,
    partition: u16,
    session: u64,
) -> Result<WriteBackProgress, Abort> {
    let progress = Transaction::new(records).get(progress_key(partition, session))?;
    Ok(progress.unwrap_or_default())
}

impl WriteBackProgress {
    /// Returns the result for a duplicate write-back, or `None` if `number` is new. A write-back
    /// that failed keeps failing.
    pub fn result_of(&self, number: u64) -> Option<Result<(), Errno>> {
        let is_refused = self.refused.contains(&number);
        (number <= self.number).then_some(if is_refused { Err(Errno::ESTALE) } else { Ok(()) })
    }

    /// Records the next write-back. Only the last batch can be resent, so older failures are
    /// dropped.
    pub fn record(mut self, number: u64, has_failed: bool) -> Self {
        assert!(self.number < number, "write-back {number} is a duplicate");
        self.number = number;
        self.refused.retain(|refused| number - refused < BATCH_MUTATIONS_MAX as u64);
        self.refused.extend(has_failed.then_some(number));
        self
    }

    pub fn write(&self, written: &mut WriteSet, partition: u16, session: u64) {
        written.insert(progress_key(partition, session), Some(self.encode_to_vec()));
    }
}

/// Removes the write-back progress of a session that has ended.
pub fn forget(t: &mut Transaction<'_>, partition: u16, session: u64) {
    t.put::<WriteBackProgress>(progress_key(partition, session), None);
}

/// Applies a mutation that the session has already completed locally. `next_ino` is the first
/// unallocated inode number.
pub fn apply_write_back(
    records: &dyn Records,
    mutation: Mutation,
    write_back: &WriteBack,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let WriteBack { ino, at_ns, skips_recall, .. } = *write_back;
    let mut all = Transaction::new(records);
    let t = &mut all;
    file_locks::check_session(t, next_ino.partition(), mutation.session)?;
    t.ignores_quotas = true;
    let now = if is_within_skew(mutation.now_ns, at_ns) { at_ns } else { mutation.now_ns };
    let suspended = if skips_recall { suspend_for_file(t, ino)? } else { 0 };
    match mutation.kind {
        Kind::Make(request) => {
            let has_number =
                ino.partition() == next_ino.partition() && ino.number() < next_ino.number();
            if !has_number || t.get::<Inode>(Key::Inode(ino))?.is_some() {
                return Err(Errno::EINVAL.into());
            }
            make(t, now, request, ino)
        }
        Kind::Unlink(request) => {
            check_name_of(t, request.parent, &request.name, ino)?;
            namespace::unlink(t, now, &request)
        }
        Kind::Rmdir(request) => {
            check_name_of(t, request.parent, &request.name, ino)?;
            namespace::rmdir(t, now, &request)
        }
        Kind::Rename(request) if request.parent == request.new_parent => {
            check_name_of(t, request.parent, &request.name, ino)?;
            namespace::rename(t, now, request)
        }
        Kind::Write(request) if request.ino == ino.0 => {
            check_unwritten(t, &request)?;
            content::write(t, now, mutation.session, request).map(drop)
        }
        Kind::SetAttributes(request) if request.ino == ino.0 => {
            check_unchanged(t, write_back)?;
            set_attributes(t, now, &request)
        }
        _ => Err(Errno::EINVAL.into()),
    }?;
    // The inode may be an open orphan now. Start its keep-alive from the server's clock.
    orphans::keep_alive(t, mutation.now_ns, &[ino.0])?;
    // Omit the directory: the session's own copy of its attributes is newer.
    let changed = vec![t.inode(ino)?.attributes(ino)];
    let mut output = Output::default();
    output.exceeds_quota = t.exceeds_quota;
    if suspended != 0 && changed[0].links > 0 {
        t.put_inode(ino, &Inode { delegated: suspended, ..t.inode(ino)? })?;
    }
    orphans::debug_assert_recorded(t);
    Ok((Response::applied(changed, output), all.into_write_set()))
}

/// Lifts another session's delegation of a regular file. Returns that session, or 0.
///
/// The delegation takes effect only once the directory's owner has dropped the file from its cache,
/// so a queued rename or removal precedes all changes under it. A recall could deadlock: its owner
/// must flush its own queue first, which may be waiting for a file of this session.
fn suspend_for_file(t: &mut Transaction<'_>, ino: Ino) -> Result<u64, Abort> {
    let inode = t.stored_inode(ino)?;
    let owner = inode.delegated;
    if inode.is_directory() || owner == 0 || owner == t.records().session() {
        return Ok(0);
    }
    t.put_inode(ino, &Inode { delegated: 0, ..inode })?;
    Ok(owner)
}

/// A write-back only extends its file, so data in its range was written after a revocation.
fn check_unwritten(t: &Transaction<'_>, request: &WriteFile) -> Result<(), Abort> {
    for new in &request.slices {
        if content::part_at(t, Ino(request.ino), new.at)?
            .iter()
            .any(|old| old.clip(new.at..new.end()).is_some())
        {
            return Err(Errno::ESTALE.into());
        }
    }
    Ok(())
}

/// Fails if the delegation was revoked and the inode has a later change.
fn check_unchanged(t: &Transaction<'_>, write_back: &WriteBack) -> Result<(), Abort> {
    let delegation = write_back.delegation.unwrap_or(Ino(0));
    let is_stale = t.inode(write_back.ino)?.changed_ns > write_back.at_ns
        && owner(t.records(), delegation)? != Some(SessionId(t.records().session()));
    if is_stale { Err(Errno::ESTALE.into()) } else { Ok(()) }
}

/// Fails if the name now refers to another inode, which can happen after a revocation.
fn check_name_of(t: &Transaction<'_>, directory: u64, name: &[u8], ino: Ino) -> Result<(), Abort> {
    t.directory(Ino(directory))?;
    match t.entry(Ino(directory), name)? {
        Some(entry) if entry.ino() == ino => Ok(()),
        _ => Err(Errno::ESTALE.into()),
    }
}
