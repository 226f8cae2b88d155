//! Walks a snapshot depth first, and reads what the bases do not have.
//!
//! A chunk of a base is reused without a read if its file is unchanged, or if the base's snapshot
//! maps its range to the same blocks. Block numbers are reused, so that comparison is valid only
//! while both snapshots exist, and no catalog stores them. Any other range is read, and is uploaded
//! unless a base has the same checksum for it.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use curve_api::proto::{DirectoryEntry, FileAttributes, SetQuota, Slice};
use curve_fs::FsError;
use curve_types::Ino;
use futures::{StreamExt, TryStreamExt, stream};
use roaring::RoaringTreemap;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::base::Base;
use super::format::{CHUNK_LEN_MAX, Chunk, Limits, Node, PART_LEN, Xattr};
use super::{Budget, Snapshot, Task, path_of};
use crate::BackupError;
use crate::format::sha256;

/// As deep as a metaserver follows a path. It ends the walk of a tree that has a cycle.
const DEPTH_MAX: usize = 1 << 16;
/// Concurrent reads for one part, which can have thousands of slices.
const READS_IN_FLIGHT: usize = 16;

/// The target and the extended attributes of an inode.
type Details = (Bytes, Vec<Xattr>);

/// The next records of the catalog.
pub enum Step {
    /// With the request for its details, if it lacks them.
    Node(Node, Option<Task<Result<Details, FsError>>>),
    Unchanged(Vec<Chunk>),
    /// With its offset.
    Part(u64, Task<Result<Vec<Piece>, FsError>>, OwnedSemaphorePermit),
}

pub enum Piece {
    Shared(Chunk),
    New { at: u64, data: Bytes, sha256: Bytes },
}

/// A directory that is being listed.
struct Listing {
    name: Bytes,
    ino: Ino,
    entries: VecDeque<DirectoryEntry>,
    /// The cookie of its next page.
    next: Option<u64>,
}

/// A file's earlier version in one base.
struct Version {
    /// The position of the base.
    base: usize,
    ino: Ino,
    is_unchanged: bool,
}

/// The shareable chunks of one part of an earlier version.
struct OldPart {
    chunks: Vec<Chunk>,
    is_unchanged: bool,
    /// The snapshot that the chunks were made of, and the inode in it.
    origin: Option<(u64, Ino)>,
}

struct Scan {
    snapshot: Snapshot,
    /// Whether the catalog gets the quotas of inner directories.
    has_quotas: bool,
    bases: Vec<Base>,
    steps: mpsc::Sender<Step>,
    budget: Budget,
    /// From the top down.
    open: Vec<Listing>,
    /// The inodes so far that have several names. About two bytes each, and less if they are dense.
    linked: RoaringTreemap,
}

pub async fn run(
    snapshot: Snapshot,
    has_quotas: bool,
    bases: Vec<Base>,
    steps: mpsc::Sender<Step>,
) -> Result<(), BackupError> {
    let top = snapshot.source.attributes(snapshot.id, snapshot.top).await?;
    let (budget, open, linked) = (Budget::new(), Vec::new(), RoaringTreemap::new());
    let mut scan = Scan { snapshot, has_quotas, bases, steps, budget, open, linked };
    scan.visit(Bytes::new(), 0, top).await?;
    while let Some(DirectoryEntry { name, cookie, attributes, .. }) = scan.next_entry().await? {
        let attributes =
            attributes.ok_or_else(|| scan.failed(&name, FsError::Refused(libc::EIO)))?;
        scan.visit(name, cookie, attributes).await?;
    }
    Ok(())
}

impl Scan {
    /// The error for a name in the innermost directory, or for that directory if the name is empty.
    fn failed(&self, name: &Bytes, source: FsError) -> BackupError {
        let names = self.open.iter().map(|listing| &listing.name);
        BackupError::File { path: path_of(names.chain([name])), source }
    }

    async fn send(&self, step: Step) -> Result<(), BackupError> {
        self.steps.send(step).await.map_err(|_| BackupError::Cancelled)
    }

    async fn next_entry(&mut self) -> Result<Option<DirectoryEntry>, BackupError> {
        while let Some(listing) = self.open.last_mut() {
            if let Some(entry) = listing.entries.pop_front() {
                return Ok(Some(entry));
            }
            let Some(cookie) = listing.next else {
                self.open.pop();
                continue;
            };
            match self.snapshot.source.list(self.snapshot.id, listing.ino, cookie).await {
                Ok((entries, next)) => (listing.entries, listing.next) = (entries.into(), next),
                Err(error) => return Err(self.failed(&Bytes::new(), error)),
            }
        }
        Ok(None)
    }

