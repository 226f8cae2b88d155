//! Compares two catalogs, and lists what turns the tree of one into that of the other.
//!
//! Both are in the order of their paths of cookies, so they are merged like sorted lists. An inode is
//! *kept* if it has the same path and type in both. Everything else is removed in a first pass and
//! created in a second, so a renamed file is downloaded again.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;

use curve_types::Ino;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;

use super::catalog::{Catalog, ValidPage};
use super::download::{Batch, Batcher, Item, Line, Sequence};
use super::format::{Chunk, Node};
use super::links::Links;
use crate::format::Key;
use crate::{BackupError, Manifest, Series};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    Remove,
    Update,
}

/// A position in a catalog.
struct Cursor<'a> {
    series: &'a Series,
    index: Key,
    pages: BoxStream<'a, Result<ValidPage, BackupError>>,
    sequence: Sequence,
    lines: VecDeque<Line>,
    /// `None` at the end.
    node: Option<Node>,
    /// The cookies of `node` and its ancestors, from the top down.
    path: Vec<u64>,
}

impl<'a> Cursor<'a> {
    async fn new(series: &'a Series, catalog: &'a Catalog, run: u64) -> Result<Self, BackupError> {
        let (index, pages) = (Key::index(run), catalog.all().boxed());
        let (sequence, lines, node, path) = Default::default();
        let mut cursor = Self { series, index, pages, sequence, lines, node, path };
        cursor.next_node().await.map(|()| cursor)
    }

    /// Takes the next line if it is `wanted`.
    async fn take_if(
        &mut self,
        wanted: impl Fn(&Line) -> bool,
    ) -> Result<Option<Line>, BackupError> {
        while self.lines.is_empty()
            && let Some(page) = self.pages.try_next().await?
        {
            let lines = self.sequence.on_page(page);
            self.lines = lines.ok_or_else(|| self.series.malformed(self.index))?.into();
        }
        if let Some(Line::Ready(Item::LostData(first))) = self.lines.front() {
            return Err(BackupError::Damaged { count: 1, first: first.clone() });
        }
        Ok(self.lines.pop_front_if(|line| wanted(line)))
    }

    async fn next_node(&mut self) -> Result<(), BackupError> {
        self.node = None;
        while let Some(line) = self.take_if(|_| true).await? {
            if let Line::Ready(Item::Node(node)) = line {
                self.path.truncate(node.depth as usize);
                self.path.push(node.cookie);
                self.node = Some(node);
                break;
            }
        }
        Ok(())
    }

    /// The next chunk of the node, if it starts before `end`.
    async fn next_chunk(&mut self, end: u64) -> Result<Option<Chunk>, BackupError> {
        match self.take_if(|line| matches!(line, Line::Chunk(chunk) if chunk.at < end)).await? {
            Some(Line::Chunk(chunk)) => Ok(Some(chunk)),
            _ => Ok(None),
        }
    }
}

struct Comparison<'a> {
    pass: Pass,
    old: Cursor<'a>,
    new: Cursor<'a>,
    output: Batcher<'a>,
    /// The kept inodes on the current path. Each is listed only once something at or below it changes,
    /// and is `None` from then on.
    kept: Vec<Option<Item>>,
    /// The kept inodes that have several names.
    linked: Links,
}

/// Returns the length of the data that is listed.
pub async fn run(
    series: &Series,
    [old, new]: [&Manifest; 2],
    pass: Pass,
    batches: mpsc::Sender<Batch>,
) -> Result<u64, BackupError> {
    let catalogs = [Catalog::read(series, old).await?, Catalog::read(series, new).await?];
    let linked = Links::new(new.tree.unwrap_or_default().linked_files);
    let mut comparison = Comparison {
        pass,
        old: Cursor::new(series, &catalogs[0], old.run).await?,
        new: Cursor::new(series, &catalogs[1], new.run).await?,
        output: Batcher::new(series, new, batches),
        kept: Vec::new(),
        linked: linked.map_err(BackupError::LinkTable)?,
    };
    while comparison.step().await? {}
    comparison.output.finish().await
}

