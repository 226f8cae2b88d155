//! The size of a directory tree, by where its bytes are stored.

use std::collections::HashSet;
use std::future::ready;
use std::path::Path;

use curve_api::proto::FileAttributes;
use curve_types::Ino;
use futures::TryStreamExt;

use super::gc_scan::slices_of_file;
use super::rules::data_len;
use crate::data_path::total_len;
use crate::error::FsError;
use crate::inode::is_regular;
use crate::metadata::MetadataClient;
use crate::metadata::paths::{Entry, resolve, walk};
use crate::request::Request;

#[derive(Clone, Copy, Default)]
pub struct TreeUsage {
    /// Including holes.
    pub size: u64,
    pub pool_bytes: u64,
    pub bucket_bytes: u64,
    /// Files and directories, without the top one.
    pub inodes: u64,
    /// False if the counters of the top directory's quota were enough.
    pub is_walked: bool,
}

impl TreeUsage {
    fn add(&mut self, has_pool: bool, [size, data, moved, inodes]: [u64; 4]) {
        let in_bucket = if has_pool { moved } else { data };
        self.size = self.size.saturating_add(size);
        self.pool_bytes = self.pool_bytes.saturating_add(data.saturating_sub(in_bucket));
        self.bucket_bytes = self.bucket_bytes.saturating_add(in_bucket);
        self.inodes += inodes;
    }
}

pub async fn by_directory(
    client: &MetadataClient,
    path: &Path,
    depth: usize,
) -> Result<Vec<(Entry, TreeUsage)>, FsError> {
    let (top, _) = resolve(client.session(), Request::INTERNAL, path).await?;
    let (lowest, mut rows) = (top.path.iter().count().saturating_add(depth), Vec::new());
    let mut entries = walk(client.session(), top, |entry| entry.path.iter().count() < lowest);
    while let Some(entry) = entries.try_next().await? {
        if entry.is_directory() || rows.is_empty() {
            rows.push((entry.clone(), measure(client, entry).await?));
        }
    }
    rows.sort_by(|(a, _), (b, _)| a.path.cmp(&b.path));
    Ok(rows)
}

/// The bytes of a file that are not holes. Inodes from version 0.1.0 do not count them.
async fn exact_data_len(client: &MetadataClient, file: &FileAttributes) -> Result<u64, FsError> {
    if file.born_ns != 0 || data_len(file) == 0 {
        return Ok(data_len(file));
    }
    let pages = slices_of_file(client.session(), Ino(file.ino));
    pages.try_fold(0, |sum, page| ready(Ok(sum + total_len(&page)))).await
}

/// Reads the counters of directories with a quota, and walks only the rest. The counters take
/// the holes in files from version 0.1.0 for data.
async fn measure(client: &MetadataClient, top: Entry) -> Result<TreeUsage, FsError> {
    let (mut usage, mut linked, has_pool) =
        (TreeUsage::default(), HashSet::new(), client.blocks().has_pool());
    let skipped = u64::from(top.is_directory());
    let has_counters = |entry: &Entry| entry.attributes.has_quota;
    usage.is_walked = !has_counters(&top);
    let mut entries = walk(client.session(), top, move |entry| !has_counters(entry));
    while let Some(entry) = entries.try_next().await? {
        let found = &entry.attributes;
        if entry.is_directory() || found.links == 1 || linked.insert(found.ino) {
            let size = if is_regular(found.mode) { found.size } else { 0 };
            usage.add(has_pool, [size, exact_data_len(client, found).await?, found.moved_len, 1]);
        }
        if has_counters(&entry)
            && let Some(quota) = client.quota(entry.ino()).await?
        {
            let size = quota.bytes.saturating_sub(quota.xattr_bytes);
            let data = size.saturating_sub(quota.hole_bytes);
            usage.add(has_pool, [size, data, quota.moved_bytes, quota.inodes]);
        }
    }
    Ok(TreeUsage { inodes: usage.inodes - skipped, ..usage })
}
