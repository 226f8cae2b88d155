//! Directories that are delegated to a session: it makes, renames and removes files there at once, and says so
//! later. Others are told nothing of such a directory and change nothing in it before it was given back, or taken
//! from a session that is silent.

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

/// Delegates a directory to the session that asks.
pub fn begin(t: &mut Transaction<'_>, directory: Ino) -> Result<(), Stop> {
    let mut inode = t.directory(directory)?;
    if inode.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    // Whoever makes a file at once knows neither what it inherits nor whether there may be one more.
    if inode.has_xattrs || !quota::takes_any_inode(t, inode.quota)? {
        return Err(Errno::EOPNOTSUPP.into());
    }
    inode.delegated = t.records().session();
    t.put_inode(directory, &inode)
}

/// Gives a directory back, or takes it from a session that is silent. Does nothing if that has not got it.
pub fn end(t: &mut Transaction<'_>, directory: Ino, silent: u64) -> Result<(), Stop> {
    let holder = if silent == 0 { t.records().session() } else { silent };
    let inode: Option<Inode> = t.get(Key::Inode(directory))?;
    match inode.filter(|inode| inode.delegated == holder) {
        Some(inode) => t.put_inode(directory, &Inode { delegated: 0, ..inode }),
        None => Ok(()),
    }
}

/// The session that has a directory.
pub fn holder(records: &dyn Records, directory: Ino) -> Result<Option<SessionId>, Stop> {
    let inode: Option<Inode> = Transaction::new(records).get(Key::Inode(directory))?;
    Ok(inode.map(|inode| SessionId(inode.delegated)).filter(|session| session.0 != 0))
}

fn told_key(partition: u16, session: u64) -> Key {
    Key::Told(of_partition(partition), session)
}

/// What a session has told of changes that it had made.
pub fn told(records: &dyn Records, partition: u16, session: u64) -> Result<Told, Stop> {
    let told = Transaction::new(records).get(told_key(partition, session))?;
    Ok(told.unwrap_or_default())
}

impl Told {
    /// What the session is answered if it has told of a change before: the outcome is not changed by that.
    pub fn errno_of(&self, number: u64) -> Option<u32> {
        let is_refused = self.refused.contains(&number);
        (number <= self.number).then_some(if is_refused { Errno::ESTALE.0 as u32 } else { 0 })
    }

    /// With the next change. Only those that were sent together may come again.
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

/// It has ended.
pub fn forget(t: &mut Transaction<'_>, partition: u16, session: u64) {
    t.put::<Told>(told_key(partition, session), None);
}

/// Makes a change that the session has made already. `fresh` is the first number that nobody has got.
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
    // By the clock here: what has lost its name may be open.
    unnamed::keep(t, change.now_ns, &[done.ino])?;
    // Of the directory, the session knows more.
    let (changed, exceeds_quota) = (vec![t.inode(ino)?.attributes(ino)], t.exceeds_quota);
    let answer = MutationReply { changed, exceeds_quota, ..MutationReply::default() };
    Ok((answer, all.into_written()))
}

/// Refuses what was done to an inode whose name is another one's by now: the directory was taken from the session.
fn check_name_of(t: &Transaction<'_>, directory: u64, name: &[u8], ino: Ino) -> Result<(), Stop> {
    t.directory(Ino(directory))?;
    match t.entry(Ino(directory), name)? {
        Some(entry) if entry.ino() == ino => Ok(()),
        _ => Err(Errno::ESTALE.into()),
    }
}
