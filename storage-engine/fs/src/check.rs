//! Compares all inodes of a file system with the names that point to them, and mends what does not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{
    DirectoryEntry, FileAttributes, FileName, ListDirectory, RepairInode, UnnamedFile, mutation,
    query,
};
use futures::{StreamExt, TryStreamExt, stream};

use crate::tree::is_directory;
use crate::{FileSystem, FsError, across};

/// Directories that are read beside each other.
const READ_AT_ONCE: usize = 8;
/// What was found while somebody changed it is as it should be by then.
const PAUSE: Duration = Duration::from_secs(1);

/// What is there of everything.
#[derive(Default)]
struct Found {
    inodes: BTreeMap<Ino, FileAttributes>,
    entries: Vec<(Ino, DirectoryEntry)>,
    /// Where each directory says that it is.
    parents: BTreeMap<Ino, Ino>,
    /// Inodes that are known to have no name.
    unnamed: BTreeSet<Ino>,
}

struct Listed {
    directory: Ino,
    /// None if it is gone.
    parent: Option<Ino>,
    entries: Vec<DirectoryEntry>,
}

/// What was found of an inode by looking at all names.
#[derive(Clone, Copy, Default)]
struct Counts {
    names: u32,
    entries: u64,
    /// Of the entries.
    directories: u32,
    /// A directory that has a name of it: the one that it says it is in, if that has one.
    parent: Option<Ino>,
}

/// In a sentence, as users read it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum What {
    NoInode { directory: Ino, name: Bytes, ino: Ino },
    OtherType { directory: Ino, name: Bytes, ino: Ino },
    // With the time, since one that is being moved is found so again and again.
    OtherName { directory: Ino, name: Bytes, ino: Ino, changed_ns: i64 },
    Parent { ino: Ino, parent: Ino },
    Names { ino: Ino, names: u32, is_noted: bool },
    Links { ino: Ino, links: u32, expected: u32 },
    Entries { directory: Ino, entries: u64, counted: u64 },
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        match self {
            Self::NoInode { directory, name, ino } => {
                let name = text(name);
                write!(f, "{name:?} in directory {directory} is inode {ino}, which is not there")
            }
            Self::OtherType { directory, name, ino } => {
                let name = text(name);
                write!(
                    f,
                    "{name:?} in directory {directory} is of another type than its inode {ino}"
                )
            }
            Self::OtherName { directory, name, ino, .. } => {
                let name = text(name);
                write!(f, "{name:?} in directory {directory} is a second name of directory {ino}")
            }
            Self::Parent { ino, parent } => {
                write!(f, "directory {ino} is in directory {parent}, but says otherwise")
            }
            Self::Names { ino, names, is_noted } => {
                let noted = if *is_noted { "noted" } else { "not noted" };
                write!(f, "inode {ino} has {names} names, and is {noted} as one without")
            }
            Self::Links { ino, links, expected } => {
                write!(f, "inode {ino} has {links} links, {expected} would be right")
            }
            Self::Entries { directory, entries, counted } => {
                write!(f, "directory {directory} has {entries} entries, but counts {counted}")
            }
        }
    }
}

impl What {
    /// Whose records are wrong.
    fn ino(&self) -> Ino {
        match self {
            Self::Names { ino, .. } | Self::Links { ino, .. } | Self::Parent { ino, .. } => *ino,
            Self::NoInode { directory, .. }
            | Self::OtherType { directory, .. }
            | Self::OtherName { directory, .. }
            | Self::Entries { directory, .. } => *directory,
        }
    }

    /// What has been done about it.
    fn repaired(&self) -> String {
        match self {
            Self::NoInode { .. } | Self::OtherName { .. } => "removed the name".to_owned(),
            Self::Names { ino, names: 0, .. } => format!("named it /lost+found/inode-{ino}"),
            _ => "corrected".to_owned(),
        }
    }
}

/// Something that is wrong, and what mends it.
pub struct Fault {
    what: What,
    repair: mutation::Kind,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.what.fmt(f)
    }
}

