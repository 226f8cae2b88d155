//! Tracks an in-flight mutation and applies its reply to the cache.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation::{Kind, Response};
use curve_api::proto::FileAttributes;
use curve_client::clock::now;
use curve_types::Ino;

use super::{ANY, Cache, CachedInode, NameAfter, Slices, State};
use crate::inode::is_directory;

/// While this exists, the inodes that the mutation affects bypass the cache. Dropping it without a
/// reply resets the cache, because the mutation may still execute.
pub struct MutationGuard {
    pub(super) cache: Arc<Cache>,
    pub(super) inos: Vec<Ino>,
    pub(super) names: Vec<(Ino, Bytes, NameAfter)>,
    pub(super) number: u64,
    /// No older mutation was in flight at the start, so a reply rules out the abandoned ones.
    pub(super) resolves_doubt: bool,
    /// The mutation returns the delegation of `inos[0]`.
    pub(super) returns_delegation: bool,
    pub(super) keeps_slices: bool,
    pub(super) keeps_contents: bool,
    pub(super) is_write: bool,
    pub(super) has_reply: bool,
}

/// Whether a mutation changes the ctime of files, but not their data.
pub(super) fn keeps_contents(kind: &Kind) -> bool {
    use Kind::{Link, RemoveXattr, Rename, SetXattr, Unlink};
    matches!(kind, Rename(_) | Link(_) | Unlink(_) | SetXattr(_) | RemoveXattr(_))
}

impl MutationGuard {
    /// The inodes that the mutation affects.
    pub fn inos(&self) -> &[Ino] {
        &self.inos
    }

    /// `lease` is the lease that the mutation was sent under.
    pub fn complete(mut self, lease: Option<u64>, reply: &Response) {
        self.has_reply = true;
        let mut state = self.cache.state();
        if self.returns_delegation {
            let cached = state.entry(self.inos[0]);
            cached.shared_at = cached.shared_at.max(reply.index);
        }
        if self.resolves_doubt && self.number > state.in_doubt {
            state.in_doubt = 0;
        }
        let Ok(output) = &reply.result else { return };
        state.charge(reply.changed.len() + output.records.len() + self.names.len());
        let is_leased = reply.is_leased && lease == Some(state.lease);
        if let Some(numbers) = output.inode_numbers() {
            state.begin_delegation(self.inos[0], numbers, reply.index, is_leased);
        }
        let changed = reply.changed.iter().map(|changed| Ino(changed.ino));
        for ino in self.inos.iter().copied().chain(changed).filter(|ino| *ino != ANY) {
            let is_stale = !is_leased || state.entry(ino).min_index > reply.index;
            // A file may be changed locally only while its name is cached.
            if is_stale && let Some(delegation) = state.delegated.get_mut(&ino) {
                delegation.first_ino = u64::MAX;
            }
            let cached = state.entry(ino);
            if is_stale {
                // The rest of the entry may be stale too.
                cached.invalidate();
            }
            cached.min_index = cached.min_index.max(reply.index);
            if !self.names.is_empty() {
                cached.created_in = None;
            }
            if self.is_write {
                cached.queued_cost = 0;
                cached.count_change();
            }
            if !self.keeps_slices && matches!(cached.slices, Slices::All(_)) {
                cached.slices = Slices::Unknown;
            }
        }
        if !is_leased {
            return;
        }
        for changed in &reply.changed {
            if self.keeps_contents {
                self.keep_pages(&state, changed);
            }
            if let Some(cached) = state.entry_at(changed.ino, reply.index) {
                cached.attributes = Some(*changed);
            }
        }
        self.update_names(&mut state, reply);
    }

    /// Keeps a file's new ctime from costing the page cache, if no other change came in between.
    /// The reply has waited for the invalidations of other mounts' earlier changes, so attributes
    /// that are still valid are those from before this mutation.
    fn keep_pages(&self, state: &State, changed: &FileAttributes) {
        let ino = Ino(changed.ino);
        let is_only_mutation = self.inos.contains(&ino)
            && state.mutating.get(&ino) == Some(&1)
            && !state.mutating.contains_key(&ANY);
        if is_only_mutation
            && state.is_current_at(now())
            && let Some(before) = state.inodes.get(&ino).and_then(|cached| cached.attributes)
        {
            state.kernel_cache.own_writes.extend(ino.0, before.version(), changed.version());
        }
    }

    fn update_names(&self, state: &mut State, reply: &Response) {
        let created = reply.changed.first();
        let directories: BTreeSet<Ino> = self.names.iter().map(|(at, ..)| *at).collect();
        // A rename changes the inode that it replaces before the one that it moves. It changes none
        // if both names are links to one file.
        let moved =
            reply.changed.iter().map(|it| Ino(it.ino)).rfind(|it| !directories.contains(it));
        for directory in directories {
            state.entry_at(directory.0, reply.index).map(CachedInode::count_change);
        }
        for (directory, name, after) in &self.names {
            let Some(cached) = state.entry_at(directory.0, reply.index) else { continue };
            let is = match (after, created) {
                (NameAfter::New, Some(created)) => Some(Some(Ino(created.ino))),
                (NameAfter::Is(ino), _) => Some(*ino),
                (NameAfter::IfMoved(expected, ino), _) if moved == Some(*expected) => Some(*ino),
                _ => None,
            };
            match is {
                Some(is) => drop(cached.names.insert(name.clone(), is)),
                None => {
                    cached.names.remove(name);
                    cached.has_all_names = false;
                }
            }
        }
        let (Some((parent, _, NameAfter::New)), Some(created)) = (self.names.first(), created)
        else {
            return;
        };
        let is_hidden = state.delegated.contains_key(parent) && !created.has_xattrs;
        let Some(cached) = state.entry_at(created.ino, reply.index) else { return };
        if is_directory(created.mode) {
            // A new directory is empty.
            cached.has_all_names = true;
        } else if is_hidden {
            // Other mounts need a recall to reach the file, so its attributes and data can share a
            // commit.
            cached.created_in = Some(*parent);
        }
    }
}

impl Drop for MutationGuard {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        state.in_flight.remove(&self.number);
        if self.returns_delegation {
            state.returning.remove(&self.inos[0]);
        }
        if !self.has_reply {
            state.reset();
            state.in_doubt = state.last_mutation;
            state.to_return.extend(self.returns_delegation.then(|| self.inos[0]));
        }
        for ino in &self.inos {
            let remaining = state.mutating.get_mut(ino).map(|count| {
                *count -= 1;
                *count
            });
            if remaining == Some(0) {
                state.mutating.remove(ino);
            }
        }
        drop(state);
        self.cache.changed.notify_waiters();
    }
}
