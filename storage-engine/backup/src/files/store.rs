//! Puts the results of a scan into packs and pages, and uploads those.
//!
//! A page ends after a record that is chosen by its inode and offset, not by its position. So a
//! change does not shift the later pages, and the backup shares them with its base.

use std::collections::{HashMap, VecDeque};
use std::mem::take;
use std::sync::OnceLock;

use bytes::Bytes;
use curve_bucket::BucketError;
use curve_fs::FsError;
use prost::Message;
use tokio::sync::mpsc;

use super::format::{Chunk, Node, Page, PageList, PageRef, Record, StoredRecord};
use super::scan::{Piece, Step};
use super::{Snapshot, Task, UploadOptions, path_of};
use crate::compression::compress;
use crate::format::{Format, Intent, Key, seal, sha256};
use crate::{BackupError, Manifest, Series, Tree};

/// A pack ends before it would exceed this. 100 TB are then six million objects.
const PACK_LEN_MAX: usize = 16 << 20;
/// Pages have 2 to this power records on average, and about 150 KiB.
const PAGE_RECORDS_LOG: u32 = 10;
/// A page also ends once it has this many bytes.
const PAGE_LEN_MAX: usize = 1 << 20;
/// Uploads in progress, by their bytes and by their number.
const UPLOAD_BYTES_MAX: usize = 3 * PACK_LEN_MAX;
const UPLOADS_MAX: usize = 16;

struct Store<'a> {
    series: &'a Series,
    snapshot: &'a Snapshot,
    /// Has the pages so far.
    intent: Intent,
    shared_pages: HashMap<Vec<u8>, PageRef>,
    /// The names of the last node and of its ancestors, from the top down.
    names: Vec<Bytes>,
    /// Of the last node.
    ino: u64,
    /// A part of the last node could not be read.
    is_unreadable: bool,
    first_unreadable: Option<&'a OnceLock<String>>,
    page: Page,
    page_len: usize,
    page_has_node: bool,
    pack: Vec<u8>,
    pack_number: u32,
    /// Oldest first, with their lengths.
    uploads: VecDeque<(Task<Result<(), BucketError>>, usize)>,
    uploaded: u64,
    checkpoint_len: u64,
    /// `uploaded` at the last checkpoint.
    checkpointed: u64,
    size: u64,
    tree: Tree,
}

/// Returns the index, and the manifest without the index's checksum.
pub async fn run(
    series: &Series,
    snapshot: &Snapshot,
    intent: &Intent,
    shared_pages: HashMap<Vec<u8>, PageRef>,
    options: &UploadOptions<'_>,
    mut steps: mpsc::Receiver<Step>,
) -> Result<(Bytes, Manifest), BackupError> {
    let mut store = Store {
        series,
        snapshot,
        intent: intent.clone(),
        shared_pages,
        names: Vec::new(),
        ino: 0,
        is_unreadable: false,
        first_unreadable: options.first_unreadable,
        page: Page::default(),
        page_len: 0,
        page_has_node: false,
        pack: Vec::new(),
        pack_number: 0,
        uploads: VecDeque::new(),
        uploaded: 0,
        checkpoint_len: options.checkpoint_len,
        checkpointed: 0,
        size: 0,
        tree: intent.manifest.tree.unwrap_or_default(),
    };
    while let Some(step) = steps.recv().await {
        store.on_step(step).await?;
    }
    store.end_page().await?;
    store.flush().await?;
    let Store { intent: Intent { manifest, pages, .. }, uploaded, size, tree, .. } = store;
    let index_len = pages.len() as u64;
    let index = PageList { pages }.encode_to_vec();
    Ok((index.into(), Manifest { uploaded, size, index_len, tree: Some(tree), ..manifest }))
}