    async fn visit(
        &mut self,
        name: Bytes,
        cookie: u64,
        inode: FileAttributes,
    ) -> Result<(), BackupError> {
        if self.open.len() > DEPTH_MAX {
            return Err(self.failed(&name, FsError::Refused(libc::ELOOP)));
        }
        let mut node = Node::of(&inode);
        if node.has_links && !self.linked.insert(node.ino) {
            node = Node { ino: node.ino, is_link: true, ..Node::default() };
        }
        (node.depth, node.name, node.cookie) = (self.open.len() as u32, name.clone(), cookie);
        if self.has_quotas && inode.has_quota && node.depth > 0 {
            let limits = self.snapshot.source.limits(self.snapshot.id, Ino(node.ino)).await;
            let SetQuota { bytes_max, inodes_max, .. } =
                limits.map_err(|error| self.failed(&name, error))?;
            node.quota = Some(Limits { bytes_max, inodes_max });
        }
        let mut versions = Vec::new();
        for (position, base) in self.bases.iter_mut().enumerate() {
            let Some(old) = base.enter(&node).await? else { continue };
            let is_unchanged = node.is_unchanged_since(&old);
            versions.push(Version { base: position, ino: Ino(old.ino), is_unchanged });
            if is_unchanged {
                (node.target, node.xattrs) = (old.target, old.xattrs);
            }
        }
        let (ino, kind) = (Ino(node.ino), node.kind());
        let is_known = node.is_link || versions.iter().any(|version| version.is_unchanged);
        let details = (!is_known && (inode.has_xattrs || kind == libc::S_IFLNK))
            .then(|| Task::spawn(read_details(self.snapshot.clone(), inode)));
        self.send(Step::Node(node, details)).await?;
        match kind {
            libc::S_IFDIR => {
                self.open.push(Listing { name, ino, entries: VecDeque::new(), next: Some(0) });
            }
            libc::S_IFREG if inode.size > 0 => self.visit_data(&name, &inode, &versions).await?,
            _ => {}
        }
        Ok(())
    }

    async fn visit_data(
        &mut self,
        name: &Bytes,
        file: &FileAttributes,
        versions: &[Version],
    ) -> Result<(), BackupError> {
        let is_whole =
            |it: &&Version| it.is_unchanged && self.bases[it.base].cut_off != Some(it.ino.0);
        if let Some(whole) = versions.iter().find(is_whole).map(|version| version.base) {
            while let Some(number) = self.bases[whole].next_part().await? {
                self.visit_part(file, versions, number, None, Some(whole)).await?;
            }
            return Ok(());
        }
        if file.size <= PART_LEN {
            // Its task asks for the slices, so that many small files are read at once.
            return self.visit_part(file, versions, 0, None, None).await;
        }
        let mut at = 0;
        while at < file.size {
            let slices =
                self.snapshot.source.slices(self.snapshot.id, Ino(file.ino), at..file.size);
            let slices = slices.await.map_err(|error| self.failed(name, error))?;
            at = slices.last().map_or(file.size, |last| last.end().next_multiple_of(PART_LEN));
            for part in slices.chunk_by(|one, next| one.at / PART_LEN == next.at / PART_LEN) {
                let number = part[0].at / PART_LEN;
                self.visit_part(file, versions, number, Some(part.to_vec()), None).await?;
            }
        }
        Ok(())
    }

    /// `whole` is the position of a base that lists all chunks of the file as it is.
    async fn visit_part(
        &mut self,
        file: &FileAttributes,
        versions: &[Version],
        number: u64,
        slices: Option<Vec<Slice>>,
        whole: Option<usize>,
    ) -> Result<(), BackupError> {
        let mut olds = Vec::new();
        for Version { base: position, ino, is_unchanged } in versions {
            let base = &mut self.bases[*position];
            let (chunks, are_all) = base.take_part(number).await?;
            if are_all && whole == Some(*position) {
                return self.send(Step::Unchanged(chunks)).await;
            }
            let origin = base.snapshot.map(|snapshot| (snapshot, *ino));
            olds.push(OldPart { chunks, is_unchanged: *is_unchanged, origin });
        }
        let range = file.size.min(number * PART_LEN)..file.size.min((number + 1) * PART_LEN);
        let permit = self.budget.take(range.end - range.start).await;
        let read = read_part(self.snapshot.clone(), Ino(file.ino), range, slices, olds);
        self.send(Step::Part(number * PART_LEN, Task::spawn(read), permit)).await
    }
}

