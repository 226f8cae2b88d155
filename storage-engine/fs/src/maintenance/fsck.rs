//! Online fsck: cross-checks all inodes against the directory entries, and repairs inconsistencies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{
    DirectoryEntry, FileAttributes, FileName, ListDirectory, RepairInode, mutation, query,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::gc_scan::list_orphans;
use crate::error::FsError;
use crate::inode::is_directory;
use crate::metadata::{MetadataSession, two_phase};
use crate::request::Request;

/// Directories that are listed concurrently.
const LIST_CONCURRENCY: usize = 8;
/// The pause between the two scans. Apparent faults from concurrent mutations are gone by then.
const PAUSE: Duration = Duration::from_secs(1);

/// The result of one scan of the file system.
#[derive(Default)]
struct Scan {
    inodes: BTreeMap<Ino, FileAttributes>,
    entries: Vec<(Ino, DirectoryEntry)>,
    /// The parent that each directory records.
    parents: BTreeMap<Ino, Ino>,
    /// Inodes on the orphan list.
    orphans: BTreeSet<Ino>,
}

struct Listed {
    directory: Ino,
    /// `None` if the directory no longer exists.
    parent: Option<Ino>,
    entries: Vec<DirectoryEntry>,
}

/// An inode's counts according to the directory entries.
#[derive(Clone, Copy, Default)]
struct Counts {
    names: u32,
    entries: u64,
    /// Entries that are directories.
    directories: u32,
    /// A directory with an entry for the inode, preferably its recorded parent.
    parent: Option<Ino>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    NoInode { directory: Ino, name: Bytes, ino: Ino },
    WrongType { directory: Ino, name: Bytes, ino: Ino },
    // Includes the ctime, because a directory that keeps moving can appear twice in both scans.
    ExtraLink { directory: Ino, name: Bytes, ino: Ino, changed_ns: i64 },
    Parent { ino: Ino, parent: Ino },
    Names { ino: Ino, names: u32, is_orphan: bool },
    Links { ino: Ino, links: u32, expected: u32 },
    Entries { directory: Ino, entries: u64, counted: u64 },
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        match self {
            Self::NoInode { directory, name, ino } => {
                let name = text(name);
                write!(f, "{name:?} in directory {directory} refers to missing inode {ino}")
            }
            Self::WrongType { directory, name, ino } => {
                let name = text(name);
                write!(
                    f,
                    "{name:?} in directory {directory} has a different file type than inode {ino}"
                )
            }
            Self::ExtraLink { directory, name, ino, .. } => {
                let name = text(name);
                write!(f, "{name:?} in directory {directory} is an extra link to directory {ino}")
            }
            Self::Parent { ino, parent } => {
                write!(
                    f,
                    "directory {ino} is in directory {parent}, but records a different parent"
                )
            }
            Self::Names { ino, names, is_orphan } => {
                let is = if *is_orphan { "is" } else { "is not" };
                write!(f, "inode {ino} has {names} directory entries, but {is} on the orphan list")
            }
            Self::Links { ino, links, expected } => {
                write!(f, "inode {ino} has link count {links}, expected {expected}")
            }
            Self::Entries { directory, entries, counted } => {
                write!(
                    f,
                    "directory {directory} has {entries} entries, but its entry count is {counted}"
                )
            }
        }
    }
}

impl Problem {
    /// The inode whose records are wrong.
    fn ino(&self) -> Ino {
        match self {
            Self::Names { ino, .. } | Self::Links { ino, .. } | Self::Parent { ino, .. } => *ino,
            Self::NoInode { directory, .. }
            | Self::WrongType { directory, .. }
            | Self::ExtraLink { directory, .. }
            | Self::Entries { directory, .. } => *directory,
        }
    }

    /// Describes the repair.
    fn repaired(&self) -> String {
        match self {
            Self::NoInode { .. } | Self::ExtraLink { .. } => "removed the entry".to_owned(),
            Self::Names { ino, names: 0, .. } => format!("linked as /lost+found/inode-{ino}"),
            _ => "corrected".to_owned(),
        }
    }
}

/// An inconsistency, and the mutation that repairs it.
pub struct Fault {
    problem: Problem,
    repair: mutation::Kind,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem.fmt(f)
    }
}