impl Store<'_> {
    fn failed(&self, source: FsError) -> BackupError {
        BackupError::File { path: path_of(&self.names), source }
    }

    async fn on_step(&mut self, step: Step) -> Result<(), BackupError> {
        match step {
            Step::Node(mut node, details) => {
                self.names.truncate(node.depth as usize);
                self.names.push(node.name.clone());
                if let Some(details) = details {
                    (node.target, node.xattrs) = details.await.map_err(|it| self.failed(it))?;
                }
                self.add_node(node).await?;
            }
            Step::Unchanged(chunks) => {
                for chunk in chunks {
                    self.add_chunk(chunk).await?;
                }
            }
            Step::Part(at, read, _permit) => {
                let pieces = match read.await {
                    Err(error) if error.is_unreadable_data() && self.first_unreadable.is_some() => {
                        return self.add_unreadable(at, &error).await;
                    }
                    pieces => pieces.map_err(|error| self.failed(error))?,
                };
                for piece in pieces {
                    let chunk = match piece {
                        Piece::Shared(chunk) => chunk,
                        Piece::New { at, data, sha256 } => self.add_data(at, data, sha256).await?,
                    };
                    self.add_chunk(chunk).await?;
                }
            }
        }
        Ok(())
    }

    async fn add_node(&mut self, node: Node) -> Result<(), BackupError> {
        if !std::mem::replace(&mut self.page_has_node, true) {
            self.page.ancestors = self.names[..node.depth as usize].to_vec();
        }
        (self.ino, self.is_unreadable) = (node.ino, false);
        self.size = self.size.saturating_add(node.size);
        self.tree.files += u64::from(!node.is_link);
        self.tree.linked_files += u64::from(node.has_links);
        let cookie = node.cookie;
        self.add_record(Record::Node(node), cookie).await
    }

    async fn add_unreadable(&mut self, at: u64, error: &FsError) -> Result<(), BackupError> {
        if !std::mem::replace(&mut self.is_unreadable, true) {
            let text = format!("file {:?} cannot be read: {error}", path_of(&self.names));
            self.first_unreadable.inspect(|first| _ = first.set(text.clone()));
            (self.series.warn)(text);
            self.tree.unreadable_files += 1;
            let chain = [self.tree.unreadable_hash, self.ino].map(u64::to_le_bytes);
            let hash = sha256(chain.as_flattened());
            self.tree.unreadable_hash = u64::from_le_bytes(hash[..8].try_into().expect("8 bytes"));
        }
        self.add_chunk(Chunk::unreadable(at)).await
    }

    async fn add_chunk(&mut self, chunk: Chunk) -> Result<(), BackupError> {
        self.tree.data_len += u64::from(chunk.len);
        let at = chunk.at;
        self.add_record(Record::Chunk(chunk), at).await
    }

    /// `place` tells the record from the others of its inode.
    async fn add_record(&mut self, record: Record, place: u64) -> Result<(), BackupError> {
        self.page_len += record.encoded_len();
        self.page.records.push(StoredRecord { record: Some(record) });
        if !is_boundary(self.ino, place) && self.page_len < PAGE_LEN_MAX {
            return Ok(());
        }
        self.end_page().await?;
        if self.uploaded - self.checkpointed >= self.checkpoint_len {
            self.flush().await?;
            self.checkpointed = self.uploaded;
            self.snapshot.confirm().await?;
            self.series.announce(&self.intent).await?;
        }
        Ok(())
    }

    async fn add_data(
        &mut self,
        at: u64,
        data: Bytes,
        sha256: Bytes,
    ) -> Result<Chunk, BackupError> {
        let len = data.len() as u32;
        let data = if self.intent.manifest.is_compressed { compress(data).0 } else { data };
        let compressed_len = if data.len() < len as usize { data.len() as u32 } else { 0 };
        if self.pack.len() + data.len() > PACK_LEN_MAX {
            self.end_pack().await?;
        }
        let (run, pack, offset) = (self.intent.manifest.run, self.pack_number, self.pack.len());
        self.pack.reserve_exact(PACK_LEN_MAX - offset);
        self.pack.extend_from_slice(&data);
        self.uploaded += data.len() as u64;
        Ok(Chunk { at, len, run, pack, offset: offset as u64, sha256, compressed_len })
    }

    async fn end_pack(&mut self) -> Result<(), BackupError> {
        if self.pack.is_empty() {
            return Ok(());
        }
        let key = Key::pack(self.intent.manifest.run, self.pack_number.into());
        self.pack_number += 1;
        let pack = take(&mut self.pack);
        self.upload(key, pack.into()).await
    }

    async fn end_page(&mut self) -> Result<(), BackupError> {
        let expected = self.intent.manifest.size;
        (self.series.progress)(self.tree.data_len, expected.max(self.tree.data_len));
        if self.page.records.is_empty() {
            return Ok(());
        }
        let sealed = seal(Format::Files, &take(&mut self.page));
        (self.page_len, self.page_has_node) = (0, false);
        let sha256 = self.series.data.digest(&sealed).to_vec();
        let page = match self.shared_pages.remove(&sha256) {
            Some(shared) => shared,
            None => {
                let number = self.intent.pages.len() as u32;
                let page = PageRef { run: self.intent.manifest.run, number, sha256 };
                self.uploaded += sealed.len() as u64;
                self.upload(page.key(), sealed).await?;
                page
            }
        };
        self.intent.pages.push(page);
        Ok(())
    }

    async fn upload(&mut self, key: Key, data: Bytes) -> Result<(), BackupError> {
        let len = data.len();
        while (self.uploads.len() >= UPLOADS_MAX
            || self.uploads.iter().map(|(_, len)| len).sum::<usize>() + len > UPLOAD_BYTES_MAX)
            && let Some((oldest, _)) = self.uploads.pop_front()
        {
            oldest.await?;
        }
        let objects = self.series.data.clone();
        let put = async move { objects.put(&key.to_string(), data).await };
        self.uploads.push_back((Task::spawn(put), len));
        Ok(())
    }

    /// Returns once the bucket has all finished pages and their data.
    async fn flush(&mut self) -> Result<(), BackupError> {
        self.end_pack().await?;
        while let Some((upload, _)) = self.uploads.pop_front() {
            upload.await?;
        }
        Ok(())
    }
}

/// Picks records pseudo-randomly, with two rounds of multiplicative hashing.
fn is_boundary(ino: u64, place: u64) -> bool {
    /// 2^64 divided by the golden ratio.
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let first = (ino ^ place.rotate_right(20)).wrapping_mul(FACTOR);
    let second = (first ^ (first >> 32) ^ ino).wrapping_mul(FACTOR);
    second.leading_ones() >= PAGE_RECORDS_LOG
}
