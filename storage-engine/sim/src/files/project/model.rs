//! The reference model of a directory tree. Pure.
//!
//! Each fact keeps the values that it has had since it was last durable. Normally a mount must show
//! the latest one. After a node has crashed, any of them is acceptable.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_testbed::network;
use curve_types::Ino;

use crate::files::calls::{Name, is_directory};
use crate::files::tree::{Found, Tree};

/// The target of a name whose creation has not returned.
pub const NEW: Ino = Ino(0);
pub const PERMISSIONS: u32 = 0o7777;

pub struct Fact<T> {
    /// Oldest first, and never empty.
    values: Vec<T>,
    /// The node that has set the latest value. No other node can make that durable.
    writer: network::Name,
}

impl<T: Default> Default for Fact<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Fact<T> {
    fn new(value: T) -> Self {
        Self { values: vec![value], writer: "" }
    }

    pub fn get(&self) -> &T {
        self.values.last().expect("it has a value")
    }

    pub fn set(&mut self, value: T, writer: network::Name) {
        self.values.push(value);
        self.writer = writer;
    }

    /// Records that `node` has made its changes durable.
    pub fn sync(&mut self, node: network::Name) {
        if self.writer == node {
            self.forget_history();
        }
    }

    fn forget_history(&mut self) {
        self.values.drain(..self.values.len() - 1);
    }
}

#[derive(Default)]
pub struct Inode {
    pub is_directory: bool,
    pub has_name: Fact<bool>,
    pub permissions: Fact<u32>,
    pub entries: BTreeMap<Name, Fact<Option<Ino>>>,
    pub content: Fact<Bytes>,
    pub xattr: Fact<Option<Bytes>>,
    /// How often the content has changed.
    pub changes: u64,
    /// `None` if the mtime has not been seen since the last change.
    pub mtime: Option<i64>,
    /// The mounts that have looked it up, each by its node and the time at which it began.
    pub known_to: Vec<(network::Name, Duration)>,
}

impl Inode {
    pub fn names(&self) -> BTreeMap<Name, Ino> {
        let entries = self.entries.iter();
        entries.filter_map(|(name, target)| Some((name.clone(), (*target.get())?))).collect()
    }

    pub fn set_content(&mut self, content: Vec<u8>, node: network::Name) {
        self.content.set(content.into(), node);
        self.changes += 1;
        self.mtime = None;
    }

    pub fn write(&mut self, at: usize, data: &[u8], node: network::Name) {
        let mut content = self.content.get().to_vec();
        content.resize(content.len().max(at + data.len()), 0);
        content[at..][..data.len()].copy_from_slice(data);
        self.set_content(content, node);
    }

    /// What a read returns.
    pub fn read(&self, at: usize, len: usize) -> Bytes {
        let content = self.content.get();
        content.slice(at.min(content.len())..(at + len).min(content.len()))
    }
}

/// How far a tree may differ from the latest values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tolerance {
    #[default]
    None,
    /// Changes that were not durable may be missing.
    Loss,
    /// A write may have been refused, so that later appends are elsewhere in that file.
    Refusal,
    /// Two mounts have changed the tree without seeing each other, so any name may differ too.
    Conflict,
}

pub struct Model {
    pub root: Ino,
    /// Includes those that have lost their last name.
    inodes: BTreeMap<Ino, Inode>,
}

impl Model {
    pub fn of(root: Ino, tree: Tree) -> Self {
        let inodes = tree.into_iter().map(|(ino, found)| {
            let entries = found.entries.into_iter();
            let inode = Inode {
                is_directory: is_directory(&found.attributes),
                has_name: Fact::new(true),
                permissions: Fact::new(found.attributes.mode & PERMISSIONS),
                entries: entries.map(|(name, target)| (name, Fact::new(Some(target)))).collect(),
                content: Fact::new(found.content),
                xattr: Fact::new(found.xattr),
                ..Inode::default()
            };
            (ino, inode)
        });
        Self { root, inodes: inodes.collect() }
    }

    pub fn inode(&mut self, ino: Ino) -> &mut Inode {
        self.inodes.get_mut(&ino).expect("the programs use only inodes of the model")
    }

    /// The directories, or else the files, that have a name.
    pub fn named(&self, directories: bool) -> Vec<Ino> {
        let named = self.inodes.iter().filter(|(_, inode)| *inode.has_name.get());
        named.filter(|(_, inode)| inode.is_directory == directories).map(|(ino, _)| *ino).collect()
    }

