//! The kernel's directory entries in an exclusive mount. An entry answers lookups until its timeout,
//! unless a call through the same mount removes or moves it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use curve_types::Ino;
use curve_wire::proto::{FileAttributes, RenameFile};

use super::calls::Name;
use crate::network;

#[derive(Default)]
pub struct Dentries {
    /// Each with the time at which it expires.
    entries: RefCell<BTreeMap<(Ino, Name), (FileAttributes, Duration)>>,
    /// Counts the removals and renames that have returned.
    changes: Cell<u64>,
}

impl Dentries {
    pub fn get(&self, parent: Ino, name: &Name) -> Option<FileAttributes> {
        let entries = self.entries.borrow();
        let (found, expires_at) = entries.get(&(parent, name.clone()))?;
        (network::now() < *expires_at).then_some(*found)
    }

    /// Call before a lookup. The result stores its reply, unless a change has overtaken it.
    pub fn begin_lookup(&self, parent: Ino, name: &Name) -> impl FnOnce(FileAttributes, Duration) {
        let (key, changes) = ((parent, name.clone()), self.changes.get());
        move |found, ttl| {
            if self.changes.get() == changes {
                self.entries.borrow_mut().insert(key, (found, network::now() + ttl));
            }
        }
    }

    pub fn remove(&self, parent: Ino, name: &Name) {
        self.changes.set(self.changes.get() + 1);
        self.entries.borrow_mut().remove(&(parent, name.clone()));
    }

    /// The entries keep their timeouts.
    pub fn rename(&self, args: &RenameFile) {
        self.changes.set(self.changes.get() + 1);
        let from = (Ino(args.parent), args.name.clone());
        let to = (Ino(args.new_parent), args.new_name.clone());
        let mut entries = self.entries.borrow_mut();
        let (moved, replaced) = (entries.remove(&from), entries.remove(&to));
        entries.extend(moved.map(|moved| (to, moved)));
        entries.extend(replaced.filter(|_| args.exchange).map(|replaced| (from, replaced)));
    }
}