impl Found {
    fn counts(&self) -> BTreeMap<Ino, Counts> {
        // All that mount it know the root.
        let mut counts = BTreeMap::from([(Ino::ROOT, Counts { names: 1, ..Counts::default() })]);
        for (directory, entry) in &self.entries {
            let ino = Ino(entry.ino);
            let mode = self.inodes.get(&ino).map_or(entry.mode, |inode| inode.mode);
            let named = counts.entry(ino).or_default();
            named.names += 1;
            if named.parent.is_none() || self.parents.get(&ino) == Some(directory) {
                named.parent = Some(*directory);
            }
            let within = counts.entry(*directory).or_default();
            within.entries += 1;
            within.directories += u32::from(is_directory(mode));
        }
        counts
    }
}

/// Those of one inode follow each other, and have one repair. Repairs of entries change their directories, so
/// they come last.
fn faults(found: &Found) -> Vec<Fault> {
    let (counts, mut faults) = (found.counts(), Vec::new());
    for (ino, inode) in &found.inodes {
        let counts = counts.get(ino).copied().unwrap_or_default();
        inode_faults(found, inode, counts, &mut faults);
    }
    // What gets a name in a directory changes that, which may have a fault itself.
    faults.sort_by_key(
        |fault| matches!(&fault.repair, mutation::Kind::RepairInode(asked) if asked.names == 0),
    );
    for (directory, entry) in &found.entries {
        let (directory, name, ino) = (*directory, entry.name.clone(), Ino(entry.ino));
        let asked = FileName { ino: directory.0, name: name.clone() };
        let what = match found.inodes.get(&ino) {
            None => What::NoInode { directory, name, ino },
            Some(inode) if inode.mode & libc::S_IFMT != entry.mode & libc::S_IFMT => {
                What::OtherType { directory, name, ino }
            }
            Some(inode) if is_directory(inode.mode) && counts[&ino].parent != Some(directory) => {
                What::OtherName { directory, name, ino, changed_ns: inode.changed_ns }
            }
            Some(_) => continue,
        };
        faults.push(Fault { what, repair: mutation::Kind::RepairEntry(asked) });
    }
    faults
}

fn inode_faults(found: &Found, inode: &FileAttributes, counts: Counts, faults: &mut Vec<Fault>) {
    let FileAttributes { ino, links, size, changed_ns, .. } = *inode;
    let Counts { names, entries, directories, parent } = counts;
    let is_noted = found.unnamed.contains(&Ino(ino));
    let is_wrong = |parent: &Ino| found.parents.get(&Ino(ino)).is_some_and(|said| said != parent);
    let parent = parent.filter(is_wrong).map_or(0, |parent| parent.0);
    let is_removed = names == 0 && is_noted;
    let asked = RepairInode { ino, changed_ns, names, entries, directories, parent };
    let (ino, is_directory) = (Ino(ino), is_directory(inode.mode));
    let mut push = |is_wrong: bool, what| {
        let repair = mutation::Kind::RepairInode(asked);
        faults.extend(is_wrong.then_some(Fault { what, repair }));
    };
    push((names == 0) != is_noted, What::Names { ino, names, is_noted });
    push(parent != 0, What::Parent { ino, parent: Ino(parent) });
    let expected = match is_directory {
        _ if is_removed => 0,
        true => 2 + directories,
        // One that has lost its name gets another.
        false => names.max(1),
    };
    push(links != expected, What::Links { ino, links, expected });
    // What is in a removed directory goes bit by bit, and is not counted.
    let is_counted = is_directory && !is_removed;
    push(is_counted && size != entries, What::Entries { directory: ino, entries, counted: size });
}

