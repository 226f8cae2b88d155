//! The `.snapshots` directory of the root and of each quota directory, with a read-only subdirectory for
//! each of its snapshots. It is not stored, and no listing shows it.
//!
//! Its files have the inode numbers of the current ones, so the kernel needs other numbers, *nodes*:
//!
//! | bit 62 | bits 49 to 61 | bits 36 to 48 | bits 0 to 35 |
//! |---|---|---|---|
//! | set | a tag for the snapshot; 0 for `.snapshots` itself | range | number within the range |
//!
//! A *range* is the upper part of an inode number: its partition, and the partition that has created it.
//!
//! Tags are in memory. A process that resumes the mount starts with others, so its files are then stale.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::query::{self, FileMap, Query};
use curve_api::file::{PARTITIONS_MAX, now_ns};
use curve_api::proto::{
    DirectoryEntry, FileAttributes, FileSnapshot, ListDirectory, ReadFile, Slice,
};
use curve_client::clock::now;
use curve_types::{Epoch, Ino};
use parking_lot::Mutex;

use super::FileSystem;
use super::file_io::read::seek_in;
use super::shared::Shared;
use crate::blocks::{BLOCK_LEN_MAX, concat};
use crate::error::FsError;
use crate::metadata::snapshots;

const MARK: u64 = 1 << 62;
const TAG_SHIFT: u32 = 49;
const TAGS: u64 = MARK >> TAG_SHIFT;
const NUMBER_BITS: u32 = 36;
/// Half of a partition's numbers are divided among all partitions, each of which counts up in its range.
const RANGE_LEN: u64 = (Ino::NUMBER_MAX / 2 + 1) / PARTITIONS_MAX as u64;
const _: () = assert!(Ino::new(PARTITIONS_MAX, 0).0 / RANGE_LEN <= 1 << (TAG_SHIFT - NUMBER_BITS));
/// The distance between the first tags of two successive processes.
const TAGS_PER_PROCESS: u64 = TAGS / 8;
/// How long lookups use a list of the snapshots, if it has their name.
const CATALOG_VALID_FOR: Duration = Duration::from_secs(2);
/// Without the MDS, the snapshots have their own names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(3);
/// The cookies of `.` and `..` come first.
const COOKIE_MIN: u64 = 3;

const MISSING: FsError = FsError::Refused(libc::ENOENT);

/// The state of all `.snapshots` directories of an attachment.
pub struct SnapshotNodes {
    tags: Mutex<Tags>,
    /// When it was fetched, and the snapshots by position, under the names that users know.
    catalog: Mutex<(Duration, Arc<[FileSnapshot]>)>,
}

/// Allocates tags in a ring.
#[derive(Default)]
struct Tags {
    last: u64,
    snapshots: BTreeMap<u64, u64>,
    by_snapshot: HashMap<u64, u64>,
}

impl Tags {
    fn of(&mut self, snapshot: u64) -> u64 {
        if let Some(tag) = self.by_snapshot.get(&snapshot) {
            return *tag;
        }
        self.last = self.last % (TAGS - 1) + 1;
        if let Some(evicted) = self.snapshots.insert(self.last, snapshot) {
            self.by_snapshot.remove(&evicted);
        }
        self.by_snapshot.insert(snapshot, self.last);
        self.last
    }
}

impl SnapshotNodes {
    pub fn new(epoch: Epoch) -> Self {
        let last = epoch.incarnation() * TAGS_PER_PROCESS % TAGS;
        Self { tags: Mutex::new(Tags { last, ..Tags::default() }), catalog: Mutex::default() }
    }
}

fn node(tag: u64, ino: Ino) -> Result<u64, FsError> {
    let (range, number) = (ino.0 / RANGE_LEN, ino.0 % RANGE_LEN);
    if number >> NUMBER_BITS != 0 {
        return Err(FsError::Refused(libc::EOVERFLOW));
    }
    Ok(MARK | tag << TAG_SHIFT | range << NUMBER_BITS | number)
}

fn ino_of(node: u64) -> Ino {
    let range = (node % (1 << TAG_SHIFT)) >> NUMBER_BITS;
    Ino(range * RANGE_LEN + node % (1 << NUMBER_BITS))
}

/// An inode in a snapshot, or a `.snapshots` directory.
pub struct SnapshotFile<'a> {
    shared: &'a Shared,
    tag: u64,
    /// For `.snapshots`, the directory that has it.
    ino: Ino,
}

