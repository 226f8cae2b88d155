//! Reads the pages of a catalog, and tells garbage collection which objects they need.

use std::collections::HashSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use curve_bucket::Objects;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;

use super::Task;
use super::format::{Page, PageList, PageRef, Record};
use crate::format::{Key, unseal};
use crate::index::ARCHIVED_LEN_MIN;
use crate::inventory::Inventory;
use crate::{BackupError, Manifest, Series};

/// Pages that are read ahead. Each takes about 400 KiB of memory, and at most some 3 MiB.
pub const PAGES_IN_FLIGHT: usize = 8;

pub struct Catalog {
    data: Objects,
    pub pages: Vec<PageRef>,
}

/// A page whose records are valid one by one.
pub struct ValidPage {
    pub ancestors: Vec<Bytes>,
    pub records: Vec<Record>,
}

impl Catalog {
    pub fn new(series: &Series, pages: Vec<PageRef>) -> Self {
        Self { data: series.data.clone(), pages }
    }

    pub async fn read(series: &Series, manifest: &Manifest) -> Result<Self, BackupError> {
        let key = Key::index(manifest.run);
        let list = PageList::decode(series.object(key, &manifest.index_sha256).await?).ok();
        let list = list.filter(|list| !list.pages.is_empty());
        Ok(Self::new(series, list.ok_or_else(|| series.malformed(key))?.pages))
    }

    /// Starts to read the page at a position.
    pub fn page(&self, position: usize) -> Task<Result<ValidPage, BackupError>> {
        Task::spawn(read_page(self.data.clone(), self.pages[position].clone()))
    }

    /// All pages in order. An error does not end the stream.
    pub fn all(&self) -> impl Stream<Item = Result<ValidPage, BackupError>> {
        let reads = stream::iter(0..self.pages.len()).map(|position| self.page(position));
        reads.buffered(PAGES_IN_FLIGHT)
    }
}

async fn read_page(data: Objects, page: PageRef) -> Result<ValidPage, BackupError> {
    let key = page.key().to_string();
    let path = || String::from(data.path(&key));
    let sealed = data.get(&key, |sealed| data.digest(sealed) == page.sha256).await?;
    let sealed = sealed.ok_or_else(|| BackupError::Missing(path()))?;
    let Page { ancestors, records } = unseal(&sealed, path())?;
    let records = records.into_iter().map(|stored| stored.record.filter(Record::is_valid));
    let records = records.collect::<Option<_>>().ok_or_else(|| BackupError::Malformed(path()))?;
    Ok(ValidPage { ancestors, records })
}

impl ValidPage {
    fn packs(&self) -> impl Iterator<Item = Key> {
        self.records.iter().filter_map(|record| match record {
            Record::Node(_) => None,
            Record::Chunk(chunk) => Some(chunk.key()),
        })
    }
}

/// Checks that the catalog is readable, and that the bucket has all its packs. Objects of `age_max`
/// count as missing. Also reads from the packs that a lifecycle rule would archive first.
pub async fn check_present(
    series: &Series,
    manifest: &Manifest,
    age_max: Option<Duration>,
) -> Result<(), BackupError> {
    let series = &series.unlock(manifest).await?;
    let catalog = Catalog::read(series, manifest).await?;
    let present = series.inventory(age_max).await?;
    let require = |key: Key| match present.is_shareable(key) {
        true => Ok(()),
        false => Err(BackupError::Missing(series.path(key))),
    };
    catalog.pages.iter().try_for_each(|page| require(page.key()))?;
    let mut oldest: [Option<Key>; 2] = [None, None];
    let mut pages = pin!(catalog.all());
    while let Some(page) = pages.try_next().await? {
        for record in &page.records {
            let Record::Chunk(chunk) = record else { continue };
            require(chunk.key())?;
            let written = present.first_written(chunk.run);
            for (len_min, oldest) in [0, ARCHIVED_LEN_MIN].into_iter().zip(&mut oldest) {
                let is_older = oldest.is_none_or(|key| written < present.first_written(key.run));
                if is_older && chunk.stored_range().end >= len_min.into() {
                    *oldest = Some(chunk.key());
                }
            }
        }
    }
    for key in oldest.into_iter().flatten() {
        series.data.get_range(&key.to_string(), 0..1).await?;
    }
    Ok(())
}

/// Removes the objects of a backup from `garbage`. `seen` has the pages that earlier calls have
/// read. A backup cannot use the packs of an index or a page that is missing.
pub async fn spare(
    series: &Series,
    manifest: &Manifest,
    garbage: &mut Inventory,
    seen: &mut HashSet<Key>,
) -> Result<(), BackupError> {
    garbage.remove(Key::index(manifest.run));
    let mut catalog = match Catalog::read(series, manifest).await {
        Err(BackupError::Missing(_)) => return Ok(()),
        catalog => catalog?,
    };
    catalog.pages.retain(|page| seen.insert(page.key()));
    catalog.pages.iter().for_each(|page| garbage.remove(page.key()));
    let mut pages = pin!(catalog.all());
    while let Some(page) = pages.next().await {
        match page {
            Err(BackupError::Missing(_)) => {}
            page => page?.packs().for_each(|key| garbage.remove(key)),
        }
    }
    Ok(())
}
