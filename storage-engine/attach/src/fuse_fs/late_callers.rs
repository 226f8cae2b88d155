//! Keeps a caller that runs late from reviving a stale name in an exclusive mount.
//!
//! The kernel starts an entry's timeout when the caller runs again, which on an overloaded node can
//! be after the grant has ended. So each reply is tracked until its caller is known to have run, and
//! its grants are renewed meanwhile. If that fails, the directory is *closed*: the kernel needs a
//! directory's attributes before it uses a name in it, and gets none until the entry has expired.
//!
//! A server that is stopped or dead can do neither. So the attributes of a directory and a name in
//! it are never in tracked replies at the same time, and a new path walk cannot find both revived.
//!
//! Does no IO. Times are from `curve_client::clock::now`.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use curve_fs::{ENTRY_TTL, GRANT_TERM};
use curve_types::Ino;
use curve_wire::proto::FileAttributes;

use super::thread_state::{Progress, ThreadState};

/// The kernel rounds a timeout up by two timer ticks at most.
pub(super) const LIFETIME: Duration = ENTRY_TTL.saturating_add(Duration::from_millis(20));

/// A directory entry that the kernel may cache.
#[derive(Clone)]
pub(super) struct Entry {
    pub name: Bytes,
    pub found: FileAttributes,
    pub has_attribute_grant: bool,
}

/// A reply with grants.
pub(super) struct Granted {
    pub request: u64,
    pub directory: Ino,
    pub entries: Vec<Entry>,
    /// Not later than the first of the grants, or of their last renewals.
    pub at: Duration,
}

struct Reply {
    granted: Granted,
    /// The directory of its entries, and those to which a rename may have moved them.
    directories: Vec<Ino>,
    /// A directory whose attributes it grants without an entry.
    attributes: Option<Ino>,
    is_sent: bool,
    /// Whether the attributes of its directories have been invalidated since its last renewal.
    has_invalidated: bool,
    progress: Progress,
}

impl Reply {
    fn new(granted: Granted) -> Self {
        let directories = granted.entries.first().map(|_| granted.directory).into_iter().collect();
        Self {
            granted,
            directories,
            attributes: None,
            is_sent: false,
            has_invalidated: false,
            progress: Progress::default(),
        }
    }

    /// Whether the grants outlast a timeout that starts now.
    fn is_covered(&self, now: Duration) -> bool {
        now + LIFETIME <= self.granted.at + GRANT_TERM
    }

    fn grants_attributes_of(&self, directory: Ino) -> bool {
        let has_them = |entry: &Entry| entry.has_attribute_grant && entry.found.ino == directory.0;
        self.attributes == Some(directory) || self.granted.entries.iter().any(has_them)
    }
}

#[derive(Default)]
pub(super) struct LateCallers {
    /// By thread: its last reply, unless it is known to have handled that.
    replies: HashMap<u32, Reply>,
    /// Directories with an entry whose timeout has started late, and when that has expired.
    expiring: Vec<(Ino, Duration)>,
}

impl LateCallers {
    pub(super) fn on_granted(&mut self, thread: u32, granted: Granted) {
        self.replies.insert(thread, Reply::new(granted));
    }

    /// Call for a directory's attributes that a reply grants without an entry, after `on_granted`.
    pub(super) fn on_attributes_granted(
        &mut self,
        now: Duration,
        (thread, request): (u32, u64),
        directory: Ino,
    ) {
        if self.reply(thread, request).is_none() {
            self.on_granted(thread, Granted { request, directory, entries: Vec::new(), at: now });
        }
        self.reply(thread, request).expect("it is tracked").attributes = Some(directory);
    }

    /// Whether the kernel may cache the names in a directory.
    pub(super) fn allows_names(&self, directory: Ino) -> bool {
        !self.replies.values().any(|reply| reply.grants_attributes_of(directory))
    }

