//! Copy-on-write of records. Runs over the write set of every mutation, so that operations need not
//! know about snapshots, and does nothing in a partition without any.
//!
//! Inodes, extended attributes, entries and parts carry the epoch of their last change, their
//! *birth*. A snapshot sees the records that were born before its epoch. The first change after it
//! saves the old record as a version, under the current epoch, its *death*. A version of a part
//! counts as one more reference to its blocks, so every collector, of any release, keeps them.

use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use curve_api::file::SNAPSHOT_FREEZE_MAX;
use curve_types::Ino;
use prost::Message;

use super::{changes, put_state, scope, state, state_key};
use crate::ops::data::blocks;
use crate::ops::quota;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records, WriteSet, decode};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Inode, Part, Quota, Retained, Shared, SnapshotState, Stamp};
use crate::{Errno, Key};

/// What a freeze does to a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// It waits if it changes a frozen tree.
    Mutation,
    /// Locking records always waits: they may be those of a new inode, whose tree is unknown.
    Lock,
    /// Finishing an intent never waits, because the cut needs it finished.
    Finish,
}

/// The epoch in which a stored record was written; 0 if no snapshot existed.
pub fn birth(key: Key, record: &Bytes) -> Result<u64, Abort> {
    Ok(decode::<Stamp>(key, record.clone())?.epoch)
}

/// Adds stamps and versions to a mutation's writes. Fails with a conflict during a freeze.
pub fn preserve(
    records: &dyn Records,
    now: i64,
    step: Step,
    written: WriteSet,
) -> Result<WriteSet, Abort> {
    if written.is_empty() {
        return Ok(written);
    }
    let stored = Transaction::new(records);
    let before = stored.get::<SnapshotState>(state_key(records.partition()))?;
    if before.is_none_or(|state| state.count == 0 && state.pending.is_empty()) {
        return Ok(written);
    }
    let t = Transaction::with_writes(records, written);
    let (keys, before) = (t.local_keys(), state(&t)?);
    let mut this =
        Preserver { t, stored, now, step, state: before.clone(), owners: BTreeMap::new() };
    this.state.pending.retain(|pending| !pending.is_abandoned(now));
    if step == Step::Lock {
        this.check_freezes(&[scope::ANY])?;
    }
    for key in keys {
        match key {
            Key::Inode(_) | Key::Xattrs(_) | Key::Entries(..) | Key::Part(..) => {
                this.record(key)?
            }
            Key::Quota(directory) => this.quota(key, directory)?,
            Key::QuotaShare(_, directory) => this.quota(key, Ino(directory))?,
            _ => {}
        }
    }
    this.count_blocks()?;
    if this.state != before {
        put_state(&mut this.t, &this.state);
    }
    Ok(this.t.into_write_set())
}

/// Lists a version under the snapshot of epoch `owner`, whose purge will reconsider it.
pub fn retain(t: &mut Transaction<'_>, state: &mut SnapshotState, owner: u64, retained: &Retained) {
    t.put(Key::Retained(of_partition(t.partition()), owner, state.retained), Some(retained));
    state.retained += 1;
}

/// How snapshots relate to the records of one inode.
#[derive(Clone)]
struct Owner {
    scopes: Vec<u64>,
    /// The last epoch whose snapshot needs the inode's stored records.
    death: u64,
    /// The epoch of the newest snapshot that needs them; 0 if there is none.
    epoch: u64,
}

struct Preserver<'a> {
    /// The records after the mutation, and before it.
    t: Transaction<'a>,
    stored: Transaction<'a>,
    now: i64,
    step: Step,
    state: SnapshotState,
    /// `None` for an inode that the mutation creates.
    owners: BTreeMap<Ino, Option<Owner>>,
}

