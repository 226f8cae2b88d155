//! The summary of a series, which spares a backup from reading every manifest and from collecting
//! garbage each time. It is only a cache: an entry counts while the listing has the same object.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use curve_bucket::{BucketError, Object};
use prost::Message;

use crate::compression::Compressed;
use crate::format::{Format, is_intact, seal, unix_ms, unseal};
use crate::series::Listing;
use crate::{Backup, BackupError, Manifest, Series};

pub const SUMMARY: &str = "_summary";
/// The longest time between two audits or garbage collections, which both list all objects. A nightly
/// backup always makes them.
pub const MAINTENANCE_PERIOD: Duration = Duration::from_secs(12 * 3600);
/// A garbage collection of at most this many requests follows every deletion.
const CHEAP_COLLECTION: u64 = 40;
/// A larger one waits until it costs this many requests for each deleted backup.
const REQUESTS_PER_DELETION: u64 = 4;

#[derive(Clone, PartialEq, Message)]
pub struct Summary {
    #[prost(map = "string, message", tag = "1")]
    entries: HashMap<String, Entry>,
    #[prost(uint64, tag = "2")]
    collected_unix_ms: u64,
    /// Backups that retention has deleted since then.
    #[prost(uint64, tag = "3")]
    pub deleted: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(string, tag = "1")]
    e_tag: String,
    #[prost(uint64, tag = "2")]
    modified_unix_ms: u64,
    #[prost(message, required, tag = "3")]
    manifest: Manifest,
}

impl Summary {
    pub fn find(&self, object: &Object) -> Option<Backup> {
        let entry = self.entries.get(&object.key).filter(|entry| {
            object.e_tag.as_ref() == Some(&entry.e_tag)
                && entry.modified_unix_ms == unix_ms(object.modified)
        });
        Some(Backup { name: object.key.clone(), manifest: entry?.manifest.clone() })
    }

    pub fn insert(&mut self, object: &Object, manifest: &Manifest) {
        let Some(e_tag) = object.e_tag.clone() else { return };
        let modified_unix_ms = unix_ms(object.modified);
        let entry = Entry { e_tag, modified_unix_ms, manifest: manifest.clone() };
        self.entries.insert(object.key.clone(), entry);
    }

    /// Forgets the manifests that are not listed.
    pub fn retain(&mut self, listed: &[Object]) {
        let names = HashSet::<&String>::from_iter(listed.iter().map(|object| &object.key));
        self.entries.retain(|name, _| names.contains(name));
    }

    pub fn on_collected(&mut self, now_unix_ms: u64) {
        self.collected_unix_ms = now_unix_ms;
        self.deleted = 0;
    }

    /// `latest` is the newest backup of the series.
    pub fn is_collection_due(&self, latest: &Manifest, now_unix_ms: u64) -> bool {
        // It reads the index and a window of each backup, and all windows of one.
        let requests = 2 * self.entries.len() as u64 + latest.index_len;
        let is_paid = requests <= CHEAP_COLLECTION.max(self.deleted * REQUESTS_PER_DELETION);
        let age = Duration::from_millis(now_unix_ms.abs_diff(self.collected_unix_ms));
        age >= MAINTENANCE_PERIOD || (self.deleted > 0 && is_paid)
    }
}

impl Series {
    /// Like `list`, but reads only the manifests that the summary lacks, and warns of foreign objects.
    pub async fn list_quickly(&self) -> Result<Listing, BackupError> {
        self.load_summary().await?;
        let listing = self.list().await?;
        for object in &listing.foreign {
            (self.warn)(format!("object {object} is ignored, because it is not a backup"));
        }
        Ok(listing)
    }

    /// Ignores a summary that is damaged or of a later format.
    async fn load_summary(&self) -> Result<(), BackupError> {
        let sealed = match self.root.get(SUMMARY, is_intact).await {
            Err(error @ BucketError::Request { .. }) => return Err(error.into()),
            found => found.ok().flatten(),
        };
        let stored = sealed.and_then(|sealed| unseal::<Compressed>(&sealed, String::new()).ok());
        *self.summary.lock() = stored.and_then(Compressed::open).unwrap_or_default();
        Ok(())
    }

    /// After a failure, the next backup reads more manifests.
    pub(crate) async fn store_summary(&self) {
        let sealed = seal(Format::Compressed, &Compressed::of(&*self.summary.lock()));
        let _ = self.root.put(SUMMARY, sealed).await;
    }
}
