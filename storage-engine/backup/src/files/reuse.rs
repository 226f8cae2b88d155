//! Chooses the bases of a new backup, and reads their catalogs once to learn which objects it may
//! share and where their large files and directories are.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use curve_bucket::BucketError;
use futures::TryStreamExt;

use super::UploadOptions;
use super::base::{Base, Landmarks, Sharing};
use super::catalog::Catalog;
use super::format::{PageRef, Record};
use crate::format::{Intent, Key, Part};
use crate::index::ARCHIVED_LEN_MIN;
use crate::inventory::Inventory;
use crate::{BackupError, Series};

/// Consecutive packs whose counters share an entry, so that a pack takes about four bytes.
const GROUP: u32 = 32;

#[derive(Default)]
pub struct Reusable {
    pub bases: Vec<Base>,
    /// The pages of the bases that the backup may share, by checksum.
    pub pages: HashMap<Vec<u8>, PageRef>,
}

/// The catalog of an earlier run, which may not have finished.
struct Earlier {
    catalog: Catalog,
    /// Its snapshot, if that still exists.
    snapshot: Option<u64>,
    /// For an unfinished run: the runs whose intents keep their objects from being collected.
    runs: Option<Vec<u64>>,
}

/// The bytes of each pack that the bases need.
#[derive(Default)]
struct PackUse(BTreeMap<(u64, u32), [u32; GROUP as usize]>);

impl PackUse {
    fn add(&mut self, run: u64, pack: u32, len: u32) {
        let used = &mut self.0.entry((run, pack / GROUP)).or_default()[(pack % GROUP) as usize];
        *used = used.saturating_add(len);
    }

    /// Whether less than half of a pack is needed. Uploading that rest again frees the pack, so the
    /// packs of a backup are at most about twice its size.
    fn is_sparse(&self, key: Key, len: u64) -> bool {
        let Part::Pack(pack) = key.part else { return false };
        let group = self.0.get(&(key.run, pack as u32 / GROUP));
        2 * u64::from(group.map_or(0, |used| used[pack as usize % GROUP as usize])) < len
    }

    /// The packs that are needed, in the order in which each run has written them.
    fn packs(&self) -> impl Iterator<Item = (Key, u32)> {
        let all = self.0.iter().flat_map(|((run, group), used)| {
            let key = move |at: u32| Key::pack(*run, (group * GROUP + at).into());
            (0..GROUP).map(key).zip(used.iter().copied())
        });
        all.filter(|(_, used)| *used > 0)
    }
}

/// Must run under the new run's marker. A damaged backup does not prevent new ones.
pub async fn find(
    series: &Series,
    intent: &Intent,
    options: &UploadOptions<'_>,
) -> Result<Reusable, BackupError> {
    let found = async {
        let earlier = choose(series, intent, options).await?;
        read_bases(series, earlier, options.age_max).await
    };
    match found.await {
        Err(error) if error.is_damage() => {
            (series.warn)(format!(
                "the previous backup of {} is unreadable, so this one is full: {error}",
                series.name
            ));
            Ok(Reusable::default())
        }
        found => found,
    }
}

/// The latest backup of the same directory, and the interrupted one that has got furthest.
async fn choose(
    series: &Series,
    intent: &Intent,
    options: &UploadOptions<'_>,
) -> Result<Vec<Earlier>, BackupError> {
    let volume_id = &intent.manifest.volume_id;
    let existing = |id: &[u8]| options.snapshots.iter().find(|it| it.0 == id).map(|it| it.1);
    let mut intents = series.unfinished().await?;
    let mut backups = series.list().await?.backups;
    // A finished run may have left its intent, and be the damaged one that this run replaces.
    intents.retain(|other| {
        other.manifest.volume_id == volume_id
            && (other.is_full || !options.is_full)
            && backups.iter().all(|backup| backup.manifest.run != other.manifest.run)
    });
    backups.retain(|backup| backup.manifest.volume_id == volume_id && !options.is_full);

    let mut chosen = Vec::new();
    if let Some(latest) = backups.last() {
        let catalog = Catalog::read(series, &latest.manifest).await?;
        let snapshot = existing(&latest.manifest.snapshot_id);
        chosen.push(Earlier { catalog, snapshot, runs: None });
    }
    let runs = Some(intents.iter().map(|other| other.manifest.run).collect());
    let furthest = intents.into_iter().max_by_key(|other| other.pages.len());
    if let Some(Intent { name, manifest, pages, .. }) = furthest.filter(|it| !it.pages.is_empty()) {
        (series.warn)(format!("reusing the data of the interrupted backup {}@{name}", series.name));
        let snapshot = existing(&manifest.snapshot_id);
        chosen.push(Earlier { catalog: Catalog::new(series, pages), snapshot, runs });
    }
    Ok(chosen)
}

