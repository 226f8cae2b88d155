//! What a mount may do without asking: of directories that are delegated to it, it knows everything as soon as it
//! has done it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::{DELEGATED_INODES, ENTRIES_MAX, now_ns};
use curve_wire::proto::{
    Done, FileAttributes, MakeFile, MutationReply, RemoveFile, RenameFile, mutation::Kind,
};
use tokio::time::timeout;

use super::{Cache, Known, Slices, State, now};
use crate::tree::is_directory;
use crate::wait_until;

/// Names that a mount changes in a directory before it asks for that.
const CHANGES_MIN: u32 = 3;
/// If no more time lies between them.
const CHANGES_WITHIN: Duration = Duration::from_secs(1);
/// One answer has all names of a smaller directory.
const LISTED_MAX: u64 = ENTRIES_MAX as u64;
/// For how long a directory is left alone that another mount has wanted, or that was refused.
const SHARED_FOR: Duration = Duration::from_secs(2);
/// Several times as long as a change takes.
const QUIET_WITHIN: Duration = Duration::from_millis(100);
/// One that was not used for so long is given back, so that others need not ask for it.
const UNUSED_FOR: Duration = Duration::from_secs(2);
/// What counts as learnt by one change ahead: a name, and an inode.
const LEARNT_AHEAD: usize = 2;
/// Hashes of names that take the memory of one that is remembered.
const EVICTED_AS_ONE: usize = 64;

impl Known {
    pub(super) fn count_change(&mut self) {
        let now = now();
        let is_first = self.changed_at + CHANGES_WITHIN < now;
        self.changes = if is_first { 1 } else { self.changes + 1 };
        self.changed_at = now;
    }

    /// Another mount uses the directory.
    pub(super) fn share(&mut self) {
        self.shared_until = now() + SHARED_FOR;
    }
}

impl State {
    /// Notes that a directory is delegated to this mount, which does not use it if another one may have wanted it
    /// since.
    pub(super) fn begin_delegation(
        &mut self,
        directory: Ino,
        answer: &MutationReply,
        is_leased: bool,
    ) {
        let known = self.known.entry(directory).or_default();
        if !is_leased || known.shared_at >= answer.index || self.returning.contains(&directory) {
            if !self.delegated.contains_key(&directory) {
                self.left.insert(directory);
            }
            return;
        }
        known.shared_until = Duration::ZERO;
        self.numbers = answer.first_inode..answer.first_inode + DELEGATED_INODES;
        self.delegated.insert(directory, now());
        self.left.remove(&directory);
    }

    /// A directory in which something may be done ahead.
    fn delegated(&mut self, directory: Ino) -> Option<FileAttributes> {
        if !self.delegated.contains_key(&directory) {
            return None;
        }
        // First, as it may forget everything.
        self.learn(LEARNT_AHEAD);
        let attributes = self.known(directory)?.attributes.filter(|found| found.links > 0)?;
        *self.delegated.get_mut(&directory)? = now();
        Some(attributes)
    }

    fn is_free(&self, directory: Ino, name: &[u8]) -> bool {
        self.known.get(&directory).is_some_and(|known| known.named(name) == Some(None))
    }

    /// What has a name, if nobody else finds it otherwise: a directory that is delegated, too, or a file that has no
    /// other name.
    fn named(&mut self, directory: Ino, name: &[u8]) -> Option<FileAttributes> {
        let ino = self.known.get(&directory)?.named(name)??;
        let found = self.known(ino)?.attributes?;
        let is_own = match is_directory(found.mode) {
            true => self.delegated.contains_key(&ino),
            false => found.links == 1,
        };
        is_own.then_some(found)
    }

    /// What a name in a directory stands for from now on.
    fn set_name(&mut self, directory: u64, name: &Bytes, ino: Option<Ino>) {
        let known = self.known.entry(Ino(directory)).or_default();
        known.names.insert(name.clone(), ino);
    }

    /// A directory has changed, and has so many more entries, of which so many are directories.
    fn set_directory(&mut self, was: FileAttributes, time: i64, entries: i64, directories: i32) {
        self.loans.recall(&[Ino(was.ino)]);
        let known = self.known.entry(Ino(was.ino)).or_default();
        known.attributes = Some(FileAttributes {
            size: was.size.saturating_add_signed(entries),
            links: was.links.saturating_add_signed(directories),
            modified_ns: time,
            changed_ns: time,
            ..was
        });
    }

