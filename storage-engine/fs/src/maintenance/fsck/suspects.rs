//! Finds apparent inconsistencies in the sorted facts of a scan, one inode at a time.

use std::collections::HashMap;
use std::io;

use curve_api::proto::RepairInode;
use curve_types::Ino;

use super::facts::{Fact, Inode, Listed};
use super::fault::{Flaw, Problem};
use super::sort::Sorted;
use crate::inode::is_directory;

/// A fault, or the trace of a mutation during the scan.
pub enum Suspect {
    Inode(Problem, RepairInode),
    Entry { directory: Ino, cookie: u64, ino: Ino, flaw: Flaw },
}

/// The facts about one inode.
#[derive(Default)]
struct Group {
    ino: u64,
    inode: Option<Inode>,
    is_orphan: bool,
    listed: Listed,
    /// The number of entries that refer to the inode.
    names: u32,
    /// Directory, cookie and file type of those that may be wrong, which a file's rarely are.
    doubtful: Vec<(Ino, u64, u32)>,
}

/// Reports suspects in the order of their inodes.
pub fn find(sorted: &Sorted, mut report: impl FnMut(Suspect) -> io::Result<()>) -> io::Result<()> {
    // A directory's link count follows the types of the inodes, also where its entries disagree.
    let mut corrections: HashMap<Ino, i32> = HashMap::new();
    for_each_group(sorted, |group| {
        let Some(inode) = group.inode else { return Ok(()) };
        for (directory, _, kind) in &group.doubtful {
            let change = i32::from(is_directory(inode.kind)) - i32::from(is_directory(*kind));
            if change != 0 {
                *corrections.entry(*directory).or_default() += change;
            }
        }
        Ok(())
    })?;
    for_each_group(sorted, |group| {
        let correction = corrections.get(&Ino(group.ino)).copied().unwrap_or_default();
        let of_inode = group.inode.map(|inode| group.inode_suspects(inode, correction));
        of_inode.into_iter().flatten().chain(group.entry_suspects()).try_for_each(&mut report)
    })
}

fn for_each_group(
    sorted: &Sorted,
    mut visit: impl FnMut(&Group) -> io::Result<()>,
) -> io::Result<()> {
    // An empty group has no suspects.
    let mut group = Group::default();
    sorted.try_for_each(|row| {
        let (Ino(ino), fact) = Fact::decode(row);
        if ino != group.ino {
            visit(&group)?;
            // The root has no entry but is always reachable.
            group = Group { ino, names: u32::from(ino == Ino::ROOT.0), ..Group::default() };
        }
        group.add(fact);
        Ok(())
    })?;
    visit(&group)
}

impl Group {
    fn add(&mut self, fact: Fact) {
        match fact {
            Fact::Inode(inode) => self.inode = Some(inode),
            Fact::Orphan => self.is_orphan = true,
            Fact::Listed(listed) => self.listed = listed,
            Fact::Entry { directory, cookie, kind } => {
                self.names += 1;
                if is_directory(kind) || self.inode.is_none_or(|inode| inode.kind != kind) {
                    self.doubtful.push((directory, cookie, kind));
                }
            }
        }
    }

    /// For a directory: one that has an entry for it, preferably its recorded parent.
    fn parent(&self) -> Option<Ino> {
        let mut directories = self.doubtful.iter().map(|(directory, ..)| *directory);
        let first = directories.clone().next();
        directories.find(|directory| directory.0 == self.listed.parent).or(first)
    }

    /// They all share one repair.
    fn inode_suspects(&self, inode: Inode, correction: i32) -> impl Iterator<Item = Suspect> {
        let Self { ino, names, is_orphan, listed, .. } = *self;
        let Inode { kind, links, size, changed_ns } = inode;
        let is_wrong = |parent: &Ino| listed.parent != 0 && listed.parent != parent.0;
        let parent = self.parent().filter(is_wrong).map_or(0, |parent| parent.0);
        let (entries, directories) =
            (listed.entries, listed.directories.saturating_add_signed(correction));
        let repair = RepairInode { ino, changed_ns, names, entries, directories, parent };
        let (ino, is_removed) = (Ino(ino), names == 0 && is_orphan);
        let expected = match is_directory(kind) {
            _ if is_removed => 0,
            true => 2 + directories,
            // A file without an entry gets one in lost+found.
            false => names.max(1),
        };
        // A removed directory's entries are deleted gradually, without updating its count.
        let is_miscounted = is_directory(kind) && !is_removed && size != entries;
        let problems = [
            ((names == 0) != is_orphan).then_some(Problem::Names { ino, names, is_orphan }),
            (parent != 0).then_some(Problem::Parent { ino, parent: Ino(parent) }),
            (links != expected).then_some(Problem::Links { ino, links, expected }),
            is_miscounted.then_some(Problem::Entries { directory: ino, entries, counted: size }),
        ];
        problems.into_iter().flatten().map(move |problem| Suspect::Inode(problem, repair))
    }

    fn entry_suspects(&self) -> impl Iterator<Item = Suspect> {
        let parent = self.parent();
        self.doubtful.iter().filter_map(move |&(directory, cookie, kind)| {
            let flaw = match self.inode {
                None => Flaw::NoInode,
                Some(inode) if inode.kind != kind => Flaw::WrongType,
                Some(_) if parent == Some(directory) => return None,
                Some(Inode { changed_ns, .. }) => Flaw::ExtraLink { changed_ns },
            };
            Some(Suspect::Entry { directory, cookie, ino: Ino(self.ino), flaw })
        })
    }
}