async fn read_details(
    Snapshot { source, id, .. }: Snapshot,
    inode: FileAttributes,
) -> Result<Details, FsError> {
    let (ino, is_symlink) = (Ino(inode.ino), inode.mode & libc::S_IFMT == libc::S_IFLNK);
    let target = if is_symlink { source.target(id, ino).await? } else { Bytes::new() };
    let xattrs = if inode.has_xattrs { source.xattrs(id, ino).await? } else { Vec::new() };
    Ok((target, xattrs.into_iter().map(|(name, value)| Xattr { name, value }).collect()))
}

async fn read_part(
    snapshot: Snapshot,
    ino: Ino,
    part: Range<u64>,
    slices: Option<Vec<Slice>>,
    olds: Vec<OldPart>,
) -> Result<Vec<Piece>, FsError> {
    let slices = match slices {
        Some(slices) => slices,
        None => snapshot.source.slices(snapshot.id, ino, part.clone()).await?,
    };
    let ranges = chunk_ranges(&clip(&slices, &part));
    let mut shared: Vec<Option<Chunk>> = vec![None; ranges.len()];
    for old in olds.iter().filter(|old| !old.chunks.is_empty()) {
        let old_slices = match old.origin.filter(|_| !old.is_unchanged) {
            Some((id, ino)) => match snapshot.source.slices(id, ino, part.clone()).await {
                // That snapshot has been deleted meanwhile.
                Err(FsError::Refused(_)) => Vec::new(),
                found => found?,
            },
            None => Vec::new(),
        };
        for (range, shared) in ranges.iter().zip(&mut shared).filter(|(_, it)| it.is_none()) {
            if old.is_unchanged || clip(&old_slices, range) == clip(&slices, range) {
                *shared = old.chunk(range).cloned();
            }
        }
    }
    // One read for all that is needed: a request costs more than the bytes in between.
    let needed = ranges.iter().zip(&shared).filter(|(_, shared)| shared.is_none());
    let span = needed.map(|(range, _)| range.clone()).reduce(|all, next| all.start..next.end);
    let span = span.unwrap_or_default();
    let data = read_span(&snapshot, clip(&slices, &span), &span).await?;
    let piece = |(range, shared): (Range<u64>, Option<Chunk>)| {
        shared.map(Piece::Shared).unwrap_or_else(|| {
            let data =
                data.slice((range.start - span.start) as usize..(range.end - span.start) as usize);
            let sha256 = sha256(&data);
            match olds.iter().filter_map(|old| old.chunk(&range)).find(|it| it.sha256 == sha256) {
                Some(same) => Piece::Shared(same.clone()),
                None => Piece::New { at: range.start, data, sha256 },
            }
        })
    };
    Ok(ranges.into_iter().zip(shared).map(piece).collect())
}

impl OldPart {
    /// The chunk with exactly this range.
    fn chunk(&self, range: &Range<u64>) -> Option<&Chunk> {
        let at = self.chunks.binary_search_by_key(&range.start, |chunk| chunk.at).ok()?;
        Some(&self.chunks[at]).filter(|chunk| chunk.range() == *range)
    }
}

async fn read_span(
    snapshot: &Snapshot,
    slices: Vec<Slice>,
    span: &Range<u64>,
) -> Result<Bytes, FsError> {
    let read = |slice: Slice| async move {
        let data = snapshot.source.read(&slice).await?;
        let is_whole = data.len() == slice.len as usize;
        if is_whole { Ok((slice.at, data)) } else { Err(FsError::Refused(libc::EIO)) }
    };
    let mut reads = stream::iter(slices).map(read).buffer_unordered(READS_IN_FLIGHT);
    let mut all = vec![0; (span.end - span.start) as usize];
    while let Some((at, data)) = reads.try_next().await? {
        all[(at - span.start) as usize..][..data.len()].copy_from_slice(&data);
    }
    Ok(all.into())
}

/// The intersection of sorted slices with a range.
fn clip(slices: &[Slice], range: &Range<u64>) -> Vec<Slice> {
    let first = slices.partition_point(|slice| slice.end() <= range.start);
    slices[first..].iter().map_while(|slice| slice.clip(range.clone())).collect()
}

/// The ranges that have data, split at every multiple of the longest chunk.
fn chunk_ranges(slices: &[Slice]) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for slice in slices {
        let mut at = slice.at;
        while at < slice.end() {
            let end = slice.end().min((at + 1).next_multiple_of(CHUNK_LEN_MAX));
            match ranges.last_mut() {
                Some(last) if last.end == at && !at.is_multiple_of(CHUNK_LEN_MAX) => last.end = end,
                _ => ranges.push(at..end),
            }
            at = end;
        }
    }
    ranges
}