    /// An inode has another name, or none, of which the cluster is told later.
    fn set_links(&mut self, was: FileAttributes, time: i64, links: u32) {
        self.loans.recall(&[Ino(was.ino)]);
        let known = self.known.entry(Ino(was.ino)).or_default();
        known.ahead += 1;
        known.attributes = Some(FileAttributes { links, changed_ns: time, ..was });
    }
}

/// Numbered by whoever takes note of it.
fn done_at(at_ns: i64, ino: u64) -> Done {
    Done { number: 0, at_ns, ino }
}

/// When something is done ahead: later than all that was done to these.
fn next_time(directory: &FileAttributes, other: &FileAttributes) -> i64 {
    now_ns().max(directory.changed_ns.max(other.changed_ns) + 1)
}

/// What a metaserver makes of a wish, where nothing is inherited but the group.
fn made(asked: &MakeFile, directory: &FileAttributes, ino: u64, time: i64) -> FileAttributes {
    let (kind, is_directory) = (asked.mode & libc::S_IFMT, is_directory(asked.mode));
    let gives_group = directory.mode & libc::S_ISGID != 0;
    let umask = if kind == libc::S_IFLNK { 0 } else { asked.umask & 0o777 };
    FileAttributes {
        ino,
        mode: asked.mode & !umask | if gives_group && is_directory { libc::S_ISGID } else { 0 },
        uid: asked.uid,
        gid: if gives_group { directory.gid } else { asked.gid },
        links: if is_directory { 2 } else { 1 },
        size: asked.target.len() as u64,
        accessed_ns: time,
        modified_ns: time,
        changed_ns: time,
        device: asked.device,
        has_xattrs: false,
        has_quota: false,
    }
}

/// Those that do something ahead give `note` what the cluster has to be told. They do nothing where something else
/// than that might be right.
impl Cache {
    /// Whether to ask for a directory in which this mount has just changed a name. Unless it is granted, the next
    /// time is some time later.
    pub fn begin_asking(&self, directory: Ino) -> bool {
        let mut state = self.state();
        let is_used_up = state.numbers.is_empty() || !state.delegated.contains_key(&directory);
        let wants = |known: &Known| {
            let may_have = known.attributes.is_some_and(|attributes| !attributes.has_xattrs);
            may_have && known.changes >= CHANGES_MIN && known.shared_until < now()
        };
        let is_wanted = is_used_up && state.known(directory).is_some_and(wants);
        if let Some(known) = state.known.get_mut(&directory).filter(|_| is_wanted) {
            known.share();
        }
        is_wanted
    }

    /// Whether nothing is known of a name in a directory that is delegated to this mount.
    pub fn lacks_name(&self, directory: Ino, name: &[u8]) -> bool {
        let mut state = self.state();
        state.delegated.contains_key(&directory)
            && state.known(directory).is_some_and(|known| known.named(name).is_none())
    }

    /// Whether to list a directory that is delegated to this mount, so that it need not ask for each name.
    pub fn lacks_names(&self, directory: Ino) -> bool {
        let state = self.state();
        let known = state.known.get(&directory).filter(|known| !known.is_whole);
        let size = known.and_then(|known| known.attributes).map(|attributes| attributes.size);
        state.delegated.contains_key(&directory) && size.is_some_and(|size| size < LISTED_MAX)
    }

    /// Some directories that are delegated to this mount for nothing.
    pub fn unused_delegations(&self, count_max: usize) -> Vec<Ino> {
        let (state, now) = (self.state(), now());
        let unused = state.delegated.iter().filter(|(_, used_at)| **used_at + UNUSED_FOR < now);
        let unused = unused.map(|(directory, _)| directory).chain(&state.left);
        unused.take(count_max).copied().collect()
    }

    /// Returns once no change is under way of a directory that is delegated to this mount, or after a while: the
    /// cluster can be asked at any time.
    pub async fn quiet(&self, directory: Ino) {
        let quiet = wait_until(&self.changed, || !self.is_changing(directory));
        let _ = timeout(QUIET_WITHIN, quiet).await;
    }

