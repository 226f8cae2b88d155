//! Turns a catalog into a stream of nodes and verified data. Damage is part of that stream, so that
//! one lost object costs only the files that depend on it.

use std::mem::take;
use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use curve_bucket::{BucketError, Objects};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use super::Task;
use super::catalog::{Catalog, ValidPage};
use super::format::{Chunk, Node, Record};
use crate::format::Key;
use crate::{BackupError, Manifest, Series};

/// The data that one task downloads.
const BATCH_LEN: u64 = 8 << 20;
/// The items of one task, which bounds their memory.
const BATCH_ITEMS_MAX: usize = 4096;
/// Batches that are downloaded ahead of the one in use.
const BATCHES_IN_FLIGHT: usize = 4;
/// Concurrent requests of a batch. It needs many if its files were changed by many backups.
const REQUESTS_IN_FLIGHT: usize = 8;
/// Chunks that are at most this far apart in a pack share a request.
const GAP_MAX: u64 = 8 << 10;
const UNREADABLE: &str = "it could not be read when the backup was made";

/// Nodes come depth first, starting with the top.
pub enum Item {
    Node(Node),
    /// A node that the target has, as `old` describes it. It becomes `new`, or is removed.
    Existing {
        old: Box<Node>,
        new: Option<Node>,
    },
    /// A range of the last node that has data no longer.
    Hole(Range<u64>),
    /// The next data of the last node, with its offset.
    Data(u64, Bytes),
    /// Why data of the last node is lost.
    LostData(String),
    /// Why the records between the last node and the next one are lost.
    LostPage(String),
}

/// An item before its data is downloaded.
pub enum Line {
    Ready(Item),
    Chunk(Chunk),
}

pub type Batch = Task<Result<Vec<Item>, BackupError>>;

pub fn queue() -> (mpsc::Sender<Batch>, mpsc::Receiver<Batch>) {
    mpsc::channel(BATCHES_IN_FLIGHT)
}

pub fn items(mut batches: mpsc::Receiver<Batch>) -> impl Stream<Item = Result<Item, BackupError>> {
    let batches = stream::poll_fn(move |context| batches.poll_recv(context)).then(|batch| batch);
    batches.map_ok(|items| stream::iter(items).map(Ok)).try_flatten()
}

pub async fn run(
    series: &Series,
    manifest: &Manifest,
    batches: mpsc::Sender<Batch>,
) -> Result<u64, BackupError> {
    let catalog = Catalog::read(series, manifest).await?;
    let mut batcher = Batcher::new(series, manifest, batches);
    let (mut pages, mut sequence) = (pin!(catalog.all()), Sequence::default());
    while let Some(page) = pages.next().await {
        let lines = match page {
            Ok(page) => sequence.on_page(page),
            Err(error) if error.is_damage() => Some(sequence.on_lost_page(error.to_string())),
            Err(error) => return Err(error),
        };
        for line in lines.ok_or_else(|| series.malformed(Key::index(manifest.run)))? {
            batcher.push(line).await?;
        }
    }
    batcher.finish().await
}

/// Starts the download of each batch of lines.
pub struct Batcher<'a> {
    series: &'a Series,
    batches: mpsc::Sender<Batch>,
    lines: Vec<Line>,
    /// The data of `lines`, of all earlier batches, and of the whole backup.
    len: u64,
    started: u64,
    total: u64,
}

impl<'a> Batcher<'a> {
    pub fn new(series: &'a Series, manifest: &Manifest, batches: mpsc::Sender<Batch>) -> Self {
        let total = manifest.tree.unwrap_or_default().data_len;
        Self { series, batches, lines: Vec::new(), len: 0, started: 0, total }
    }

    pub async fn push(&mut self, line: Line) -> Result<(), BackupError> {
        self.len += if let Line::Chunk(chunk) = &line { chunk.len.into() } else { 0 };
        self.lines.push(line);
        if self.len >= BATCH_LEN || self.lines.len() >= BATCH_ITEMS_MAX {
            self.send().await?;
        }
        Ok(())
    }

    /// Returns the length of all data.
    pub async fn finish(mut self) -> Result<u64, BackupError> {
        self.send().await.map(|()| self.started)
    }

    async fn send(&mut self) -> Result<(), BackupError> {
        let slot = self.batches.reserve().await.map_err(|_| BackupError::Cancelled)?;
        slot.send(Task::spawn(load(self.series.data.clone(), take(&mut self.lines))));
        self.started += take(&mut self.len);
        (self.series.progress)(self.started, self.total);
        Ok(())
    }
}

/// Checks that records form a tree, and keeps that true after a lost page. Pure.
#[derive(Default)]
pub struct Sequence {
    /// The names of the directories that can get further entries, from the top down.
    directories: Vec<Bytes>,
    /// The range of the last node in which its next chunk must be.
    unwritten: Range<u64>,
    /// No node has followed the last lost page.
    is_after_loss: bool,
}

impl Sequence {
    fn on_lost_page(&mut self, why: String) -> Vec<Line> {
        let mut lines = Vec::new();
        if self.directories.is_empty() {
            self.add_placeholder(Bytes::new(), &mut lines);
        }
        if !take(&mut self.unwritten).is_empty() {
            lines.push(Line::Ready(Item::LostData(why.clone())));
        }
        if !std::mem::replace(&mut self.is_after_loss, true) {
            lines.push(Line::Ready(Item::LostPage(why)));
        }
        lines
    }