    pub fn target(&self, directory: Ino, name: &Name) -> Option<Ino> {
        *self.inodes[&directory].entries.get(name)?.get()
    }

    /// The entries from the root down to one name of an inode.
    pub fn path(&self, ino: Ino) -> Vec<(Ino, Name)> {
        for (directory, inode) in &self.inodes {
            if let Some((name, _)) = inode.entries.iter().find(|(_, it)| *it.get() == Some(ino)) {
                return [self.path(*directory), vec![(*directory, name.clone())]].concat();
            }
        }
        Vec::new()
    }

    pub fn links(&self, ino: Ino) -> u32 {
        let entries = self.inodes.values().flat_map(|inode| inode.entries.values());
        entries.filter(|target| *target.get() == Some(ino)).count() as u32
    }

    pub fn is_within(&self, ino: Ino, directory: Ino) -> bool {
        let mut children = self.inodes[&directory].names().into_values();
        ino == directory || children.any(|child| self.is_within(ino, child))
    }

    /// Changes entries together, as one operation does.
    pub fn set_targets(&mut self, changes: &[(Ino, &Name, Option<Ino>)], node: network::Name) {
        let mut replaced = Vec::new();
        for (directory, name, target) in changes {
            let entry = self.inode(*directory).entries.entry((*name).clone()).or_default();
            replaced.extend(*entry.get());
            entry.set(*target, node);
        }
        for ino in replaced {
            if self.links(ino) == 0 {
                self.inode(ino).has_name.set(false, node);
            }
        }
    }

    /// Replaces `NEW` once the creation has returned. Fails if the inode's number is in use.
    pub fn add(
        &mut self,
        (directory, name): (Ino, &Name),
        ino: Ino,
        is_directory: bool,
    ) -> Result<()> {
        let entry = self.inode(directory).entries.get_mut(name).expect("it points to NEW");
        *entry.values.last_mut().expect("it has a value") = Some(ino);
        let permissions = Fact::new(if is_directory { 0o755 } else { 0o644 });
        let mut inode = Inode { is_directory, permissions, ..Inode::default() };
        inode.has_name.set(true, entry.writer);
        ensure!(self.inodes.insert(ino, inode).is_none(), "inode number {ino} is used twice");
        Ok(())
    }

    /// Records an `fsync` of a file or a directory.
    pub fn sync(&mut self, ino: Ino, node: network::Name) {
        let inode = self.inode(ino);
        inode.content.sync(node);
        inode.permissions.sync(node);
        inode.has_name.sync(node);
        inode.entries.values_mut().for_each(|entry| entry.sync(node));
        for child in inode.names().into_values().filter(|child| *child != NEW) {
            self.inode(child).has_name.sync(node);
        }
    }

    /// Records a `syncfs`.
    pub fn sync_all(&mut self, node: network::Name) {
        for ino in Vec::from_iter(self.inodes.keys().copied()) {
            self.sync(ino, node);
        }
    }

    pub fn forget_history(&mut self) {
        for inode in self.inodes.values_mut() {
            inode.has_name.forget_history();
            inode.permissions.forget_history();
            inode.content.forget_history();
            inode.xattr.forget_history();
            inode.entries.values_mut().for_each(Fact::forget_history);
        }
    }

    /// Checks that each fact of `tree` has one of its possible values. A file in the trash counts as
    /// a link.
    pub fn check(&self, tree: &Tree, tolerance: Tolerance, has_trash: bool) -> Result<()> {
        for (ino, inode) in &self.inodes {
            let is_durable = inode.has_name.values.iter().all(|has_name| *has_name);
            let may_be_lost = !is_durable || tolerance == Tolerance::Conflict;
            ensure!(tree.contains_key(ino) || may_be_lost, "inode {ino} is lost");
        }
        for (ino, found) in tree {
            let Found { attributes, names, content, .. } = found;
            let has_right_links =
                attributes.links == *names || has_trash && attributes.links > *names;
            ensure!(
                is_directory(attributes) || has_right_links,
                "{ino} has {names} names: {attributes:?}"
            );
            let size =
                if is_directory(attributes) { attributes.size } else { content.len() as u64 };
            ensure!(size == attributes.size, "{size} bytes were read of {attributes:?}");
            if let Some(inode) = self.inodes.get(ino) {
                self.check_inode(inode, found, tolerance)
                    .with_context(|| format!("inode {ino}"))?;
            }
        }
        Ok(())
    }