    fn is_changing(&self, directory: Ino) -> bool {
        let state = self.state();
        state.delegated.contains_key(&directory) && state.changing.contains_key(&directory)
    }

    pub fn make(
        &self,
        asked: &MakeFile,
        note: impl FnOnce(Done, Kind) -> io::Result<()>,
    ) -> io::Result<Option<FileAttributes>> {
        let (mut state, parent) = (self.state(), Ino(asked.parent));
        let directory = state.delegated(parent).filter(|directory| !directory.has_xattrs);
        let directory = directory.filter(|_| state.is_free(parent, &asked.name));
        // Metaservers spread the directories there over partitions.
        let directory = directory.filter(|found| !(found.has_quota && is_directory(asked.mode)));
        let Some(directory) = directory else { return Ok(None) };
        let Some(ino) = state.numbers.next() else { return Ok(None) };
        let time = next_time(&directory, &directory);
        note(done_at(time, ino), Kind::Make(asked.clone()))?;
        let made = made(asked, &directory, ino, time);
        let is_directory = is_directory(made.mode);
        if is_directory {
            state.delegated.insert(Ino(ino), now());
        }
        let (attributes, slices, is_whole) = (Some(made), Slices::All(Vec::new()), is_directory);
        let known = Known { attributes, slices, is_whole, ahead: 1, ..Known::default() };
        state.known.insert(Ino(ino), known);
        state.set_name(asked.parent, &asked.name, Some(Ino(ino)));
        state.set_directory(directory, time, 1, i32::from(is_directory));
        Ok(attributes)
    }

    /// A file, or an empty directory.
    pub fn remove(
        &self,
        asked: &RemoveFile,
        is_rmdir: bool,
        note: impl FnOnce(Done, Kind) -> io::Result<()>,
    ) -> io::Result<bool> {
        let (mut state, parent) = (self.state(), Ino(asked.parent));
        let directory = state.delegated(parent);
        let removed = state.named(parent, &asked.name);
        let removed = removed.filter(|removed| match is_directory(removed.mode) {
            // Other partitions may have shares of a quota.
            true => is_rmdir && removed.size == 0 && !removed.has_quota,
            false => !is_rmdir,
        });
        let Some((directory, removed)) = directory.zip(removed) else { return Ok(false) };
        let (time, ino) = (next_time(&directory, &removed), removed.ino);
        let kind = if is_rmdir { Kind::Rmdir } else { Kind::Unlink };
        note(done_at(time, ino), kind(asked.clone()))?;
        state.delegated.remove(&Ino(ino));
        state.set_links(removed, time, 0);
        state.set_name(asked.parent, &asked.name, None);
        state.set_directory(directory, time, -1, -i32::from(is_rmdir));
        Ok(true)
    }

    /// Within a directory.
    pub fn rename(
        &self,
        asked: &RenameFile,
        note: impl FnOnce(Done, Kind) -> io::Result<()>,
    ) -> io::Result<bool> {
        let (mut state, parent) = (self.state(), Ino(asked.parent));
        let directory = state.delegated(parent);
        let directory = directory.filter(|_| state.is_free(parent, &asked.new_name));
        let Some((directory, moved)) = directory.zip(state.named(parent, &asked.name)) else {
            return Ok(false);
        };
        let (time, ino) = (next_time(&directory, &moved), moved.ino);
        // Should the directory be taken from this mount, the name may be another file's.
        let told = RenameFile { no_replace: true, ..asked.clone() };
        note(done_at(time, ino), Kind::Rename(told))?;
        state.set_links(moved, time, moved.links);
        state.set_name(asked.parent, &asked.name, None);
        state.set_name(asked.parent, &asked.new_name, Some(Ino(ino)));
        state.set_directory(directory, time, 0, 0);
        Ok(true)
    }

    /// Whether what is made in a directory should not be remembered. Once memory is full everything is forgotten, and
    /// each new name would have to be asked for: the directory is too large to be listed.
    pub fn outgrows_memory(&self, directory: Ino) -> bool {
        let state = self.state();
        let whole = state.known.get(&directory).filter(|known| known.is_whole);
        let size = whole.and_then(|known| known.attributes).map_or(0, |attributes| attributes.size);
        size > LISTED_MAX && state.knows_much()
    }