    /// Whether the kernel may cache a directory's attributes.
    pub(super) fn allows_attributes(&self, now: Duration, directory: Ino) -> bool {
        !self.is_expiring(now, directory) && !self.has_names_in(directory)
    }

    fn is_expiring(&self, now: Duration, directory: Ino) -> bool {
        self.expiring.iter().any(|(ino, until)| *ino == directory && now < *until)
    }

    pub(super) fn has_names_in(&self, directory: Ino) -> bool {
        self.replies.values().any(|reply| reply.directories.contains(&directory))
    }

    pub(super) fn is_tracked(&self, thread: u32) -> bool {
        self.replies.contains_key(&thread)
    }

    pub(super) fn on_sent(&mut self, thread: u32, request: u64) {
        if let Some(reply) = self.reply(thread, request) {
            reply.is_sent = true;
        }
    }

    /// Call when a thread is known to have handled its last reply. Returns the inodes whose
    /// attributes must be invalidated, because it may have stored stale ones.
    pub(super) fn on_handled(&mut self, now: Duration, thread: u32) -> Vec<Ino> {
        let late = self.replies.remove(&thread).filter(|reply| !reply.is_covered(now));
        let Some(Reply { granted, directories, .. }) = late else { return Vec::new() };
        self.expiring.extend(directories.iter().map(|ino| (*ino, now + LIFETIME)));
        let stored = granted.entries.iter().filter(|entry| entry.has_attribute_grant);
        stored.map(|entry| Ino(entry.found.ino)).collect()
    }

    /// The kernel moves an entry together with its timeout.
    pub(super) fn on_rename(&mut self, from: Ino, to: Ino) {
        for Reply { directories, .. } in self.replies.values_mut() {
            if directories.contains(&from) && !directories.contains(&to) {
                directories.push(to);
            }
        }
        let moved = self.expiring.iter().filter(|(ino, _)| *ino == from && from != to);
        let until = moved.map(|(_, until)| *until).max();
        self.expiring.extend(until.map(|until| (to, until)));
    }

    /// Whether the kernel must not get a directory's attributes now.
    pub(super) fn is_closed(&self, now: Duration, directory: Ino) -> bool {
        self.is_expiring(now, directory)
            || self
                .replies
                .values()
                .any(|it| !it.is_covered(now) && it.directories.contains(&directory))
    }

    /// The thread and request of each reply that was sent and is at least this old. `None` if
    /// nothing is tracked.
    pub(super) fn due(&mut self, now: Duration, age: Duration) -> Option<Vec<(u32, u64)>> {
        self.expiring.retain(|(_, until)| now < *until);
        let due = self.replies.iter().filter(|(_, it)| it.is_sent && it.granted.at + age <= now);
        let due = due.map(|(thread, reply)| (*thread, reply.granted.request)).collect();
        (!self.replies.is_empty() || !self.expiring.is_empty()).then_some(due)
    }

    /// Handles what `/proc` has shown of a caller. Returns the inodes whose attributes must be
    /// invalidated. A directory is among them only once, because an invalidation makes the kernel
    /// discard the replies to the requests that wait for it to open.
    pub(super) fn on_seen(
        &mut self,
        now: Duration,
        (thread, request): (u32, u64),
        caller: ThreadState,
        renew: impl Fn(Ino, &Entry) -> bool,
    ) -> Vec<Ino> {
        let Some(reply) = self.reply(thread, request) else { return Vec::new() };
        let is_handled = reply.progress.has_handled_reply(caller);
        let Granted { directory, entries, .. } = &reply.granted;
        if !(is_handled && reply.is_covered(now)) && entries.iter().all(|it| renew(*directory, it))
        {
            reply.granted.at = now;
            reply.has_invalidated = false;
        }
        let mut stale = Vec::new();
        if !reply.is_covered(now) && !reply.has_invalidated {
            reply.has_invalidated = true;
            stale.extend(&reply.directories);
        }
        if is_handled {
            stale.extend(self.on_handled(now, thread));
        }
        stale
    }

