//! The recovery points of a group of series, such as those of one namespace; see `FORMAT.md`.
//!
//! A point lists the backups of one run. It is *complete* if every source was backed up, and the volumes
//! were snapshotted together. Points that follow each other and have a source in common are of one
//! *generation*. Once all volumes are new, they may be the empty successors of lost ones, so their
//! points start another generation, which neither expires nor hides the old one.

mod point;

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use curve_bucket::{BucketError, Objects};
use tokio::time::{Instant, sleep};

pub use self::point::{Member, Point, PointKey, latest_complete, new_name, time_of};
use crate::format::{Format, is_intact, random_run, seal, short_hash, unseal};
use crate::markers::{held_among, live_beside, set_holds};
use crate::series::{MANIFESTS, MARKERS};
use crate::{BackupError, Keep, Series, SeriesName};

const POINTS: &str = "_points";
/// Starts the key of the marker with which a run keeps later ones from starting.
const LOCK_PREFIX: &str = "lock.";
const LOCK_PERIOD: Duration = Duration::from_secs(10);
const LOCK_LIFETIME: Duration = Duration::from_secs(40);
/// Outlasts the lock of a killed run, and ends before the next run of a schedule begins.
const LOCK_WAIT: Duration = Duration::from_secs(50);
/// The least and the most that a run pauses between two attempts at the lock, in milliseconds.
const LOCK_PAUSE_MS: [u64; 2] = [1000, 3000];

/// The series in one directory of a bucket.
#[derive(Clone)]
pub struct Group {
    /// Empty for the top of the bucket's prefix.
    pub name: String,
    bucket: Objects,
    points: Objects,
    pub(crate) markers: Objects,
}

/// Only advisory: two runs at once are safe, but would delete each other's snapshots.
pub struct Lock<'a> {
    markers: &'a Objects,
    key: String,
}

impl Lock<'_> {
    pub async fn keep(&self) -> Infallible {
        loop {
            sleep(LOCK_PERIOD).await;
            let _ = self.markers.put(&self.key, Bytes::new()).await;
        }
    }

    /// After a failure, it expires.
    pub async fn release(self) {
        let _ = self.markers.delete(&self.key).await;
    }
}

fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}

impl Group {
    pub fn new(bucket: &Objects, name: &str) -> Self {
        let [points, markers] = [POINTS, MARKERS].map(|part| bucket.directory(&join(name, part)));
        Self { name: name.to_owned(), bucket: bucket.clone(), points, markers }
    }

