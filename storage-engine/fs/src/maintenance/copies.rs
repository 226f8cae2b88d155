//! Copies of a file system's metadata in its bucket, from which a new cluster can restore it.
//!
//! Each copy is made from a snapshot of the root, which then keeps the copy's blocks. The snapshot
//! is taken before the copy exists and deleted after it, so every listed copy has all its blocks.
//! This module decides which copies exist, `export` writes one, and `restore` loads one.

mod export;
pub mod restore;
mod store;

use std::collections::{BTreeMap, HashSet};

use curve_api::file::COPY_SNAPSHOT_PREFIX;
use curve_api::proto::{CopyIndex, CopyObject, DataPolicy, FileSnapshot, MetadataCopy};
use curve_types::Ino;

use self::store::CopyStore;
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::metadata::snapshots::{self, SnapshotError};

/// A file system's copies, and their snapshots.
pub struct Copies<'a> {
    session: &'a MetadataSession,
    store: CopyStore<'a>,
    /// Those that can be restored, oldest first.
    valid: Vec<MetadataCopy>,
    /// The numbers of those that are corrupt, or whose blocks no snapshot keeps.
    invalid: Vec<u64>,
    /// The newest copy whose snapshot a partition has lost.
    lost: Option<u64>,
    snapshots: BTreeMap<u64, FileSnapshot>,
    /// All indexes and segments in the bucket.
    objects: HashSet<CopyObject>,
}

fn snapshot_name(number: u64) -> String {
    format!("{COPY_SNAPSHOT_PREFIX}{number}")
}

async fn take_snapshot(
    session: &MetadataSession,
    number: u64,
) -> Result<FileSnapshot, SnapshotError> {
    let (name, path) = (snapshot_name(number), "/".to_owned());
    let wanted = FileSnapshot { name, path, directory: Ino::ROOT.0, ..FileSnapshot::default() };
    snapshots::create(session, wanted).await
}

/// Fails if the metaservers have lost the records that the bucket's copies were made from. Nearly
/// all objects would then look like garbage.
pub async fn check_not_lost(session: &MetadataSession, blocks: &BlockStore) -> Result<(), FsError> {
    let policy = session.fetch_info().await?.policy.unwrap_or_default();
    if policy.copies.is_none() {
        return Ok(());
    }
    Copies::list(session, blocks, &policy).await?.require_records()
}

/// The numbers of the snapshots that some partition lacks.
async fn incomplete_snapshots(
    session: &MetadataSession,
    all: &BTreeMap<u64, FileSnapshot>,
) -> Result<HashSet<u64>, FsError> {
    let mut incomplete = HashSet::new();
    for partition in 0..all.values().map(|it| it.partitions).max().unwrap_or(0) {
        let known = snapshots::ids(session, partition as u16).await?;
        let is_lost =
            |it: &FileSnapshot| partition < it.partitions && known.binary_search(&it.id).is_err();
        incomplete.extend(all.iter().filter(|(_, it)| is_lost(it)).map(|(number, _)| *number));
    }
    Ok(incomplete)
}

impl<'a> Copies<'a> {
    pub async fn list(
        session: &'a MetadataSession,
        blocks: &'a BlockStore,
        policy: &DataPolicy,
    ) -> Result<Self, FsError> {
        let store = CopyStore::of(blocks).await?;
        let headers = store.list().await?;
        let numbered = snapshots::list(session).await?.into_iter().filter_map(|snapshot| {
            Some((snapshot.name.strip_prefix(COPY_SNAPSHOT_PREFIX)?.parse().ok()?, snapshot))
        });
        let snapshots: BTreeMap<u64, FileSnapshot> = numbered.collect();
        let objects = HashSet::from_iter(store.list_objects().await?);
        let restored = policy.restore.as_ref().and_then(|restore| restore.copy.as_ref());
        let (mut valid, mut invalid, mut lost) = (Vec::new(), Vec::new(), None);
        let incomplete = incomplete_snapshots(session, &snapshots).await?;
        // Not the whole header: an MDS below feature level 3 does not store the settings in it.
        let identity = |copy: &MetadataCopy| (copy.number, copy.writer.clone(), copy.index.clone());
        for copy in headers {
            if !is_written_by(session, &copy) && Some(identity(&copy)) != restored.map(identity) {
                invalid.push(copy.number);
            } else if snapshots.contains_key(&copy.number) && !incomplete.contains(&copy.number) {
                valid.push(copy);
            } else if store.has(&copy).await? {
                // Otherwise it has been deleted since the listing, and then its snapshot.
                lost = Some(copy.number);
                invalid.push(copy.number);
            }
        }
        Ok(Self { session, store, valid, invalid, lost, snapshots, objects })
    }