    fn reply(&mut self, thread: u32, request: u64) -> Option<&mut Reply> {
        self.replies.get_mut(&thread).filter(|reply| reply.granted.request == request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: Ino = Ino(5);
    const OTHER: Ino = Ino(6);
    const FILE: Ino = Ino(9);
    const CALLER: (u32, u64) = (7, 1);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn granted() -> LateCallers {
        let entry = Entry {
            name: "a".into(),
            found: FileAttributes { ino: FILE.0, ..Default::default() },
            has_attribute_grant: true,
        };
        let mut callers = LateCallers::default();
        let (thread, request) = CALLER;
        let granted = Granted { request, directory: DIRECTORY, entries: vec![entry], at: ms(0) };
        callers.on_granted(thread, granted);
        assert_eq!(callers.due(ms(50), ms(50)), Some(vec![]), "it still waits for the reply");
        callers.on_sent(thread, request);
        assert_eq!(callers.due(ms(50), ms(50)), Some(vec![CALLER]));
        callers
    }

    #[test]
    fn a_caller_that_has_run_in_time_is_forgotten() {
        let mut callers = granted();
        assert_eq!(callers.on_handled(ms(180), CALLER.0), []);
        assert_eq!(callers.due(ms(180), ms(0)), None);
        let mut callers = granted();
        callers
            .on_seen(ms(50), CALLER, ThreadState::Elsewhere, |_, _| panic!("no renewal is needed"));
        assert_eq!(callers.due(ms(50), ms(0)), None);
    }

    #[test]
    fn a_starved_caller_closes_the_directory_once_its_name_has_changed() {
        let (mut callers, starved) = (granted(), ThreadState::Runnable(ms(9)));
        assert_eq!(callers.on_seen(ms(1000), CALLER, starved, |_, _| true), []);
        assert!(!callers.is_closed(ms(1180), DIRECTORY));
        assert_eq!(callers.on_seen(ms(60_000), CALLER, starved, |_, _| false), [DIRECTORY]);
        assert!(callers.is_closed(ms(60_000), DIRECTORY) && !callers.is_closed(ms(60_000), OTHER));
        assert_eq!(callers.on_seen(ms(60_030), CALLER, starved, |_, _| false), []);
        callers.on_rename(DIRECTORY, OTHER);
        let has_run = ThreadState::Runnable(ms(11));
        assert_eq!(callers.on_seen(ms(61_000), CALLER, has_run, |_, _| false), [FILE]);
        for directory in [DIRECTORY, OTHER] {
            assert!(callers.is_closed(ms(61_069), directory));
            assert!(!callers.is_closed(ms(61_070), directory));
        }
        assert_eq!(callers.due(ms(61_070), ms(0)), None);
    }

    #[test]
    fn a_directory_closes_even_if_the_caller_is_never_looked_at() {
        assert!(granted().is_closed(ms(181), DIRECTORY));
    }

    #[test]
    fn a_directorys_attributes_and_its_names_are_never_both_in_flight() {
        let mut callers = granted();
        assert!(!callers.allows_attributes(ms(1), DIRECTORY));
        assert!(callers.allows_attributes(ms(1), OTHER));
        assert!(callers.allows_names(DIRECTORY));
        assert!(!callers.allows_names(FILE), "the entry has attributes");
        callers.on_attributes_granted(ms(1), CALLER, OTHER);
        assert!(!callers.allows_names(OTHER) && callers.has_names_in(DIRECTORY));
        callers.on_handled(ms(2), CALLER.0);
        assert!(callers.allows_attributes(ms(2), DIRECTORY) && callers.allows_names(OTHER));

        callers.on_attributes_granted(ms(3), CALLER, DIRECTORY);
        assert!(!callers.allows_names(DIRECTORY));
        assert!(callers.allows_attributes(ms(60_000), DIRECTORY), "attributes close nothing");
    }
}
