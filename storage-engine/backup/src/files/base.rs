//! Finds the earlier version of each file in the catalog of a base backup.
//!
//! A scan visits names in the order of the catalog, so one cursor that only moves forward finds all
//! that have kept their path. For a large file or directory that has moved, a *landmark* has the page
//! of its inode, where a second cursor starts.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::Task;
use super::catalog::{Catalog, PAGES_IN_FLIGHT, ValidPage};
use super::format::{Chunk, Node, PART_LEN, Record};
use crate::BackupError;
use crate::format::Key;
use crate::inventory::Inventory;

/// Less data than 2 to this power is uploaded about as fast as a page is read.
const MAGNITUDE_MIN: u32 = 19;
/// About 9 MiB. Beyond it, only larger files and directories keep their landmarks.
const LANDMARKS_MAX: usize = 400_000;

#[derive(Default)]
pub struct Landmarks {
    /// By inode: the position of its page, and the logarithm of the data in and below it.
    found: HashMap<u64, (u32, u32)>,
    /// What the limit on their number has added to `MAGNITUDE_MIN`.
    raised: u32,
    /// The last node and its ancestors, each with its inode, its page and its data so far.
    open: Vec<(u64, u32, u64)>,
}

impl Landmarks {
    /// Takes the records of a catalog in order.
    pub fn add(&mut self, record: &Record, page: u32) {
        match record {
            Record::Node(node) => {
                self.close(node.depth as usize);
                self.open.push((node.ino, page, 0));
            }
            Record::Chunk(chunk) => self.add_data(chunk.len.into()),
        }
    }

    pub fn page_of(&self, ino: u64) -> Option<usize> {
        self.found.get(&ino).map(|(page, _)| *page as usize)
    }

    fn add_data(&mut self, len: u64) {
        if let Some((_, _, total)) = self.open.last_mut() {
            *total += len;
        }
    }

    fn close(&mut self, depth: usize) {
        while self.open.len() > depth
            && let Some((ino, page, len)) = self.open.pop()
        {
            self.add_data(len);
            let magnitude = len.max(1).ilog2();
            if magnitude >= MAGNITUDE_MIN + self.raised {
                self.found.insert(ino, (page, magnitude));
            }
            while self.found.len() > LANDMARKS_MAX {
                self.raised += 1;
                self.found.retain(|_, (_, magnitude)| *magnitude >= MAGNITUDE_MIN + self.raised);
            }
        }
    }
}

/// Which objects of a base a new backup may refer to.
pub struct Sharing {
    pub inventory: Arc<Inventory>,
    /// If set, only the objects of these runs are safe from garbage collection.
    pub runs: Option<Vec<u64>>,
}

impl Sharing {
    pub fn allows(&self, key: Key) -> bool {
        self.inventory.is_shareable(key)
            && self.runs.as_ref().is_none_or(|it| it.contains(&key.run))
    }
}

pub struct Base {
    catalog: Catalog,
    landmarks: Landmarks,
    sharing: Sharing,
    /// Its snapshot, if that still exists.
    pub snapshot: Option<u64>,
    /// The inode at which the catalog of an interrupted run ends. It may lack chunks.
    pub cut_off: Option<u64>,
    /// The last one is in use. The others wait at the parents of what has moved.
    cursors: Vec<Cursor>,
    /// One for the node that was entered last, and one for each of its ancestors.
    frames: Vec<Frame>,
}

#[derive(Clone, Copy)]
struct Frame {
    /// The depth of the node's children in the catalog, if it has the node as a directory.
    child_depth: Option<u32>,
    cursor_count: usize,
}

impl Base {
    pub fn new(
        catalog: Catalog,
        mut landmarks: Landmarks,
        sharing: Sharing,
        snapshot: Option<u64>,
    ) -> Self {
        let cut_off = landmarks.open.last().filter(|_| sharing.runs.is_some()).map(|last| last.0);
        landmarks.close(0);
        let (cursors, frames) = (vec![Cursor::at(0)], Vec::new());
        Self { catalog, landmarks, sharing, snapshot, cut_off, cursors, frames }
    }

