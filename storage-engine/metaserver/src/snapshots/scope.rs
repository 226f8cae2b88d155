//! Which snapshots can see an inode. A snapshot covers the tree of a quota directory, its *scope*,
//! and no rename or link leaves a quota, so an inode's scopes are its enclosing quotas.

use curve_types::Ino;

use crate::Key;
use crate::ops::quota::{self, NESTED_MAX};
use crate::ops::transaction::Transaction;
use crate::record::access::Abort;
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Inode, Quota, Scope};

/// The scope that every snapshot belongs to, besides its own.
pub const ANY: u64 = 0;

fn key(t: &Transaction<'_>, directory: u64) -> Key {
    Key::Scope(of_partition(t.partition()), directory)
}

/// The epochs of a scope's snapshots, in ascending order.
pub fn epochs(t: &Transaction<'_>, directory: u64) -> Result<Vec<u64>, Abort> {
    Ok(t.get::<Scope>(key(t, directory))?.unwrap_or_default().epochs)
}

pub fn add(t: &mut Transaction<'_>, directory: u64, epoch: u64) -> Result<(), Abort> {
    for scope in [directory, ANY] {
        let mut epochs = epochs(t, scope)?;
        epochs.push(epoch);
        t.put(key(t, scope), Some(&Scope { epochs }));
    }
    Ok(())
}

pub fn remove(t: &mut Transaction<'_>, directory: u64, epoch: u64) -> Result<(), Abort> {
    for scope in [directory, ANY] {
        let mut epochs = epochs(t, scope)?;
        if epochs.extract_if(.., |other| *other == epoch).count() > 0 {
            t.put(key(t, scope), (!epochs.is_empty()).then_some(&Scope { epochs }));
        }
    }
    Ok(())
}

/// The epoch of the newest snapshot of these scopes that is not after `death`; 0 if there is none.
/// It sees every version that died then and was born before it.
pub fn newest(t: &Transaction<'_>, scopes: &[u64], death: u64) -> Result<u64, Abort> {
    let mut newest = 0;
    for scope in scopes {
        let last = epochs(t, *scope)?.into_iter().rfind(|epoch| *epoch <= death);
        newest = newest.max(last.unwrap_or(0));
    }
    Ok(newest)
}

/// The scopes of an inode. Reads only this partition.
pub fn of(t: &Transaction<'_>, inode: &Inode) -> Result<Vec<u64>, Abort> {
    let (mut scopes, mut next) = (vec![Ino::ROOT.0], inode.quota);
    while next > Ino::ROOT.0 && scopes.len() <= NESTED_MAX {
        scopes.push(next);
        let share = match t.get::<Quota>(quota::key(t.partition(), Ino(next)))? {
            None => t.get(VersionKey::removed_quota(Ino(next)).stored_in(t.partition()))?,
            found => found,
        };
        match share {
            Some(Quota { outer, .. }) => next = outer,
            // A directory is charged in the partition that created it, which may be another one.
            None if inode.is_directory() => return Ok(vec![ANY]),
            // The quota was removed before any snapshot that still exists.
            None => break,
        }
    }
    Ok(scopes)
}

/// Whether a snapshot of `directory` may see an inode that has these scopes.
pub fn includes(scopes: &[u64], directory: u64) -> bool {
    scopes.contains(&directory) || scopes.contains(&ANY)
}
