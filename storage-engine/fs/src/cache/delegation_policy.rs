//! Decides when a mount requests a delegation. A request costs a commit, and each use by another
//! mount a recall, so it should replace several commits in a directory that no other mount changes.

use std::time::Duration;

use curve_api::file::{BATCH_MUTATIONS_MAX, ENTRIES_MAX};
use curve_client::clock::now;
use curve_types::Ino;

use super::{Cache, CachedInode, State};
use crate::inode::is_directory;

/// Name changes in a directory after which a mount requests its delegation.
const CHANGES_MIN: u32 = 3;
/// The longest gap between those changes.
const CHANGES_WITHIN: Duration = Duration::from_secs(1);
/// How long no delegation is requested after a recall or a denial.
const SHARED_FOR: Duration = Duration::from_secs(2);
/// Entries that are searched for subdirectories, under the cache's lock. That takes less time than
/// the commit that follows.
const SEARCHED_MAX: usize = 16 * ENTRIES_MAX;

impl CachedInode {
    pub(super) fn count_change(&mut self) {
        let now = now();
        let is_first = self.changed_at + CHANGES_WITHIN < now;
        self.changes = if is_first { 1 } else { self.changes + 1 };
        self.changed_at = now;
    }

    pub(super) fn has_run_of_changes(&self) -> bool {
        self.changes >= CHANGES_MIN
    }

    /// Holds off delegation requests for a while.
    pub(super) fn mark_shared(&mut self) {
        self.shared_until = now() + SHARED_FOR;
    }
}

impl State {
    /// The entry of a directory whose delegation may be requested before any change in it. Its
    /// attributes are cached, so no other mount has changed it since this one has looked at it.
    /// A directory with a quota may be another node's volume.
    fn available(&self, ino: Ino, now: Duration) -> Option<&CachedInode> {
        let cached = self.inodes.get(&ino)?;
        let found = cached.attributes?;
        let is_plain = is_directory(found.mode) && !found.has_xattrs && !found.has_quota;
        let is_free = is_plain && cached.shared_until < now && !self.delegated.contains_key(&ino);
        is_free.then(|| self.valid_at(ino, now))?
    }

    /// `first`, and as many subdirectories of a delegated directory as fit into its command. Each is
    /// added only once, which bounds the cost of those that are never used.
    fn with_siblings(&mut self, first: Ino, parent: Option<Ino>, now: Duration) -> Vec<Ino> {
        let parent = parent.filter(|parent| self.delegated.contains_key(parent));
        let names = parent.and_then(|parent| self.inodes.get(&parent)).map(|it| it.names.values());
        let entries = names.into_iter().flatten().flatten().copied().take(SEARCHED_MAX);
        let siblings = entries.filter(|ino| {
            *ino != first && self.available(*ino, now).is_some_and(|cached| !cached.was_requested)
        });
        let all = Vec::from_iter([first].into_iter().chain(siblings).take(BATCH_MUTATIONS_MAX));
        for ino in &all {
            let cached = self.entry(*ino);
            cached.was_requested = true;
            cached.mark_shared();
        }
        all
    }
}

impl Cache {
    /// Whether to request the delegation of a directory in which this mount has just changed a
    /// name. After returning true it holds off for a while, unless the delegation is granted.
    pub fn should_request_delegation(&self, directory: Ino) -> bool {
        let mut state = self.state();
        let is_used_up =
            state.inode_numbers.is_empty() || !state.delegated.contains_key(&directory);
        let wants = |cached: &CachedInode| {
            let may_have = cached.attributes.is_some_and(|attributes| !attributes.has_xattrs);
            may_have && cached.has_run_of_changes() && cached.shared_until < now()
        };
        let is_wanted = is_used_up && state.valid(directory).is_some_and(wants);
        if let Some(cached) = state.inodes.get_mut(&directory).filter(|_| is_wanted) {
            cached.mark_shared();
        }
        is_wanted
    }

    /// Call when a program sets the attributes of a new, open file.
    pub fn note_new_file_attributes(&self) {
        self.state().new_file_set_at = Some(now());
    }

    /// The delegations to request before the first file of a directory is created. While a program like `tar` sets the
    /// attributes of each new file, the request saves commits from the first file on.
    pub fn delegations_to_create(&self, directory: Ino) -> Vec<Ino> {
        let (mut state, now) = (self.state(), now());
        let is_unpacking = state.new_file_set_at.is_some_and(|at| now < at + CHANGES_WITHIN);
        let is_empty =
            |it: &CachedInode| it.has_all_names && it.names.values().all(Option::is_none);
        match is_unpacking && state.available(directory, now).is_some_and(is_empty) {
            true => state.with_siblings(directory, None, now),
            false => Vec::new(),
        }
    }

    /// The delegations to request before a name is removed or renamed, so that this can be local.
    ///
    /// That needs the directory's own, which is requested if this mount has listed or created it, as
    /// `rm -r` has. A subdirectory needs its own too. Either request takes the place of a commit.
    pub fn delegations_to_remove(&self, directory: Ino, name: &[u8]) -> Vec<Ino> {
        let (mut state, now) = (self.state(), now());
        if state.delegated.contains_key(&directory) {
            let entry = state.valid(directory).and_then(|cached| cached.named(name)).flatten();
            let entry = entry.filter(|entry| state.available(*entry, now).is_some());
            return entry.map_or_default(|entry| state.with_siblings(entry, Some(directory), now));
        }
        match state.available(directory, now).filter(|cached| cached.has_all_names) {
            Some(cached) => {
                let parent = cached.listed_parent();
                state.with_siblings(directory, parent, now)
            }
            None => Vec::new(),
        }
    }
}