impl FileSystem {
    /// What is wrong with names and inodes, and how many inodes there are. It may be in use.
    pub async fn check(&self) -> Result<(Vec<Fault>, usize), FsError> {
        let found = self.find_all().await?;
        let (first, count) = (faults(&found), found.inodes.len());
        if first.is_empty() {
            return Ok((first, count));
        }
        tokio::time::sleep(PAUSE).await;
        // What a mount has left half done is no fault.
        for partition in 0..self.shared.partitions.count() {
            across::settle_all(&self.shared.files, partition, PAUSE.as_secs() as u32).await?;
        }
        let first: BTreeMap<_, _> =
            first.into_iter().map(|fault| (fault.what, fault.repair)).collect();
        let mut again = faults(&self.find_all().await?);
        // What has changed in between may have been moved past the search twice.
        again.retain(|fault| first.get(&fault.what) == Some(&fault.repair));
        Ok((again, count))
    }

    /// Mends what `check` has found, but for what has changed since. Says of each fault what was done.
    pub async fn repair(&self, faults: &[Fault]) -> Vec<String> {
        let mut said = Vec::new();
        for same in faults.chunk_by(|one, next| one.repair == next.repair) {
            let repaired = self.change(same[0].what.ino(), same[0].repair.clone()).await;
            let why_not = match repaired {
                Ok(_) => None,
                Err(FsError::Refused(libc::EAGAIN | libc::ESTALE)) => {
                    Some("left, as it has changed meanwhile".to_owned())
                }
                Err(error) => Some(error.to_string()),
            };
            said.extend(same.iter().map(|fault| {
                let done = why_not.clone().unwrap_or_else(|| fault.what.repaired());
                format!("{fault}: {done}")
            }));
        }
        said
    }

    async fn find_all(&self) -> Result<Found, FsError> {
        let mut found = Found::default();
        for partition in 0..self.count_partitions().await? {
            let of_partition = Ino::new(partition, 0);
            let mut from = 0;
            loop {
                let some = self.ask(of_partition, query::Kind::Inodes(from)).await?.inodes;
                let Some(last) = some.last() else { break };
                from = last.ino + 1;
                found.inodes.extend(some.into_iter().map(|inode| (Ino(inode.ino), inode)));
            }
        }
        let directories = found.inodes.iter().filter(|(_, inode)| is_directory(inode.mode));
        let lists = stream::iter(directories.map(|(ino, _)| self.entries(*ino)));
        let lists: Vec<_> = lists.buffer_unordered(READ_AT_ONCE).try_collect().await?;
        for Listed { directory, parent, entries } in lists {
            found.parents.extend(parent.map(|parent| (directory, parent)));
            found.entries.extend(entries.into_iter().map(|entry| (directory, entry)));
        }
        found.unnamed = self.unnamed().await?.into_iter().map(|file| Ino(file.ino)).collect();
        Ok(found)
    }

    /// What no name points to.
    pub(crate) async fn unnamed(&self) -> Result<Vec<UnnamedFile>, FsError> {
        let mut found = Vec::new();
        for partition in 0..self.shared.partitions.count() {
            let mut from = 0;
            loop {
                let asked = query::Kind::Unnamed(from);
                let some = self.ask(Ino::new(partition, 0), asked).await?.unnamed;
                let Some(last) = some.last() else { break };
                from = Ino(last.ino).number() + 1;
                found.extend(some);
            }
        }
        Ok(found)
    }