impl Scan {
    fn counts(&self) -> BTreeMap<Ino, Counts> {
        // The root has no entry but is always reachable.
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

/// The faults of one inode are adjacent and share one repair. Repairs of entries modify their
/// directories, so they come last.
fn faults(scan: &Scan) -> Vec<Fault> {
    let (counts, mut faults) = (scan.counts(), Vec::new());
    for (ino, inode) in &scan.inodes {
        let counts = counts.get(ino).copied().unwrap_or_default();
        inode_faults(scan, inode, counts, &mut faults);
    }
    // Linking an inode into lost+found modifies directories, whose own faults must be repaired
    // first.
    faults.sort_by_key(
        |fault| matches!(&fault.repair, mutation::Kind::RepairInode(args) if args.names == 0),
    );
    for (directory, entry) in &scan.entries {
        let (directory, name, ino) = (*directory, entry.name.clone(), Ino(entry.ino));
        let args = FileName { ino: directory.0, name: name.clone() };
        let problem = match scan.inodes.get(&ino) {
            None => Problem::NoInode { directory, name, ino },
            Some(inode) if inode.mode & libc::S_IFMT != entry.mode & libc::S_IFMT => {
                Problem::WrongType { directory, name, ino }
            }
            Some(inode) if is_directory(inode.mode) && counts[&ino].parent != Some(directory) => {
                Problem::ExtraLink { directory, name, ino, changed_ns: inode.changed_ns }
            }
            Some(_) => continue,
        };
        faults.push(Fault { problem, repair: mutation::Kind::RepairEntry(args) });
    }
    faults
}

fn inode_faults(scan: &Scan, inode: &FileAttributes, counts: Counts, faults: &mut Vec<Fault>) {
    let FileAttributes { ino, links, size, changed_ns, .. } = *inode;
    let Counts { names, entries, directories, parent } = counts;
    let is_orphan = scan.orphans.contains(&Ino(ino));
    let is_wrong =
        |parent: &Ino| scan.parents.get(&Ino(ino)).is_some_and(|recorded| recorded != parent);
    let parent = parent.filter(is_wrong).map_or(0, |parent| parent.0);
    let is_removed = names == 0 && is_orphan;
    let args = RepairInode { ino, changed_ns, names, entries, directories, parent };
    let (ino, is_directory) = (Ino(ino), is_directory(inode.mode));
    let mut push = |is_wrong: bool, problem| {
        let repair = mutation::Kind::RepairInode(args);
        faults.extend(is_wrong.then_some(Fault { problem, repair }));
    };
    push((names == 0) != is_orphan, Problem::Names { ino, names, is_orphan });
    push(parent != 0, Problem::Parent { ino, parent: Ino(parent) });
    let expected = match is_directory {
        _ if is_removed => 0,
        true => 2 + directories,
        // A file without an entry gets one in lost+found.
        false => names.max(1),
    };
    push(links != expected, Problem::Links { ino, links, expected });
    // A removed directory's entries are deleted gradually, without updating its count.
    let is_counted = is_directory && !is_removed;
    push(
        is_counted && size != entries,
        Problem::Entries { directory: ino, entries, counted: size },
    );
}

/// Returns the faults that two scans agree on, and the number of inodes. The file system may be in
/// use.
pub async fn check(session: &MetadataSession) -> Result<(Vec<Fault>, usize), FsError> {
    let scan = scan_all(session).await?;
    let (first, count) = (faults(&scan), scan.inodes.len());
    if first.is_empty() {
        return Ok((first, count));
    }
    tokio::time::sleep(PAUSE).await;
    // An unfinished two-phase commit is not a fault.
    for partition in 0..session.placement.partition_count() {
        two_phase::resolve_all(&session.files, partition, PAUSE.as_secs() as u32).await?;
    }
    let first: BTreeMap<_, _> =
        first.into_iter().map(|fault| (fault.problem, fault.repair)).collect();
    let mut second = faults(&scan_all(session).await?);
    // The repair includes the ctime: an inode that has changed may have raced with both scans.
    second.retain(|fault| first.get(&fault.problem) == Some(&fault.repair));
    Ok((second, count))
}

/// Repairs faults, except in inodes that have changed since the check. Returns one line per fault.
pub async fn repair(session: &MetadataSession, faults: &[Fault]) -> Vec<String> {
    let mut lines = Vec::new();
    for same in faults.chunk_by(|one, next| one.repair == next.repair) {
        let (ino, repair) = (same[0].problem.ino(), same[0].repair.clone());
        let failure = match session.mutate(Request::INTERNAL, ino, repair).await {
            Ok(_) => None,
            Err(FsError::Refused(libc::EAGAIN | libc::ESTALE)) => {
                Some("skipped, because it has changed since the check".to_owned())
            }
            Err(error) => Some(error.to_string()),
        };
        lines.extend(same.iter().map(|fault| {
            let outcome = failure.clone().unwrap_or_else(|| fault.problem.repaired());
            format!("{fault}: {outcome}")
        }));
    }
    lines
}

async fn scan_all(session: &MetadataSession) -> Result<Scan, FsError> {
    let mut scan = Scan::default();
    for partition in 0..session.refresh_placement().await? {
        let (target, mut from) = (Ino::new(partition, 0), 0);
        loop {
            let page =
                session.query(Request::INTERNAL, target, query::Kind::Inodes(from)).await?.inodes;
            let Some(last) = page.last() else { break };
            from = last.ino + 1;
            scan.inodes.extend(page.into_iter().map(|inode| (Ino(inode.ino), inode)));
        }
    }
    let directories = scan.inodes.iter().filter(|(_, inode)| is_directory(inode.mode));
    let lists = stream::iter(directories.map(|(ino, _)| list(session, *ino)));
    let lists: Vec<_> = lists.buffer_unordered(LIST_CONCURRENCY).try_collect().await?;
    for Listed { directory, parent, entries } in lists {
        scan.parents.extend(parent.map(|parent| (directory, parent)));
        scan.entries.extend(entries.into_iter().map(|entry| (directory, entry)));
    }
    scan.orphans = list_orphans(session).await?.into_iter().map(|file| Ino(file.ino)).collect();
    Ok(scan)
}

async fn list(session: &MetadataSession, directory: Ino) -> Result<Listed, FsError> {
    let mut listed = Listed { directory, parent: None, entries: Vec::new() };
    let (ino, mut cookie) = (directory.0, 0);
    loop {
        let args = ListDirectory { ino, cookie, count_max: u32::MAX, ..ListDirectory::default() };
        let reply = match session.query(Request::INTERNAL, directory, query::Kind::List(args)).await
        {
            // The directory was removed during the scan.
            Err(FsError::Refused(libc::ESTALE)) => return Ok(listed),
            reply => reply?,
        };
        listed.parent = Some(Ino(reply.ino));
        let Some(last) = reply.entries.last() else { return Ok(listed) };
        cookie = last.cookie;
        listed.entries.extend(reply.entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan() -> Scan {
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
        Scan {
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
            orphans: [Ino(4)].into(),
        }
    }

    fn faults_after(change: fn(&mut Scan)) -> Vec<Fault> {
        let mut scan = scan();
        change(&mut scan);
        faults(&scan)
    }

    fn after(change: fn(&mut Scan)) -> String {
        faults_after(change).iter().map(|fault| format!("{fault}\n")).collect()
    }

    #[test]
    fn inconsistencies_are_detected() {
        assert_eq!(after(|_| {}), "");
        let text = after(|scan| scan.inodes.retain(|ino, _| *ino != Ino(3)));
        assert!(text.contains("\"one\" in directory 1 refers to missing inode 3"), "{text}");
        let text = after(|scan| scan.entries.truncate(2));
        assert!(text.contains("inode 3 has link count 2, expected 1"), "{text}");
        assert!(text.contains("directory 2 has 0 entries, but its entry count is 1"), "{text}");
        let text = after(|scan| scan.orphans.clear());
        assert!(
            text.contains("inode 4 has 0 directory entries, but is not on the orphan list"),
            "{text}"
        );
        let text = after(|scan| scan.entries[1].1.mode = libc::S_IFIFO);
        assert!(text.contains("\"one\" in directory 1 has a different file type"), "{text}");
        let text = after(|scan| scan.parents = [(Ino(2), Ino(7))].into());
        assert_eq!(text, "directory 2 is in directory 1, but records a different parent\n");
        let text = after(|scan| scan.entries.insert(0, (Ino(7), scan.entries[0].1.clone())));
        assert_eq!(text, "\"directory\" in directory 7 is an extra link to directory 2\n");
    }

    #[test]
    fn each_fault_is_repaired_from_the_scan() {
        let repairs = |change| {
            let faults = faults_after(change).into_iter();
            faults.map(|fault| fault.repair).collect::<Vec<_>>()
        };
        let entry = |ino, name: &'static str| {
            mutation::Kind::RepairEntry(FileName { ino, name: name.into() })
        };
        let inode = |ino, names, entries, directories| {
            let changed_ns = ino as i64;
            let args = RepairInode { ino, changed_ns, names, entries, directories, parent: 0 };
            mutation::Kind::RepairInode(args)
        };
        let gone = repairs(|scan| scan.inodes.retain(|ino, _| *ino != Ino(3)));
        assert_eq!(gone, [entry(1, "one"), entry(2, "other")]);
        let wrong_type = repairs(|scan| scan.entries[0].1.mode = libc::S_IFREG);
        assert_eq!(wrong_type, [entry(1, "directory")], "the directory's counts are correct");
        let lost = repairs(|scan| scan.entries.truncate(0));
        let (root, lost_directory) = (inode(1, 1, 0, 0), inode(2, 0, 0, 0));
        let expected = [&root, &root, &lost_directory, &lost_directory, &inode(3, 0, 0, 0)];
        // The file had two entries, and gets one.
        assert_eq!(lost.iter().collect::<Vec<_>>()[..5], expected);
        assert_eq!(repairs(|scan| scan.orphans = [Ino(3), Ino(4)].into()), [inode(3, 2, 0, 0)]);
    }
}