    fn check_inode(&self, inode: &Inode, found: &Found, tolerance: Tolerance) -> Result<()> {
        let names = inode.entries.keys().chain(found.entries.keys());
        for name in names.filter(|_| tolerance != Tolerance::Conflict) {
            let target = found.entries.get(name);
            let target = target.map(|ino| if self.inodes.contains_key(ino) { *ino } else { NEW });
            let possible = inode.entries.get(name).map_or(&[None][..], |entry| &entry.values);
            ensure!(possible.contains(&target), "{name:?} is {target:?}, not one of {possible:?}");
        }
        let permissions = found.attributes.mode & PERMISSIONS;
        ensure!(inode.permissions.values.contains(&permissions), "its mode is {permissions:o}");
        ensure!(inode.xattr.values.contains(&found.xattr), "its xattr is {:?}", found.xattr);
        let versions = &inode.content.values;
        if versions.contains(&found.content) {
            return Ok(());
        }
        if tolerance >= Tolerance::Refusal && versions.len() > 1 {
            return check_untouched(&found.content, versions);
        }
        check_mixture(&found.content, versions)
    }
}

/// Checks that `found` has the bytes that all versions agree on.
fn check_untouched(found: &[u8], versions: &[Bytes]) -> Result<()> {
    let len = versions.iter().map(Bytes::len).min().unwrap_or_default();
    ensure!(found.len() >= len, "it has {} bytes, and never had fewer than {len}", found.len());
    let is_lost = |at: &usize| {
        found[*at] != versions[0][*at] && versions.iter().all(|it| it[*at] == versions[0][*at])
    };
    let lost = (0..len).find(is_lost);
    ensure!(lost.is_none(), "byte {lost:?} has changed, though nothing has written it");
    Ok(())
}

/// Checks that `found` has the size of one version, and each of its bytes that of one version.
pub fn check_mixture(found: &[u8], versions: &[Bytes]) -> Result<()> {
    let sizes = Vec::from_iter(versions.iter().map(Bytes::len));
    ensure!(sizes.contains(&found.len()), "it has {} bytes, not one of {sizes:?}", found.len());
    let is_known = |at: usize| versions.iter().any(|version| version.get(at) == found.get(at));
    if let Some(at) = (0..found.len()).find(|at| !is_known(*at)) {
        let shown = &found[at..found.len().min(at + 8)];
        anyhow::bail!("byte {at} of {} is wrong: {shown:?}", found.len());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use curve_api::proto::FileAttributes;

    use super::*;

    const ROOT: Ino = Ino(1);
    const FILE: Ino = Ino(2);
    const NAME: Name = Name::from_static(b"a");

    fn tree(content: Option<&'static [u8]>) -> Tree {
        let found = |mode, content: &'static [u8]| Found {
            attributes: FileAttributes {
                mode,
                links: 1,
                size: content.len() as u64,
                ..Default::default()
            },
            names: 1,
            entries: BTreeMap::new(),
            content: content.into(),
            xattr: None,
        };
        let mut root = found(libc::S_IFDIR | 0o755, b"");
        root.entries.extend(content.map(|_| (NAME, FILE)));
        let file = content.map(|content| (FILE, found(libc::S_IFREG | 0o644, content)));
        [(ROOT, root)].into_iter().chain(file).collect()
    }

    #[test]
    fn only_changes_that_their_node_has_not_synced_may_be_lost() {
        let mut model = Model::of(ROOT, tree(None));
        model.set_targets(&[(ROOT, &NAME, Some(NEW))], "one");
        model.add((ROOT, &NAME), FILE, false).unwrap();
        model.inode(FILE).write(0, b"old", "one");
        let accepts =
            |model: &Model, found| model.check(&tree(found), Tolerance::Loss, false).is_ok();
        model.sync(FILE, "other");
        assert!(
            accepts(&model, None) && accepts(&model, Some(b"")) && accepts(&model, Some(b"old"))
        );

        model.sync(FILE, "one");
        model.inode(FILE).write(2, b"ew", "one");
        assert!(accepts(&model, Some(b"old")) && accepts(&model, Some(b"olew")));
        for wrong in [None, Some(&b""[..]), Some(b"ol"), Some(b"o\0ew")] {
            assert!(!accepts(&model, wrong), "{wrong:?}");
        }
    }
}
