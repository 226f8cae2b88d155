//! Reads the records of a snapshot for a metadata copy, which `import` loads into a new file system.
//!
//! It exports only what cannot be derived: inodes, extended attributes, entries, parts, the limits
//! of quotas, and which blocks are borrowed. Removed files are left out. A removed tree is not,
//! because its files may have other links.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::proto::{
    ExportRecords, ExportedRecords, FileRecord, RecordBatch, SharedBlock, UnusedNumbers,
};
use curve_types::Ino;
use prost::Message;

use crate::ops::data::blocks;
use crate::ops::quota;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records, decode};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{BlockCounter, Entries, Inode, Part, Quota, Shared, Xattrs};
use crate::snapshots::view::SnapshotView;
use crate::{Errno, Key};

/// A page ends after this many records and blocks. It is imported in one mutation, which may have
/// to lock a quota for each inode.
const WRITES_MAX: usize = 1024;
const BYTES_MAX: usize = 256 << 10;
/// Bounds the time of a page whose candidates the snapshot does not see.
const VISITED_MAX: usize = 65_536;

/// `next_ino` is the partition's first unallocated inode number.
pub fn export(
    records: &dyn Records,
    request: &ExportRecords,
    next_ino: Ino,
) -> Result<ExportedRecords, Abort> {
    let view = SnapshotView::open(records, request.snapshot)?;
    let partition = records.partition();
    let start = Key::Inode(Ino::new(partition, 1)).to_record(None);
    let from = position(partition, request.from.as_ref().unwrap_or(&start))?;
    let to = request.to.as_ref().map(|to| position(partition, to)).transpose()?;
    let mut page = Page::new(records, &view);
    let (mut last, mut next) = (None, None);
    for (visited, found) in view.candidates(from).enumerate() {
        let (key, record) = found?;
        if to.is_some() && VersionKey::of(key, 0) >= to {
            break;
        }
        if last.replace(key) != Some(key) && (page.is_full() || visited >= VISITED_MAX) {
            next = Some(key.to_record(None));
            break;
        }
        record.map_or(Ok(()), |record| page.add(key, record))?;
    }
    let counter = page.current.get::<BlockCounter>(Key::BlockCounter(of_partition(partition)))?;
    let unused = UnusedNumbers { inode: next_ino.0, block: counter.unwrap_or_default().next };
    let loan = |(block, lender)| SharedBlock { block, snapshot_len: 0, lender: Some(lender) };
    let borrowed = page.lenders.into_iter().map(loan).collect();
    let batch = Some(RecordBatch { records: page.records, borrowed });
    Ok(ExportedRecords { batch, quotas: page.quotas, next, unused: Some(unused) })
}

fn position(partition: u16, record: &FileRecord) -> Result<VersionKey, Errno> {
    let key = VersionKey::of(Key::from_record(record)?, 0);
    let is_inside = |key: &VersionKey| {
        key.ino.partition() == partition && (1..Ino::NUMBER_MAX).contains(&key.ino.number())
    };
    key.filter(is_inside).ok_or(Errno::EINVAL)
}

struct Page<'a> {
    current: Transaction<'a>,
    snapshot: Transaction<'a>,
    /// The last inode, and whether it is exported.
    owner: Option<(Ino, bool)>,
    records: Vec<FileRecord>,
    quotas: Vec<FileRecord>,
    lenders: BTreeMap<u64, u32>,
    writes: usize,
    bytes: usize,
}

fn is_exported(inode: &Inode) -> bool {
    inode.links > 0 || inode.is_directory()
}

impl<'a> Page<'a> {
    fn new(current: &'a dyn Records, snapshot: &'a dyn Records) -> Self {
        Self {
            current: Transaction::new(current),
            snapshot: Transaction::new(snapshot),
            owner: None,
            records: Vec::new(),
            quotas: Vec::new(),
            lenders: BTreeMap::new(),
            writes: 0,
            bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.writes >= WRITES_MAX || self.bytes >= BYTES_MAX
    }

    /// Decodes and encodes the record, which drops its stamp.
    fn add(&mut self, key: Key, raw: Bytes) -> Result<(), Abort> {
        let value = match key {
            Key::Inode(ino) => {
                let inode: Inode = decode(key, raw)?;
                self.owner = Some((ino, is_exported(&inode)));
                if inode.quota == ino.0 && inode.links > 0 {
                    self.add_quota(ino)?;
                }
                // Sessions and warm-ups belong to this cluster.
                let pins = Vec::new();
                Inode { delegated: 0, maker: 0, pins, pinned_len: 0, ..inode }.encode_to_vec()
            }
            _ if !self.has_owner(key.ino())? => return Ok(()),
            Key::Xattrs(_) => decode::<Xattrs>(key, raw)?.encode_to_vec(),
            Key::Entries(..) => decode::<Entries>(key, raw)?.encode_to_vec(),
            _ => {
                let part: Part = decode(key, raw)?;
                part.block_lens().into_keys().try_for_each(|block| self.add_block(block))?;
                part.encode_to_vec()
            }
        };
        if self.has_owner(key.ino())? {
            self.writes += 1;
            self.bytes += value.len();
            self.records.push(key.to_record(Some(value.into())));
        }
        Ok(())
    }

    fn has_owner(&mut self, ino: Ino) -> Result<bool, Abort> {
        if self.owner.is_none_or(|(last, _)| last != ino) {
            let inode = self.snapshot.get::<Inode>(Key::Inode(ino))?;
            self.owner = Some((ino, inode.as_ref().is_some_and(is_exported)));
        }
        Ok(self.owner == Some((ino, true)))
    }

    /// Quotas have no versions, so these are the latest limits.
    fn add_quota(&mut self, directory: Ino) -> Result<(), Abort> {
        let key = Key::Quota(directory);
        let removed = VersionKey::removed_quota(directory).stored_in(directory.partition());
        let share = match self.current.get::<Quota>(key)? {
            None => self.current.get(removed)?,
            found => found,
        };
        let limits = share.map(|share| Bytes::from(quota::limits(&share).encode_to_vec()));
        self.quotas.extend(limits.map(|limits| key.to_record(Some(limits))));
        Ok(())
    }

    /// The snapshot keeps the block, and with it the current record of its lender.
    fn add_block(&mut self, block: u64) -> Result<(), Abort> {
        self.writes += 1;
        let key = blocks::shared_key(self.current.partition(), block);
        let lender = self.current.get::<Shared>(key)?.and_then(|shared| shared.lender);
        self.lenders.extend(lender.map(|lender| (block, lender)));
        Ok(())
    }
}