async fn read_bases(
    series: &Series,
    earlier: Vec<Earlier>,
    age_max: Option<Duration>,
) -> Result<Reusable, BackupError> {
    let (mut packs, mut readable) = (PackUse::default(), Vec::new());
    for earlier in earlier {
        match read_catalog(&earlier.catalog, &mut packs).await {
            // It may share pages with a backup that was deleted since.
            Err(error) if error.is_damage() && earlier.runs.is_some() => {}
            landmarks => readable.push((earlier, landmarks?)),
        }
    }
    if readable.is_empty() {
        return Ok(Reusable::default());
    }
    let inventory = Arc::new(list_objects(series, &packs, age_max).await?);
    check_packs(series, &packs, &inventory).await?;
    let mut reusable = Reusable::default();
    for (Earlier { catalog, snapshot, runs }, landmarks) in readable {
        let sharing = Sharing { inventory: inventory.clone(), runs };
        let pages = catalog.pages.iter().filter(|page| sharing.allows(page.key()));
        reusable.pages.extend(pages.map(|page| (page.sha256.clone(), page.clone())));
        reusable.bases.push(Base::new(catalog, landmarks, sharing, snapshot));
    }
    Ok(reusable)
}

async fn read_catalog(catalog: &Catalog, packs: &mut PackUse) -> Result<Landmarks, BackupError> {
    let (mut landmarks, mut position) = (Landmarks::default(), 0);
    let mut pages = pin!(catalog.all());
    while let Some(page) = pages.try_next().await? {
        for record in &page.records {
            landmarks.add(record, position);
            if let Record::Chunk(chunk) = record
                && !chunk.is_unreadable()
            {
                packs.add(chunk.run, chunk.pack, chunk.stored_len());
            }
        }
        position += 1;
    }
    Ok(landmarks)
}

async fn list_objects(
    series: &Series,
    packs: &PackUse,
    age_max: Option<Duration>,
) -> Result<Inventory, BackupError> {
    let mut inventory = Inventory::default();
    let mut objects = pin!(series.data.scan());
    while let Some(object) = objects.try_next().await? {
        let age = object.modified.elapsed().unwrap_or_default();
        let is_sparse = Key::parse(&object.key).is_some_and(|key| packs.is_sparse(key, object.len));
        inventory.insert(object, is_sparse || age_max.is_some_and(|max| age >= max));
    }
    Ok(inventory)
}

/// Warns of missing packs. Also reads from the shareable ones that a lifecycle rule would archive
/// first, because a listing does not show that an object is archived.
async fn check_packs(
    series: &Series,
    packs: &PackUse,
    inventory: &Inventory,
) -> Result<(), BucketError> {
    let missing = packs.packs().filter(|(key, _)| !inventory.contains(*key)).count();
    if missing > 0 {
        (series.warn)(format!(
            "{missing} objects of the previous backup of {} are missing and are uploaded again: check that no lifecycle rule expires them",
            series.name
        ));
    }
    for len_min in [0, ARCHIVED_LEN_MIN] {
        let shared =
            packs.packs().filter(|(key, len)| *len >= len_min && inventory.is_shareable(*key));
        if let Some((key, _)) = shared.min_by_key(|(key, _)| inventory.first_written(key.run)) {
            series.data.get_range(&key.to_string(), 0..1).await?;
        }
    }
    Ok(())
}