impl Comparison<'_> {
    /// Handles the node that comes first. False at the end.
    async fn step(&mut self) -> Result<bool, BackupError> {
        let order = self.old.path.cmp(&self.new.path);
        match (self.old.node.clone(), self.new.node.clone(), order) {
            (None, None, _) => return Ok(false),
            (Some(old), Some(new), Ordering::Equal) if self.is_kept(&old, &new)? => {
                self.keep(old, new).await?;
            }
            (Some(old), None, _) | (Some(old), _, Ordering::Less | Ordering::Equal) => {
                self.remove(old).await?;
            }
            (_, Some(new), _) => self.create(new).await?,
        }
        Ok(true)
    }

    fn is_kept(&mut self, old: &Node, new: &Node) -> Result<bool, BackupError> {
        let identity = |it: &Node| {
            (it.name.clone(), it.kind(), it.target.clone(), it.device, it.quota.is_some())
        };
        if self.kept.len() < new.depth as usize || identity(old) != identity(new) {
            return Ok(false);
        }
        if new.is_link {
            let inode = self.linked.get(new.ino).map_err(BackupError::LinkTable)?;
            return Ok(old.ino == new.ino && inode.is_some());
        }
        Ok(old.ino == new.ino || !(old.has_links || new.has_links))
    }

    async fn list(&mut self, line: Line) -> Result<(), BackupError> {
        self.list_kept().await?;
        self.output.push(line).await
    }

    async fn list_kept(&mut self) -> Result<(), BackupError> {
        for item in self.kept.iter_mut().filter_map(Option::take) {
            self.output.push(Line::Ready(item)).await?;
        }
        Ok(())
    }

    async fn remove(&mut self, old: Node) -> Result<(), BackupError> {
        self.kept.truncate(old.depth as usize);
        if self.pass == Pass::Remove {
            self.list(Line::Ready(Item::Existing { old: old.into(), new: None })).await?;
        }
        self.old.next_node().await
    }

    async fn create(&mut self, new: Node) -> Result<(), BackupError> {
        self.kept.truncate(new.depth as usize);
        if self.pass == Pass::Update {
            self.list(Line::Ready(Item::Node(new))).await?;
            while let Some(chunk) = self.new.next_chunk(u64::MAX).await? {
                self.list(Line::Chunk(chunk)).await?;
            }
        }
        self.new.next_node().await
    }

    async fn keep(&mut self, old: Node, new: Node) -> Result<(), BackupError> {
        self.kept.truncate(new.depth as usize);
        if new.has_links {
            self.linked.insert(new.ino, Ino::ROOT, 0).map_err(BackupError::LinkTable)?;
        }
        // A later name of an inode may be new, and needs the inode's number in the target. The first
        // pass may have left the top without its flags.
        let (is_listed, size) = (old != new || new.has_links || new.depth == 0, new.size);
        if self.pass == Pass::Remove {
            self.kept.push(Some(Item::Existing { old: old.clone().into(), new: Some(old) }));
        } else if !new.is_link {
            self.kept.push(Some(Item::Existing { old: old.into(), new: Some(new) }));
            if is_listed {
                self.list_kept().await?;
            }
            self.compare_data(size).await?;
        }
        self.old.next_node().await?;
        self.new.next_node().await
    }

    /// Lists the chunks that differ, and the old data in the gaps between the new chunks.
    async fn compare_data(&mut self, size: u64) -> Result<(), BackupError> {
        let (mut end, mut last_old) = (0, 0..0);
        loop {
            let chunk = self.new.next_chunk(u64::MAX).await?;
            let next = chunk.as_ref().map_or(size..size, Chunk::range);
            let (gap, mut is_stored) = (end..next.start, false);
            self.punch(&last_old, &gap).await?;
            while let Some(old) = self.old.next_chunk(next.end).await? {
                last_old = old.range();
                is_stored |= last_old == next && chunk.iter().any(|new| new.sha256 == old.sha256);
                self.punch(&last_old, &gap).await?;
            }
            let Some(chunk) = chunk else { return Ok(()) };
            if !is_stored {
                self.list(Line::Chunk(chunk)).await?;
            }
            end = next.end;
        }
    }

    async fn punch(&mut self, old: &Range<u64>, gap: &Range<u64>) -> Result<(), BackupError> {
        let both = old.start.max(gap.start)..old.end.min(gap.end);
        if both.is_empty() { Ok(()) } else { self.list(Line::Ready(Item::Hole(both))).await }
    }
}