    async fn entries(&self, directory: Ino) -> Result<Listed, FsError> {
        let mut found = Listed { directory, parent: None, entries: Vec::new() };
        let (ino, mut cookie) = (directory.0, 0);
        loop {
            let asked = ListDirectory { ino, cookie, count_max: u32::MAX, with_attributes: false };
            let facts = match self.ask(directory, query::Kind::List(asked)).await {
                // It was removed meanwhile.
                Err(FsError::Refused(libc::ESTALE)) => return Ok(found),
                facts => facts?,
            };
            found.parent = Some(Ino(facts.ino));
            let Some(last) = facts.entries.last() else { return Ok(found) };
            cookie = last.cookie;
            found.entries.extend(facts.entries);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found() -> Found {
        let inode = |ino, mode, links, size| {
            let changed_ns = ino as i64;
            let rest = FileAttributes::default();
            (Ino(ino), FileAttributes { ino, mode, links, size, changed_ns, ..rest })
        };
        let entry = |directory, ino, mode, name: &str| {
            let name = name.to_owned().into();
            (Ino(directory), DirectoryEntry { name, ino, mode, ..DirectoryEntry::default() })
        };
        let (file, directory) = (libc::S_IFREG, libc::S_IFDIR);
        Found {
            inodes: [
                inode(1, directory | 0o755, 3, 2),
                inode(2, directory | 0o755, 2, 1),
                inode(3, file | 0o644, 2, 100),
                inode(4, file | 0o644, 0, 100),
            ]
            .into(),
            entries: vec![
                entry(1, 2, directory, "directory"),
                entry(1, 3, file, "one"),
                entry(2, 3, file, "other"),
            ],
            parents: [(Ino(1), Ino(1)), (Ino(2), Ino(1))].into(),
            unnamed: [Ino(4)].into(),
        }
    }

    fn faults_after(change: fn(&mut Found)) -> Vec<Fault> {
        let mut found = found();
        change(&mut found);
        faults(&found)
    }

    fn after(change: fn(&mut Found)) -> String {
        faults_after(change).iter().map(|fault| format!("{fault}\n")).collect()
    }

    #[test]
    fn what_does_not_fit_is_found() {
        assert_eq!(after(|_| {}), "");
        let text = after(|found| found.inodes.retain(|ino, _| *ino != Ino(3)));
        assert!(text.contains("\"one\" in directory 1 is inode 3, which is not there"), "{text}");
        let text = after(|found| found.entries.truncate(2));
        assert!(text.contains("inode 3 has 2 links, 1 would be right"), "{text}");
        assert!(text.contains("directory 2 has 0 entries, but counts 1"), "{text}");
        let text = after(|found| found.unnamed.clear());
        assert!(text.contains("inode 4 has 0 names, and is not noted"), "{text}");
        let text = after(|found| found.entries[1].1.mode = libc::S_IFIFO);
        assert!(text.contains("\"one\" in directory 1 is of another type"), "{text}");
        let text = after(|found| found.parents = [(Ino(2), Ino(7))].into());
        assert_eq!(text, "directory 2 is in directory 1, but says otherwise\n");
        let text = after(|found| found.entries.insert(0, (Ino(7), found.entries[0].1.clone())));
        assert_eq!(text, "\"directory\" in directory 7 is a second name of directory 2\n");
    }

    #[test]
    fn each_fault_is_mended_by_what_was_found() {
        let repairs = |change| {
            let faults = faults_after(change).into_iter();
            faults.map(|fault| fault.repair).collect::<Vec<_>>()
        };
        let entry = |ino, name: &'static str| {
            mutation::Kind::RepairEntry(FileName { ino, name: name.into() })
        };
        let inode = |ino, names, entries, directories| {
            let changed_ns = ino as i64;
            let asked = RepairInode { ino, changed_ns, names, entries, directories, parent: 0 };
            mutation::Kind::RepairInode(asked)
        };
        let gone = repairs(|found| found.inodes.retain(|ino, _| *ino != Ino(3)));
        assert_eq!(gone, [entry(1, "one"), entry(2, "other")]);
        let other_type = repairs(|found| found.entries[0].1.mode = libc::S_IFREG);
        assert_eq!(other_type, [entry(1, "directory")], "its directory counts what is there");
        let lost = repairs(|found| found.entries.truncate(0));
        let (root, lost_directory) = (inode(1, 1, 0, 0), inode(2, 0, 0, 0));
        let expected = [&root, &root, &lost_directory, &lost_directory, &inode(3, 0, 0, 0)];
        // The file had two names, and gets one.
        assert_eq!(lost.iter().collect::<Vec<_>>()[..5], expected);
        assert_eq!(repairs(|found| found.unnamed = [Ino(3), Ino(4)].into()), [inode(3, 2, 0, 0)]);
    }
}