    /// Copies of the remaining records would in time replace all good ones.
    pub fn require_records(&self) -> Result<(), FsError> {
        self.lost.map_or(Ok(()), |number| Err(FsError::LostMetadata(number)))
    }

    pub fn last(&self) -> Option<&MetadataCopy> {
        self.valid.last()
    }

    pub fn count(&self) -> usize {
        self.valid.len()
    }

    /// Completes the copy of an attempt that was interrupted after its snapshot.
    pub async fn resume(&mut self) -> Result<(), FsError> {
        let after = self.last().map_or(0, |last| last.number);
        let Some((&number, snapshot)) = self.snapshots.last_key_value() else { return Ok(()) };
        if number <= after {
            return Ok(());
        }
        match self.write(number, snapshot.clone()).await {
            // A partition has lost the snapshot.
            Err(FsError::Refused(libc::ESTALE)) => self.delete_snapshot(number).await,
            Err(error) => Err(error),
            Ok(()) => {
                // The next copy can reuse its segments.
                self.objects.extend(self.store.list_objects().await?);
                Ok(())
            }
        }
    }

    pub async fn make(&mut self) -> Result<(), SnapshotError> {
        let used = self.valid.iter().map(|copy| copy.number).chain(self.invalid.iter().copied());
        let used = used.chain(self.snapshots.keys().copied());
        let number = used.chain(self.objects.iter().map(|it| it.copy)).max().unwrap_or(0) + 1;
        let snapshot = take_snapshot(self.session, number).await?;
        self.snapshots.insert(number, snapshot.clone());
        Ok(self.write(number, snapshot).await?)
    }

    async fn write(&mut self, number: u64, snapshot: FileSnapshot) -> Result<(), FsError> {
        // The snapshot of a restored copy was taken later, so changes in between are not tracked.
        let base = self.last().filter(|last| is_written_by(self.session, last));
        let base = base.and_then(|base| Some((base, self.snapshots.get(&base.number)?.id)));
        let export = export::Export {
            session: self.session,
            store: self.store,
            stored: &self.objects,
            number,
            snapshot: &snapshot,
        };
        let copy = export.run(base).await?;
        tracing::info!(number, inodes = copy.inodes, "stored a copy of the metadata in the bucket");
        self.invalid.retain(|invalid| *invalid != number);
        self.valid.push(copy);
        Ok(())
    }

    async fn delete_snapshot(&mut self, number: u64) -> Result<(), FsError> {
        snapshots::delete(self.session, &snapshot_name(number)).await?;
        self.snapshots.remove(&number);
        Ok(())
    }

    /// Deletes all but the newest `count` copies, and then whatever only those needed.
    pub async fn keep(&mut self, count: usize) -> Result<(), FsError> {
        let old = self.valid.drain(..self.valid.len().saturating_sub(count));
        self.invalid.extend(old.map(|copy| copy.number));
        while let Some(number) = self.invalid.pop() {
            self.store.delete(number).await?;
        }
        // Higher numbers belong to an attempt that may be resumed.
        let end = if count == 0 { u64::MAX } else { self.last().map_or(0, |last| last.number) };
        for number in Vec::from_iter(self.snapshots.range(..end).map(|(number, _)| *number)) {
            if self.valid.iter().all(|copy| copy.number != number) {
                self.delete_snapshot(number).await?;
            }
        }
        let mut unused = self.objects.clone();
        unused.retain(|object| object.copy < end);
        for index in self.valid.iter().filter_map(|copy| copy.index.as_ref()) {
            unused.remove(index);
            // The server may find it again, so no segment that it might name can go.
            let Some(index) = self.store.get_if_intact::<CopyIndex>(index).await? else {
                return Ok(());
            };
            for entry in index.partitions.iter().flat_map(|partition| &partition.segments) {
                entry.object.as_ref().map(|object| unused.remove(object));
            }
        }
        self.objects.retain(|object| !unused.contains(object));
        self.store.delete_objects(Vec::from_iter(unused)).await
    }
}

fn is_written_by(session: &MetadataSession, copy: &MetadataCopy) -> bool {
    copy.writer[..] == session.files.session().volume.to_bytes()
}