    /// A private directory in place of one whose record is lost.
    fn add_placeholder(&mut self, name: Bytes, lines: &mut Vec<Line>) {
        let (depth, mode) = (self.directories.len() as u32, libc::S_IFDIR | 0o700);
        self.directories.push(name.clone());
        lines.push(Line::Ready(Item::Node(Node { depth, name, mode, ..Node::default() })));
    }

    /// `None` if the page does not continue the tree.
    pub fn on_page(&mut self, ValidPage { ancestors, records }: ValidPage) -> Option<Vec<Line>> {
        let mut lines = Vec::new();
        for record in records {
            match record {
                Record::Chunk(_) if self.is_after_loss => {}
                Record::Chunk(chunk) => {
                    let range = chunk.range();
                    if range.start < self.unwritten.start || range.end > self.unwritten.end {
                        return None;
                    }
                    self.unwritten.start = range.end;
                    lines.push(match chunk.is_unreadable() {
                        true => Line::Ready(Item::LostData(UNREADABLE.to_owned())),
                        false => Line::Chunk(chunk),
                    });
                }
                Record::Node(node) => {
                    if take(&mut self.is_after_loss) {
                        self.descend(&ancestors, &mut lines);
                    }
                    self.on_node(&node)?;
                    lines.push(Line::Ready(Item::Node(node)));
                }
            }
        }
        Some(lines)
    }

    /// Makes `ancestors` the open directories. The top stays.
    fn descend(&mut self, ancestors: &[Bytes], lines: &mut Vec<Line>) {
        let pairs = self.directories.iter().zip(ancestors);
        let common = pairs.take_while(|(open, wanted)| open == wanted).count().max(1);
        self.directories.truncate(common);
        for name in ancestors.iter().skip(common) {
            self.add_placeholder(name.clone(), lines);
        }
    }

    fn on_node(&mut self, node: &Node) -> Option<()> {
        let depth = node.depth as usize;
        if depth > self.directories.len() || (depth == 0 && !self.directories.is_empty()) {
            return None;
        }
        self.directories.truncate(depth);
        self.directories.extend(node.is_directory().then(|| node.name.clone()));
        self.unwritten = 0..if node.kind() == libc::S_IFREG { node.size } else { 0 };
        Some(())
    }
}

/// Downloads the chunks among `lines`.
async fn load(objects: Objects, lines: Vec<Line>) -> Result<Vec<Item>, BackupError> {
    let (mut items, mut chunks) = (Vec::new(), Vec::new());
    for line in lines {
        match line {
            Line::Ready(item) => items.push(Some(item)),
            Line::Chunk(chunk) => {
                chunks.push((items.len(), chunk));
                items.push(None);
            }
        }
    }
    chunks.sort_by_key(|(_, chunk)| (chunk.run, chunk.pack, chunk.offset));
    let groups = chunks.chunk_by(|(_, one), (_, next)| {
        one.key() == next.key() && next.offset <= one.stored_range().end + GAP_MAX
    });
    let loads = Vec::from_iter(groups.map(|group| load_group(&objects, group)));
    let mut loads = stream::iter(loads).buffer_unordered(REQUESTS_IN_FLIGHT);
    while let Some(loaded) = loads.try_next().await? {
        for (position, item) in loaded {
            items[position] = Some(item);
        }
    }
    Ok(items.into_iter().flatten().collect())
}

/// Downloads neighbors in one pack. It tries a second time before it calls any of them corrupt.
async fn load_group(
    objects: &Objects,
    group: &[(usize, Chunk)],
) -> Result<Vec<(usize, Item)>, BackupError> {
    let (key, start) = (group[0].1.key().to_string(), group[0].1.offset);
    let end = group.iter().map(|(_, chunk)| chunk.stored_range().end).fold(start, u64::max);
    let mut found: Vec<Option<Bytes>> = vec![None; group.len()];
    let mut why = BucketError::Damaged { object: objects.path(&key) }.to_string();
    for _ in 0..2 {
        let data = match objects.get_range(&key, start..end).await {
            Ok(Some(data)) => data,
            Ok(None) => {
                why = BackupError::Missing(objects.path(&key).into()).to_string();
                break;
            }
            Err(error @ BucketError::Archived { .. }) => {
                why = error.to_string();
                break;
            }
            Err(error) => return Err(error.into()),
        };
        for ((_, chunk), found) in group.iter().zip(&mut found).filter(|(_, it)| it.is_none()) {
            let from = (chunk.offset - start) as usize;
            let stored = data.get(from..from + chunk.stored_len() as usize);
            *found = stored.and_then(|stored| chunk.open(data.slice_ref(stored)));
        }
        if found.iter().all(Option::is_some) {
            break;
        }
    }
    let items = group.iter().zip(found).map(|((position, chunk), data)| match data {
        Some(data) => (*position, Item::Data(chunk.at, data)),
        None => (*position, Item::LostData(why.clone())),
    });
    Ok(items.collect())
}