impl Preserver<'_> {
    fn owner(&mut self, ino: Ino) -> Result<Option<Owner>, Abort> {
        let new = match self.owners.entry(ino) {
            Entry::Occupied(known) => return Ok(known.get().clone()),
            Entry::Vacant(new) => new,
        };
        let key = Key::Inode(ino);
        let Some(raw) = self.stored.records().get(key)? else {
            return Ok(new.insert(None).clone());
        };
        let inode: Inode = decode(key, raw.clone())?;
        let scopes = scope::of(&self.stored, &inode)?;
        // No path leads to an orphan, so later snapshots need not keep its data. They do keep the
        // entries of a removed tree, which a metadata copy needs to account for all links.
        let is_needed = inode.links > 0 || inode.is_directory();
        let death = if is_needed { self.state.epoch } else { birth(key, &raw)? };
        let epoch = scope::newest(&self.t, &scopes, death)?;
        Ok(new.insert(Some(Owner { scopes, death, epoch })).clone())
    }

    /// Fails while a tree in these scopes is frozen. Ends the freezes that have timed out.
    fn check_freezes(&mut self, scopes: &[u64]) -> Result<(), Abort> {
        let frozen = self.state.pending.extract_if(.., |pending| {
            pending.is_frozen && scope::includes(scopes, pending.directory)
        });
        for pending in frozen {
            if u128::from(self.now.abs_diff(pending.since_ns)) < SNAPSHOT_FREEZE_MAX.as_nanos() {
                // Mounts of every release retry after this conflict.
                return Err(Abort::Locked(pending.id));
            }
        }
        Ok(())
    }

    /// A new inode waits for a freeze too: its name may be in a partition that is already cut.
    fn check_creation(&mut self, key: Key) -> Result<(), Abort> {
        if self.step == Step::Finish || self.state.pending.is_empty() {
            return Ok(());
        }
        let Key::Inode(_) = key else { return Ok(()) };
        let Some(inode) = self.t.get::<Inode>(key)? else { return Ok(()) };
        let scopes = scope::of(&self.t, &inode)?;
        self.check_freezes(&scopes)
    }

    /// Whether a write leaves everything that a snapshot shows as it is. Refuses new delegations.
    fn is_unchanged(&mut self, key: Key, old: &Bytes, scopes: &[u64]) -> Result<bool, Abort> {
        let Key::Inode(_) = key else { return Ok(false) };
        let Some(new) = self.t.get::<Inode>(key)? else { return Ok(false) };
        let old: Inode = decode(key, old.clone())?;
        let mut prepared = self.state.pending.iter();
        if ![0, old.delegated].contains(&new.delegated)
            && prepared.any(|pending| scope::includes(scopes, pending.directory))
        {
            return Err(Errno::EAGAIN.into());
        }
        Ok(Inode { delegated: new.delegated, ..old } == new)
    }

    fn record(&mut self, key: Key) -> Result<(), Abort> {
        let Some(Owner { scopes, death, epoch }) = self.owner(key.ino())? else {
            self.check_creation(key)?;
            return self.note_change(key);
        };
        let old = self.stored.records().get(key)?;
        if let Some(old) = &old
            && self.is_unchanged(key, old, &scopes)?
        {
            self.stamp(key, birth(key, old)?);
            return Ok(());
        }
        if self.step != Step::Finish {
            self.check_freezes(&scopes)?;
        }
        self.note_change(key)?;
        let Some((old, version)) = old.zip(VersionKey::of(key, death)) else { return Ok(()) };
        let birth = birth(key, &old)?;
        if birth >= epoch {
            return Ok(());
        }
        if let Key::Part(..) = key {
            let part: Part = decode(key, old.clone())?;
            self.state.bytes += part.inline_len();
            part.block_lens().into_iter().try_for_each(|it| blocks::retain(&mut self.t, it))?;
        }
        self.t.put_encoded(version.stored_in(self.t.partition()), Some(old));
        retain(&mut self.t, &mut self.state, epoch, &version.retained(birth, scopes));
        Ok(())
    }

    fn note_change(&mut self, key: Key) -> Result<(), Abort> {
        self.stamp(key, self.state.epoch);
        changes::note(&mut self.t, &mut self.state, key.ino())
    }

    /// Protobuf merges concatenated messages, and the record types skip the stamp's field.
    fn stamp(&mut self, key: Key, epoch: u64) {
        if let Some(record) = self.t.written_mut(key) {
            record.extend(Stamp { epoch }.encode_to_vec());
        }
    }

    /// Remembers the limits and the enclosing quota of a removed one, whose files are deleted later.
    fn quota(&mut self, key: Key, directory: Ino) -> Result<(), Abort> {
        if self.t.written_mut(key).is_some() {
            return Ok(());
        }
        let epoch = scope::newest(&self.t, &[scope::ANY], self.state.epoch)?;
        let Some(quota) = self.stored.get::<Quota>(key)?.filter(|_| epoch != 0) else {
            return Ok(());
        };
        let version = VersionKey::removed_quota(directory);
        self.t.put(version.stored_in(self.t.partition()), Some(&quota::limits(&quota)));
        let retained = Retained { last_epoch: epoch, ..version.retained(0, vec![scope::ANY]) };
        retain(&mut self.t, &mut self.state, epoch, &retained);
        Ok(())
    }

    /// Counts the blocks that only versions refer to.
    fn count_blocks(&mut self) -> Result<(), Abort> {
        let bytes = |t: &Transaction<'_>, key| -> Result<u64, Abort> {
            let shared = t.get::<Shared>(key)?.filter(|shared| shared.parts == shared.versions);
            Ok(shared.map_or(0, |shared| shared.version_len.into()))
        };
        for key in self.t.local_keys().into_iter().filter(|key| matches!(key, Key::Shared(..))) {
            let total = self.state.bytes + bytes(&self.t, key)?;
            self.state.bytes = total.saturating_sub(bytes(&self.stored, key)?);
        }
        Ok(())
    }
}