impl FileSystem {
    /// `None` for the number of a current inode.
    pub fn snapshot_file(&self, node: u64) -> Option<SnapshotFile<'_>> {
        (node & MARK != 0).then_some(SnapshotFile {
            shared: &self.shared,
            tag: (node >> TAG_SHIFT) % TAGS,
            ino: ino_of(node),
        })
    }

    /// The `.snapshots` of a directory. It exists only while the directory has snapshots.
    pub async fn look_up_snapshots(&self, directory: Ino) -> Result<FileAttributes, FsError> {
        if self.is_snapshot()
            || (directory != Ino::ROOT && !self.view(directory).await?.attributes.has_quota)
        {
            return Err(MISSING);
        }
        let list = SnapshotFile { shared: &self.shared, tag: 0, ino: directory };
        list.find_snapshot(|_| true).await?;
        list.attributes().await
    }
}

impl SnapshotFile<'_> {
    async fn query<Q: Query>(&self, query: Q) -> Result<Q::Reply, FsError> {
        let snapshot = self.shared.snapshot_nodes.tags.lock().snapshots.get(&self.tag).copied();
        let snapshot = snapshot.ok_or(FsError::Refused(libc::ESTALE))?;
        let files = self.shared.session.files.at_snapshot(Some(snapshot));
        Ok(files.query(self.ino.partition(), query).await??)
    }

    fn renumber(&self, attributes: FileAttributes) -> Result<FileAttributes, FsError> {
        Ok(FileAttributes { ino: node(self.tag, Ino(attributes.ino))?, ..attributes })
    }

    /// A snapshot has the name of its VolumeSnapshot, unless that is taken.
    async fn fetch_catalog(&self) -> Result<Arc<[FileSnapshot]>, FsError> {
        let Shared { session, attachment, snapshot_nodes, .. } = self.shared;
        session.files.throttle(1, 0).await;
        let (began, mut all) = (now(), snapshots::list(session).await?);
        all.retain(snapshots::is_for_users);
        if !all.is_empty() {
            let mds = attachment.mds.with_deadline(NAMES_TIMEOUT);
            let mut names =
                mds.snapshot_names(session.files.session().volume).await.unwrap_or_default();
            let mut taken =
                BTreeSet::from_iter(all.iter().map(|it| (it.directory, it.name.clone())));
            for snapshot in &mut all {
                let name = names.remove(&snapshot.name);
                if let Some(name) =
                    name.filter(|name| taken.insert((snapshot.directory, name.clone())))
                {
                    snapshot.name = name;
                }
            }
        }
        all.sort_by_key(|snapshot| snapshot.position);
        let all = Arc::<[FileSnapshot]>::from(all);
        *snapshot_nodes.catalog.lock() = (began, all.clone());
        Ok(all)
    }

    fn recent_catalog(&self) -> Option<Arc<[FileSnapshot]>> {
        let (fetched, all) = self.shared.snapshot_nodes.catalog.lock().clone();
        (now() < fetched + CATALOG_VALID_FOR).then_some(all)
    }

    /// The id of a snapshot of this directory.
    async fn find_snapshot(&self, is_wanted: impl Fn(&str) -> bool) -> Result<u64, FsError> {
        let find = |all: &[FileSnapshot]| {
            all.iter().find(|it| it.directory == self.ino.0 && is_wanted(&it.name)).map(|it| it.id)
        };
        match self.recent_catalog().and_then(|all| find(&all)) {
            Some(id) => Ok(id),
            None => find(&self.fetch_catalog().await?).ok_or(MISSING),
        }
    }

    fn top_of(&self, snapshot: u64) -> Self {
        Self { tag: self.shared.snapshot_nodes.tags.lock().of(snapshot), ..*self }
    }

    pub async fn attributes(&self) -> Result<FileAttributes, FsError> {
        if self.tag != 0 {
            return self.renumber(self.query(query::Attributes(self.ino)).await?);
        }
        let (ino, mode, now) = (node(0, self.ino)?, libc::S_IFDIR | 0o555, now_ns());
        let times = FileAttributes {
            accessed_ns: now,
            modified_ns: now,
            changed_ns: now,
            ..FileAttributes::default()
        };
        // One link tells `find` that the number of subdirectories is unknown.
        Ok(FileAttributes { ino, mode, links: 1, ..times })
    }

    pub async fn look_up(&self, name: Bytes) -> Result<FileAttributes, FsError> {
        if self.tag == 0 {
            let top = self.top_of(self.find_snapshot(|own| own.as_bytes() == name).await?);
            let found = top.attributes().await;
            if matches!(found, Err(FsError::Refused(libc::ESTALE))) {
                // The snapshot was deleted. The kernel repeats the lookup.
                *self.shared.snapshot_nodes.catalog.lock() = Default::default();
            }
            return found;
        }
        self.shared.session.files.throttle(1, 0).await;
        let found = self.query(query::LookUp(self.ino, name)).await?;
        match found.attributes {
            Some(attributes) => self.renumber(attributes),
            None => Self { ino: found.ino, ..*self }.attributes().await,
        }
    }

    /// Like `FileSystem::list`.
    pub async fn list(
        &self,
        cookie: u64,
        count_max: u32,
        with_attributes: bool,
    ) -> Result<Vec<DirectoryEntry>, FsError> {
        let directory = |cookie, name: &str, ino| DirectoryEntry {
            cookie,
            name: Bytes::copy_from_slice(name.as_bytes()),
            ino,
            mode: libc::S_IFDIR,
            ..DirectoryEntry::default()
        };
        let (parent, entries) = if self.tag == 0 {
            let all = match self.recent_catalog().filter(|_| cookie != 0) {
                Some(all) => all,
                None => self.fetch_catalog().await?,
            };
            let own = all
                .iter()
                .filter(|it| it.directory == self.ino.0 && it.position + COOKIE_MIN > cookie);
            let entry = |it: &FileSnapshot| {
                Ok(directory(
                    it.position + COOKIE_MIN,
                    &it.name,
                    node(self.top_of(it.id).tag, self.ino)?,
                ))
            };
            (
                self.ino.0,
                own.take(count_max as usize).map(entry).collect::<Result<Vec<_>, FsError>>()?,
            )
        } else {
            self.shared.session.files.throttle(1, 0).await;
            let list = ListDirectory {
                ino: self.ino.0,
                cookie,
                count_max,
                with_attributes,
                with_contents: false,
            };
            let mut page = self.query(query::List(list)).await?;
            for entry in &mut page.entries {
                entry.ino = node(self.tag, Ino(entry.ino))?;
                entry.attributes = entry.attributes.map(|it| self.renumber(it)).transpose()?;
            }
            (node(self.tag, page.parent)?, page.entries)
        };
        let dots = [directory(1, ".", node(self.tag, self.ino)?), directory(2, "..", parent)];
        Ok(dots.into_iter().filter(|dot| dot.cookie > cookie).chain(entries).collect())
    }

    /// The target of a symbolic link.
    pub async fn target(&self) -> Result<Bytes, FsError> {
        self.query(query::Target(self.ino)).await
    }

    pub async fn xattr(&self, name: Bytes) -> Result<Bytes, FsError> {
        match self.tag {
            0 => Err(FsError::Refused(libc::ENODATA)),
            _ => self.query(query::Xattr(self.ino, name)).await,
        }
    }

    pub async fn xattr_names(&self) -> Result<Vec<Bytes>, FsError> {
        match self.tag {
            0 => Ok(Vec::new()),
            _ => self.query(query::XattrNames(self.ino)).await,
        }
    }

    async fn slices(&self, at: u64, to: u64) -> Result<FileMap, FsError> {
        self.query(query::Read(ReadFile { ino: self.ino.0, at, len: to - at })).await
    }

    /// Reads up to `len` bytes; fewer at the end of the file.
    pub async fn read(&self, at: u64, len: u32) -> Result<Bytes, FsError> {
        let (mut pieces, mut from, mut end) = (Vec::new(), at, at.saturating_add(len.into()));
        while from < end {
            let file = self.slices(from, end).await?;
            end = end.min(file.attributes.size);
            // The reply covers whole parts.
            let last = file.slices.last().map(Slice::end);
            let to = last.map_or(end, |last| last.next_multiple_of(BLOCK_LEN_MAX)).min(end);
            if from < to {
                pieces.push(
                    self.shared.io.data.fetch_until_done(&file.slices, from..to, &|| ()).await?,
                );
            }
            from = to.max(from + 1);
        }
        // If the snapshot was deleted meanwhile, its blocks in a pool may have read as zeroes.
        if self.shared.io.data.is_in_pool() {
            self.attributes().await?;
        }
        let data = concat(pieces);
        self.shared.session.files.throttle(0, data.len() as u64).await;
        Ok(data)
    }

    /// Like `FileSystem::seek`.
    pub async fn seek(&self, from: u64, wants_data: bool) -> Result<u64, FsError> {
        seek_in(|at, to| self.slices(at, to), from, wants_data).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_the_number_of_a_directory_that_another_partition_has_created() {
        let foreign = Ino::new(PARTITIONS_MAX - 1, Ino::NUMBER_MAX - RANGE_LEN + 7);
        for ino in [Ino::ROOT, Ino::new(3, (1 << NUMBER_BITS) - 1), foreign] {
            assert_eq!(node(TAGS - 1, ino).map(ino_of).ok(), Some(ino));
        }
    }

    #[test]
    fn a_tag_stays_with_its_snapshot_until_all_others_are_used() {
        let mut tags = Tags::default();
        assert_eq!([tags.of(70), tags.of(71), tags.of(70)], [1, 2, 1]);
        assert!((100..100 + TAGS - 3).all(|snapshot| tags.of(snapshot) > 2));
        assert_eq!([tags.of(72), tags.of(71), tags.of(70)], [1, 2, 2]);
        let resumed = SnapshotNodes::new(Epoch(1));
        assert_eq!(resumed.tags.lock().of(70), TAGS_PER_PROCESS + 1);
    }
}