    /// Takes every node of a scan in order. Returns the base's node with its inode, or else with its
    /// name.
    pub async fn enter(&mut self, node: &Node) -> Result<Option<Node>, BackupError> {
        self.frames.truncate(node.depth as usize);
        let above_top = Frame { child_depth: Some(0), cursor_count: 1 };
        let parent = self.frames.last().copied().unwrap_or(above_top);
        self.cursors.truncate(parent.cursor_count);
        let mut found = match (parent.child_depth, self.cursors.last_mut()) {
            (Some(depth), Some(cursor)) => cursor.child(&self.catalog, depth, node.cookie).await?,
            _ => None,
        };
        found.take_if(|old| old.is_link);
        if !node.is_link
            && found.as_ref().is_none_or(|old| old.ino != node.ino)
            && let Some(page) = self.landmarks.page_of(node.ino)
        {
            let mut cursor = Cursor::at(page);
            found = cursor.inode(&self.catalog, node.ino).await?;
            self.cursors.push(cursor);
        }
        let directory = found.as_ref().filter(|old| old.is_directory());
        let child_depth = directory.map(|old| old.depth.saturating_add(1));
        self.frames.push(Frame { child_depth, cursor_count: self.cursors.len() });
        Ok(found)
    }

    /// The number of the next part with data of the file that `enter` has just returned.
    pub async fn next_part(&mut self) -> Result<Option<u64>, BackupError> {
        let Some(cursor) = self.cursors.last_mut() else { return Ok(None) };
        Ok(match cursor.peek(&self.catalog).await? {
            Some(Record::Chunk(chunk)) => Some(chunk.at / PART_LEN),
            _ => None,
        })
    }

    /// The chunks of one part of that file that may be shared, and whether these are all. Skips the
    /// earlier parts.
    pub async fn take_part(&mut self, number: u64) -> Result<(Vec<Chunk>, bool), BackupError> {
        let mut chunks = Vec::new();
        while let Some(next) = self.next_part().await?.filter(|next| *next <= number) {
            let record = self.cursors.last_mut().and_then(|cursor| cursor.records.pop_front());
            if let Some(Record::Chunk(chunk)) = record.filter(|_| next == number) {
                chunks.push(chunk);
            }
        }
        let count = chunks.len();
        chunks.retain(|chunk| self.sharing.allows(chunk.key()));
        let are_all = chunks.len() == count;
        Ok((chunks, are_all))
    }
}

/// A place in a catalog.
struct Cursor {
    /// The rest of the current page.
    records: VecDeque<Record>,
    ahead: VecDeque<Task<Result<ValidPage, BackupError>>>,
    /// The position of the page after those.
    next: usize,
    /// The pages that it has consumed. It reads ahead by as many, because most cursors need one.
    consumed: usize,
}

impl Cursor {
    fn at(next: usize) -> Self {
        Self { records: VecDeque::new(), ahead: VecDeque::new(), next, consumed: 0 }
    }

    async fn peek(&mut self, catalog: &Catalog) -> Result<Option<&Record>, BackupError> {
        while self.records.is_empty() {
            let wanted = (self.consumed + 1).min(PAGES_IN_FLIGHT);
            while self.ahead.len() < wanted && self.next < catalog.pages.len() {
                self.ahead.push_back(catalog.page(self.next));
                self.next += 1;
            }
            let Some(page) = self.ahead.pop_front() else { break };
            self.records = page.await?.records.into();
            self.consumed += 1;
        }
        Ok(self.records.front())
    }

    /// Advances to the entry with this cookie in the directory whose entries have this depth.
    async fn child(
        &mut self,
        catalog: &Catalog,
        depth: u32,
        cookie: u64,
    ) -> Result<Option<Node>, BackupError> {
        while let Some(record) = self.peek(catalog).await? {
            if let Record::Node(node) = record
                && (node.depth < depth || (node.depth == depth && node.cookie > cookie))
            {
                break;
            }
            if let Some(Record::Node(node)) = self.records.pop_front()
                && (node.depth, node.cookie) == (depth, cookie)
            {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }

    /// Advances to the node that describes an inode.
    async fn inode(&mut self, catalog: &Catalog, ino: u64) -> Result<Option<Node>, BackupError> {
        while self.peek(catalog).await?.is_some() {
            if let Some(Record::Node(node)) = self.records.pop_front()
                && node.ino == ino
                && !node.is_link
            {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }
}
