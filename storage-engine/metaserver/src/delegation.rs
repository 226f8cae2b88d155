//! Directory delegations. The owning session creates, renames and removes entries locally and
//! writes the mutations back later. Other sessions can neither read nor modify the directory until
//! the delegation is returned, or revoked from an unresponsive owner.

use curve_types::{Ino, SessionId};
use curve_wire::file::TOGETHER_MAX;
use curve_wire::proto::{Done, Mutation, MutationReply, mutation::Kind};
use prost::Message;

use crate::change::make;
use crate::content::is_near;
use crate::key::of_partition;
use crate::record::{Inode, Told};
use crate::transaction::{Records, Stop, Transaction, Written};
use crate::{Errno, Key, locks, names, quota, unnamed};

/// Delegates a directory to the requesting session.
pub fn begin(t: &mut Transaction<'_>, directory: Ino) -> Result<(), Stop> {
    let mut inode = t.directory(directory)?;
    if inode.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    // A mount that creates files locally can neither apply default ACLs nor enforce inode quotas.
    if inode.has_xattrs || !quota::takes_any_inode(t, inode.quota)? {
        return Err(Errno::EOPNOTSUPP.into());
    }
    inode.delegated = t.records().session();
    t.put_inode(directory, &inode)
}

/// Ends the delegation of the requesting session or, if `silent` is nonzero, revokes that
/// session's. Does nothing if the session is not the owner.
pub fn end(t: &mut Transaction<'_>, directory: Ino, silent: u64) -> Result<(), Stop> {
    let holder = if silent == 0 { t.records().session() } else { silent };
    let inode: Option<Inode> = t.get(Key::Inode(directory))?;
    match inode.filter(|inode| inode.delegated == holder) {
        Some(inode) => t.put_inode(directory, &Inode { delegated: 0, ..inode }),
        None => Ok(()),
    }
}

/// The session that a directory is delegated to.
pub fn holder(records: &dyn Records, directory: Ino) -> Result<Option<SessionId>, Stop> {
    let inode: Option<Inode> = Transaction::new(records).get(Key::Inode(directory))?;
    Ok(inode.map(|inode| SessionId(inode.delegated)).filter(|session| session.0 != 0))
}

fn told_key(partition: u16, session: u64) -> Key {
    Key::Told(of_partition(partition), session)
}

/// Loads a session's write-back progress.
pub fn told(records: &dyn Records, partition: u16, session: u64) -> Result<Told, Stop> {
    let told = Transaction::new(records).get(told_key(partition, session))?;
    Ok(told.unwrap_or_default())
}

impl Told {
    /// Returns the result for a duplicate write-back, or `None` if `number` is new. A write-back
    /// that failed keeps failing.
    pub fn errno_of(&self, number: u64) -> Option<u32> {
        let is_refused = self.refused.contains(&number);
        (number <= self.number).then_some(if is_refused { Errno::ESTALE.0 as u32 } else { 0 })
    }

    /// Records the next write-back. Only the last batch can be resent, so older failures are
    /// dropped.
    pub fn note(mut self, number: u64, errno: u32) -> Self {
        self.number = number;
        self.refused.retain(|refused| number - refused < TOGETHER_MAX as u64);
        self.refused.extend((errno != 0).then_some(number));
        self
    }

    pub fn write(&self, written: &mut Written, partition: u16, session: u64) {
        written.insert(told_key(partition, session), Some(self.encode_to_vec()));
    }
}

/// Removes the write-back progress of a session that has ended.
pub fn forget(t: &mut Transaction<'_>, partition: u16, session: u64) {
    t.put::<Told>(told_key(partition, session), None);
}

/// Applies a mutation that the session has already completed locally. `next_ino` is the first
/// unallocated inode number.
pub fn follow(
    records: &dyn Records,
    change: Mutation,
    done: &Done,
    fresh: Ino,
) -> Result<(MutationReply, Written), Stop> {
    let (mut all, ino, now) = (Transaction::new(records), Ino(done.ino), change.now_ns);
    let t = &mut all;
    locks::check_session(t, fresh.partition(), change.session)?;
    t.ignores_quotas = true;
    let now = if is_near(now, done.at_ns) { done.at_ns } else { now };
    match change.kind.ok_or(Errno::EINVAL)? {
        Kind::Make(asked) => {
            let has_number = ino.partition() == fresh.partition() && ino.number() < fresh.number();
            if !has_number || t.get::<Inode>(Key::Inode(ino))?.is_some() {
                return Err(Errno::EINVAL.into());
            }
            make(t, now, asked, ino)
        }
        Kind::Unlink(asked) => {
            check_name_of(t, asked.parent, &asked.name, ino)?;
            names::unlink(t, now, &asked)
        }
        Kind::Rmdir(asked) => {
            check_name_of(t, asked.parent, &asked.name, ino)?;
            names::rmdir(t, now, &asked)
        }
        Kind::Rename(asked) if asked.parent == asked.new_parent => {
            check_name_of(t, asked.parent, &asked.name, ino)?;
            names::rename(t, now, asked)
        }
        _ => Err(Errno::EINVAL.into()),
    }?;
    // The inode may be an open orphan now. Start its keep-alive from the server's clock.
    unnamed::keep(t, change.now_ns, &[done.ino])?;
    // Omit the directory: the session's own copy of its attributes is newer.
    let (changed, exceeds_quota) = (vec![t.inode(ino)?.attributes(ino)], t.exceeds_quota);
    let answer = MutationReply { changed, exceeds_quota, ..MutationReply::default() };
    Ok((answer, all.into_written()))
}

/// Fails if the name now refers to another inode, which can happen after a revocation.
fn check_name_of(t: &Transaction<'_>, directory: u64, name: &[u8], ino: Ino) -> Result<(), Stop> {
    t.directory(Ino(directory))?;
    match t.entry(Ino(directory), name)? {
        Some(entry) if entry.ino() == ino => Ok(()),
        _ => Err(Errno::ESTALE.into()),
    }
}