    /// The groups at and below a directory that have points, by name. It does not search within a group.
    pub async fn all(bucket: &Objects, under: &str) -> Result<Vec<Self>, BackupError> {
        let (mut open, mut found) = (vec![under.to_owned()], Vec::new());
        while let Some(directory) = open.pop() {
            let children = match directory.is_empty() {
                true => bucket.directories().await?,
                false => bucket.directory(&directory).directories().await?,
            };
            if children.iter().any(|child| child == POINTS) {
                found.push(Self::new(bucket, &directory));
            } else if !children.iter().any(|child| child == MANIFESTS) {
                let names = children.iter().filter(|child| child.parse::<SeriesName>().is_ok());
                open.extend(names.map(|child| join(&directory, child)));
            }
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    pub fn series_name(&self, member: &Member) -> String {
        join(&self.name, &member.name)
    }

    pub fn series(&self, member: &Member) -> Result<Series, BackupError> {
        let name = self.series_name(member);
        let parsed = name.parse().map_err(|_| BackupError::Malformed(name))?;
        Ok(Series::new(&self.bucket, parsed))
    }

    /// Oldest first.
    pub async fn keys(&self) -> Result<Vec<PointKey>, BackupError> {
        let objects = self.points.list().await?;
        let mut keys = Vec::from_iter(objects.iter().filter_map(|it| PointKey::parse(&it.key)));
        keys.sort();
        Ok(keys)
    }

    pub async fn read(&self, key: &PointKey) -> Result<Point, BackupError> {
        let sealed = self.points.get(&key.to_string(), is_intact).await?;
        let sealed = sealed.ok_or_else(|| BackupError::NoPoint(self.path(key)))?;
        unseal(&sealed, self.points.path(&key.to_string()).into())
    }

    /// `GROUP@POINT`.
    pub fn path(&self, key: &PointKey) -> String {
        format!("{}@{}", self.name, key.name)
    }

    /// The point with this name, even a partial one.
    pub async fn find_named(&self, name: &str) -> Result<(PointKey, Point), BackupError> {
        let found = self.keys().await?.into_iter().rfind(|key| key.name == name);
        let key = found.ok_or_else(|| BackupError::NoPoint(format!("{}@{name}", self.name)))?;
        Ok((key.clone(), self.read(&key).await?))
    }

    /// The latest complete point, or the latest one that is not after a time. Without a time, it
    /// chooses among generations only if the newest was restored from the others.
    pub async fn find_latest(
        &self,
        until_unix_ms: Option<u64>,
    ) -> Result<(PointKey, Point), BackupError> {
        let mut keys = self.keys().await?;
        keys.retain(|key| until_unix_ms.is_none_or(|until| key.time_unix_ms() <= until));
        let mut latest = latest_complete(&keys);
        let Some(newest) = latest.first().copied() else {
            let when = if until_unix_ms.is_some() { " at that time" } else { "" };
            return Err(BackupError::NoPoint(format!("of {} that is complete{when}", self.name)));
        };
        let point = self.read(newest).await?;
        latest.retain(|key| *key == newest || key.time_unix_ms() >= point.continues_unix_ms);
        if latest.len() > 1 && until_unix_ms.is_none() {
            let latest = Vec::from_iter(latest.iter().rev().map(|key| self.path(key))).join(", ");
            return Err(BackupError::AmbiguousPoints { group: self.name.clone(), latest });
        }
        Ok((newest.clone(), point))
    }

    /// Keeps retention away from exactly these points and their backups, for a week or until `owner`
    /// calls this again.
    pub async fn hold(&self, owner: &str, names: &[&str]) -> Result<(), BackupError> {
        set_holds(&self.markers, owner, names).await
    }

    /// Deletes the point with this name. Its backups stay.
    pub async fn delete(&self, name: &str) -> Result<(), BackupError> {
        for key in self.keys().await?.iter().filter(|key| key.name == name) {
            self.points.delete(&key.to_string()).await?;
        }
        Ok(())
    }

    /// Waits for an earlier run to end. A retry with the same `request_id` does not wait for itself.
    pub(crate) async fn lock(&self, request_id: Option<&str>) -> Result<Lock<'_>, BackupError> {
        let key = format!("{LOCK_PREFIX}{:016x}", request_id.map_or_else(random_run, short_hash));
        let give_up_at = Instant::now() + LOCK_WAIT;
        let is_lock = |key: &str| key.starts_with(LOCK_PREFIX);
        while !live_beside(&self.markers, &key, is_lock, LOCK_LIFETIME).await?.is_empty() {
            self.markers.delete(&key).await?;
            if Instant::now() >= give_up_at {
                return Err(BackupError::Busy);
            }
            let [least, most] = LOCK_PAUSE_MS;
            sleep(Duration::from_millis(least + random_run() % (most - least))).await;
        }
        Ok(Lock { markers: &self.markers, key })
    }

    /// The ID of an attempt at a request. If the latest complete point is of the request, that is the one
    /// which made it, with the point's name. Any other attempt starts over, because it needs one instant.
    pub(crate) async fn attempt(
        &self,
        request_id: Option<&str>,
    ) -> Result<(String, Option<String>), BackupError> {
        if let Some(request_id) = request_id
            && let Some(key) = self.keys().await?.into_iter().rfind(|key| key.is_complete)
        {
            let attempt = match self.read(&key).await {
                Err(error) if error.is_damage() => String::new(),
                point => point?.attempt,
            };
            if attempt.rsplit_once(' ').is_some_and(|(request, _)| request == request_id) {
                return Ok((attempt, Some(key.name)));
            }
        }
        Ok((format!("{} {:016x}", request_id.unwrap_or_default(), random_run()), None))
    }

    /// Stores a point unless it exists. Then deletes those that `keep` lets expire, and returns the names
    /// of all others.
    pub(crate) async fn add(
        &self,
        (name, point): (&str, &Point),
        is_complete: bool,
        keep: Option<&Keep>,
    ) -> Result<HashSet<String>, BackupError> {
        let mut keys = self.keys().await?;
        let key = match keys.iter().rfind(|key| key.name == name) {
            Some(existing) => existing.clone(),
            None => {
                let key = PointKey {
                    sequence: keys.last().map_or(0, |last| last.sequence.saturating_add(1)),
                    name: name.to_owned(),
                    is_complete,
                    generation: self.generation_of(point, &keys).await?,
                };
                self.points.put(&key.to_string(), seal(Format::Compressed, point)).await?;
                keys.push(key.clone());
                key
            }
        };
        let mut kept = held_among(&self.markers.list().await?);
        let expired = point::expired(&keys, &key, keep, &kept);
        for old in &expired {
            match self.points.delete(&old.to_string()).await {
                // It is locked, and so are its backups, whose deletion reports that.
                Err(error) if BucketError::is_refusal(&error) => {}
                deleted => deleted?,
            }
        }
        kept.extend(keys.iter().filter(|key| !expired.contains(key)).map(|key| key.name.clone()));
        Ok(kept)
    }

    async fn generation_of(&self, point: &Point, keys: &[PointKey]) -> Result<u64, BackupError> {
        // A partial point may lack the sources that the two have in common.
        for key in latest_complete(keys).into_iter().chain(keys.last()) {
            match self.read(key).await {
                Ok(earlier) if !point.shares_a_source(&earlier.members) => {}
                Err(error) if error.is_damage() => {}
                found => return found.map(|_| key.generation),
            }
        }
        Ok(random_run())
    }
}