    /// Keeps only the hash of its name of a file that the cluster has made at an index, unless more was done to it.
    /// `is_last` says that nothing was done ahead since, and is asked while nothing can be.
    pub fn evict(&self, made: &MakeFile, ino: Ino, index: u64, is_last: impl FnOnce() -> bool) {
        let mut state = self.state();
        let is_changed = state.known.get(&ino).is_none_or(|known| known.since > index);
        if is_changed || is_directory(made.mode) || !is_last() {
            return;
        }
        let is_named = |known: &&mut Known| known.names.get(&made.name) == Some(&Some(ino));
        let Some(directory) = state.known.get_mut(&Ino(made.parent)).filter(is_named) else {
            return;
        };
        directory.names.remove(&made.name);
        directory.evicted.insert(directory.hash(&made.name));
        // An answer from before may say that there is no such name.
        directory.since = directory.since.max(index);
        let freed = LEARNT_AHEAD - usize::from(directory.evicted.len() % EVICTED_AS_ONE == 0);
        let freed = freed.min(state.learnt);
        state.known.remove(&ino);
        state.learnt -= freed;
        state.memory.drop_known(freed);
    }

    /// The cluster has learnt of something that was done ahead, or it is lost.
    pub fn told(&self, [parent, ino]: [Ino; 2], lease: u64, answer: &MutationReply) {
        let mut state = self.state();
        if answer.errno != 0 || answer.exceeds_quota {
            return state.begin_anew();
        }
        if !state.delegated.contains_key(&parent) {
            // What was learnt of it meanwhile may lack this.
            let known = state.known.entry(parent).or_default();
            known.since = known.since.max(answer.index);
            known.forget();
        }
        let is_leased = answer.is_leased && lease == state.lease;
        let is_delegated = state.delegated.contains_key(&ino);
        let known = state.known.entry(ino).or_default();
        let is_known = is_leased && known.since <= answer.index;
        (known.ahead, known.since) = (known.ahead.saturating_sub(1), known.since.max(answer.index));
        if is_delegated || (is_known && known.ahead > 0) {
            // More was done to it, or may have been done in it.
            return;
        }
        match answer.changed.first().filter(|_| is_known) {
            Some(changed) => known.attributes = Some(*changed),
            None => known.forget(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use curve_wire::proto::{Dropped, FileName, ListDirectory, QueryReply, query};

    use super::*;

    const DIRECTORY: Ino = Ino(6);
    const FIRST: Ino = Ino(100);

    fn renew(cache: &Cache, dropped: Vec<Dropped>) -> Vec<Ino> {
        let facts = QueryReply { is_leased: true, dropped, ..QueryReply::default() };
        cache.renewed(&cache.renewal(), now(), facts)
    }

    /// Of the directory, without anything in it.
    fn attributes() -> FileAttributes {
        FileAttributes { ino: DIRECTORY.0, links: 2, ..FileAttributes::default() }
    }

    /// Asks for the directory; that was granted at an index.
    fn delegate(cache: &Arc<Cache>, index: u64) {
        let changing = cache.change(DIRECTORY, &Kind::Delegate(DIRECTORY.0));
        let changed = vec![attributes()];
        let (first_inode, is_leased) = (FIRST.0, true);
        let answer =
            MutationReply { changed, first_inode, index, is_leased, ..MutationReply::default() };
        changing.done(cache.lease(), &answer);
    }

    fn is_delegated(cache: &Cache) -> bool {
        cache.state().delegated.contains_key(&DIRECTORY)
    }

    /// With a directory that is delegated, of which no name is known.
    fn cache() -> Arc<Cache> {
        let cache = Arc::new(Cache::new(0, 0, Arc::default(), Arc::default()));
        renew(&cache, Vec::new());
        delegate(&cache, 10);
        cache
    }

    fn make(cache: &Cache, name: &'static str) -> Option<Ino> {
        let asked = MakeFile { parent: DIRECTORY.0, name: name.into(), ..MakeFile::default() };
        cache.make(&asked, |_, _| Ok(())).expect("no error").map(|made| Ino(made.ino))
    }

    fn remove(cache: &Cache, name: &'static str, is_directory: bool) -> bool {
        let asked = RemoveFile { parent: DIRECTORY.0, name: name.into() };
        cache.remove(&asked, is_directory, |_, _| Ok(())).expect("no error")
    }

    fn unlink(cache: &Cache, name: &'static str) -> bool {
        remove(cache, name, false)
    }

    fn rename(cache: &Cache, name: &'static str, new_name: &'static str) -> bool {
        let (parent, name, new_name) = (DIRECTORY.0, name.into(), new_name.into());
        let asked =
            RenameFile { parent, name, new_parent: parent, new_name, ..RenameFile::default() };
        cache.rename(&asked, |_, _| Ok(())).expect("no error")
    }

    /// Is told that there is no such name, and what the directory was like at that time.
    fn learn_missing(cache: &Cache, name: &'static str) {
        let asked = FileName { ino: DIRECTORY.0, name: name.into() };
        let attributes = Some(attributes());
        let (errno, index, is_leased) = (libc::ENOENT as u32, 11, true);
        let facts = QueryReply { errno, attributes, index, is_leased, ..QueryReply::default() };
        cache.learn(cache.lease(), &query::Kind::LookUp(asked), &facts);
    }

    #[test]
    fn something_is_done_ahead_only_if_every_name_is_certain() {
        let cache = cache();
        assert!(make(&cache, "a").is_none() && !unlink(&cache, "a") && !rename(&cache, "a", "b"));
        ["a", "b"].into_iter().for_each(|name| learn_missing(&cache, name));
        assert_eq!((make(&cache, "a"), make(&cache, "a")), (Some(FIRST), None));
        // What was asked before, and is answered later.
        learn_missing(&cache, "a");
        assert_eq!(cache.look_up(DIRECTORY, b"a"), Some(Some(FIRST)));
        assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.size), Some(1));
        assert!(rename(&cache, "a", "b") && !rename(&cache, "a", "b"));
        assert_eq!(cache.look_up(DIRECTORY, b"a"), Some(None));

        let writing = cache.change(FIRST, &Kind::Write(Default::default()));
        assert!(!unlink(&cache, "b"), "somebody changes the file");
        writing.done(cache.lease(), &MutationReply { errno: 1, ..MutationReply::default() });
        let changing = cache.change(DIRECTORY, &Kind::RemoveXattr(FileName::default()));
        assert!(make(&cache, "a").is_none(), "somebody changes the directory");
        changing.done(cache.lease(), &MutationReply { errno: 1, ..MutationReply::default() });
        assert!(unlink(&cache, "b") && !unlink(&cache, "b"));
        assert_eq!(cache.attributes(FIRST).map(|file| file.links), Some(0));
        assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.size), Some(0));
    }

    #[test]
    fn a_name_that_is_evicted_is_asked_for_and_others_are_still_free() {
        let cache = cache();
        cache.state().known.get_mut(&DIRECTORY).expect("it is known").is_whole = true;
        for (name, is_last) in [("a", true), ("b", false)] {
            let ino = make(&cache, name).expect("a free name");
            assert!(is_last || (rename(&cache, name, "away") && rename(&cache, "away", name)));
            cache.told(
                [DIRECTORY, ino],
                0,
                &MutationReply { index: 12, ..MutationReply::default() },
            );
            let made = MakeFile { parent: DIRECTORY.0, name: name.into(), ..MakeFile::default() };
            cache.evict(&made, ino, 12, || is_last);
        }
        // Asked before it was made.
        learn_missing(&cache, "a");
        let named = |name: &str| cache.look_up(DIRECTORY, name.as_bytes());
        let expected = [None, Some(None), Some(Some(Ino(FIRST.0 + 1))), Some(None)];
        assert_eq!(["a", "away", "b", "c"].map(named), expected);
        assert!(make(&cache, "a").is_none() && make(&cache, "c").is_some());
    }

    #[test]
    fn a_directory_is_removed_ahead_once_it_is_empty() {
        let cache = cache();
        learn_missing(&cache, "a");
        let mode = libc::S_IFDIR | 0o755;
        let asked = MakeFile { parent: DIRECTORY.0, name: "a".into(), mode, ..MakeFile::default() };
        let make = |asked: &MakeFile| cache.make(asked, |_, _| Ok(())).expect("no error");
        let made = make(&asked).expect("a free name");
        assert!(!unlink(&cache, "a"));
        let below = MakeFile { parent: made.ino, name: "b".into(), ..asked };
        make(&below).expect("nothing is in a new directory");
        assert_eq!(cache.attributes(DIRECTORY).map(|directory| directory.links), Some(3));
        // The cluster knows of the directory, but not of what is in it.
        let empty =
            MutationReply { changed: vec![made], index: 12, is_leased: true, ..Default::default() };
        cache.told([DIRECTORY, Ino(made.ino)], cache.lease(), &empty);
        assert!(!remove(&cache, "a", true));
        let below = RemoveFile { parent: made.ino, name: "b".into() };
        assert!(cache.remove(&below, true, |_, _| Ok(())).expect("no error"));
        assert!(remove(&cache, "a", true));
        let removed = cache.attributes(Ino(made.ino)).expect("it may be open");
        assert_eq!((removed.links, cache.look_up(DIRECTORY, b"a")), (0, Some(None)));
    }

    #[test]
    fn what_the_cluster_tells_counts_once_it_knows_everything() {
        let cache = cache();
        learn_missing(&cache, "a");
        learn_missing(&cache, "b");
        make(&cache, "a").expect("a free name");
        assert!(rename(&cache, "a", "b"));
        let size = || cache.attributes(FIRST).map(|file| file.size);
        let tell = |size, index| {
            let changed = vec![FileAttributes { ino: FIRST.0, size, ..FileAttributes::default() }];
            let answer =
                MutationReply { changed, index, is_leased: true, ..MutationReply::default() };
            cache.told([DIRECTORY, FIRST], cache.lease(), &answer);
        };
        tell(5, 12);
        assert_eq!(size(), Some(0), "it does not know of the other name");
        tell(5, 13);
        assert_eq!(size(), Some(5));
        cache.told(
            [DIRECTORY, FIRST],
            cache.lease(),
            &MutationReply { index: 14, ..MutationReply::default() },
        );
        assert_eq!(size(), None, "somebody else may change it");
        cache.told(
            [DIRECTORY, FIRST],
            cache.lease(),
            &MutationReply { errno: 1, ..MutationReply::default() },
        );
        assert!(!is_delegated(&cache), "it is lost");
    }

    #[test]
    fn a_directory_that_another_mount_wants_is_not_used_again() {
        let cache = cache();
        learn_missing(&cache, "a");
        let wanted = Dropped { number: 1, ino: DIRECTORY.0, index: 12, is_wanted: true };
        assert_eq!(renew(&cache, vec![wanted]), [DIRECTORY]);
        let giving_back = cache.change(DIRECTORY, &Kind::GiveBack(DIRECTORY.0));
        assert!(!is_delegated(&cache) && make(&cache, "a").is_none());
        delegate(&cache, 12);
        assert!(!is_delegated(&cache), "it was wanted after that");
        delegate(&cache, 13);
        assert!(!is_delegated(&cache), "it is on its way back");
        giving_back.done(0, &MutationReply::default());
        assert!(!cache.begin_asking(DIRECTORY));
        delegate(&cache, 14);
        assert!(is_delegated(&cache));
        // It was silent for long.
        let taken = Dropped { number: 2, index: 15, is_wanted: false, ..wanted };
        assert_eq!(renew(&cache, vec![taken]), []);
        assert!(!is_delegated(&cache));
    }

    #[test]
    fn a_listing_ends_with_what_is_done_ahead() {
        let cache = cache();
        let page = ListDirectory { ino: DIRECTORY.0, count_max: 2, ..ListDirectory::default() };
        let (attributes, index) = (Some(attributes()), 10);
        let facts = QueryReply { attributes, index, is_leased: true, ..QueryReply::default() };
        let learn = || cache.learn(cache.lease(), &query::Kind::List(page), &facts);
        learn();
        assert!(cache.list(&page).is_some() && make(&cache, "new").is_some());
        assert!(cache.list(&page).is_none());
        // It was asked for before.
        learn();
        assert!(cache.list(&page).is_none());
    }
}
