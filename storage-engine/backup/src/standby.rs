//! A standby follows backups through their bucket, and keeps their data as snapshots in its own cluster.
//!
//! `feed` finds the next recovery point, `round` applies it, `store` has the volumes and directories, and
//! `record` lists the complete states. A round never changes a snapshot, or anything that a user has.

mod feed;
mod record;
mod round;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::Bucket;
use curve_bucket::Objects;
use curve_client::{MdsClient, MdsErrorKind};
use curve_wire::with_causes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use self::feed::Feed;
pub use self::record::{Copy, Pins, Record, Records, State};
use self::record::{STATUS, Stored};
use self::round::Follower;
use self::store::Store;
use crate::{BackupError, Followed, Group, Series};

/// Between two looks for a group's next point. With many groups it grows, to bound the requests.
const POLL_MIN: Duration = Duration::from_secs(1);
const POLL_PER_GROUP: Duration = Duration::from_millis(100);
/// Between two searches for new groups, and until the first one is found.
const SEARCH_PERIOD: Duration = Duration::from_secs(20);
const FIRST_SEARCH_PERIOD: Duration = Duration::from_secs(3);
/// A round that fails may have downloaded much.
const RETRY_PAUSE: Duration = Duration::from_secs(15);
/// The other process may be gone.
const YIELD_MAX: Duration = Duration::from_secs(1800);
/// Backups that are applied at a time, in all groups. Each needs up to about 150 MiB of memory.
const TRANSFERS_MAX: usize = 12;

#[derive(Clone, Debug)]
pub struct StandbyOptions {
    /// Unique in the cluster.
    pub name: String,
    pub followed: Followed,
    /// The groups to leave out, by the last part of their names. Their copies are deleted.
    pub excluded: Vec<String>,
    /// The complete states to keep of each group.
    pub keep: usize,
    /// `None` for the name that the source's has.
    pub pool: Option<String>,
    pub file_system: Option<String>,
}

pub struct Standby<'a> {
    mds: &'a MdsClient,
    options: StandbyOptions,
    /// Receives a line for each state and each failure.
    log: Arc<dyn Fn(String) + Send + Sync>,
    transfers: Semaphore,
}

impl<'a> Standby<'a> {
    pub fn new(
        mds: &'a MdsClient,
        options: StandbyOptions,
        log: impl Fn(String) + Send + Sync + 'static,
    ) -> Self {
        Self { mds, options, log: Arc::new(log), transfers: Semaphore::new(TRANSFERS_MAX) }
    }

    /// Applies the newest point of each group. Returns the groups that have failed.
    pub async fn sync_once(
        &self,
        bucket: &Bucket,
    ) -> Result<Vec<(String, BackupError)>, BackupError> {
        let rounds = self.search(bucket).await?.into_iter().map(async |feed| {
            let name = feed.name();
            Follower::new(self, feed).poll().await.err().map(|error| (name, error))
        });
        Ok(join_all(rounds).await.into_iter().flatten().collect())
    }

    /// Goes on through every failure, which it records for the status.
    pub async fn follow(&self, bucket: &Bucket) -> Infallible {
        let (mut known, mut rounds) = (BTreeSet::new(), FuturesUnordered::new());
        let mut search = Box::pin(self.search_at(Instant::now(), bucket));
        loop {
            let pause = POLL_MIN.max(POLL_PER_GROUP * known.len() as u32);
            tokio::select! {
                feeds = &mut search => {
                    for feed in feeds.into_iter().filter(|feed| known.insert(feed.name())) {
                        rounds.push(self.poll_and_pause(Follower::new(self, feed), pause));
                    }
                    let period = if known.is_empty() { FIRST_SEARCH_PERIOD } else { SEARCH_PERIOD };
                    search.set(self.search_at(Instant::now() + period, bucket));
                }
                Some(follower) = rounds.next() => rounds.push(self.poll_and_pause(follower, pause)),
            }
        }
    }

    async fn poll_and_pause<'b>(
        &self,
        mut follower: Follower<'b>,
        pause: Duration,
    ) -> Follower<'b> {
        let began = Instant::now();
        if let Err(error) = follower.poll().await {
            (self.log)(format!("{}: {}", follower.name(), with_causes(&error)));
            sleep(RETRY_PAUSE).await;
            // Another process has taken the group. The two leave each other more time until one finishes.
            if matches!(error, BackupError::Mds(it) if it.kind == MdsErrorKind::FailedPrecondition)
            {
                sleep(YIELD_MAX.min(2 * began.elapsed())).await;
            }
        }
        sleep(pause).await;
        follower
    }

    async fn search_at(&self, start: Instant, bucket: &Bucket) -> Vec<Feed> {
        sleep_until(start).await;
        self.search(bucket).await.unwrap_or_else(|error| {
            (self.log)(with_causes(&error));
            Vec::new()
        })
    }

    /// Finds the groups to follow, deletes the copies of the excluded ones, and records a failure.
    async fn search(&self, bucket: &Bucket) -> Result<Vec<Feed>, BackupError> {
        let StandbyOptions { name, followed, excluded, .. } = &self.options;
        let is_excluded =
            |group: &str| excluded.iter().any(|it| group.rsplit('/').next() == Some(it));
        let found = async {
            if !excluded.is_empty()
                && let Err(error) = Self::delete(self.mds, name, is_excluded).await
            {
                (self.log)(format!("delete the excluded copies: {}", with_causes(&error)));
            }
            let bucket = &Objects::open(bucket).await?;
            let mut feeds = match followed {
                Followed::Series(name) => {
                    vec![Feed::Series(Series::new(bucket, name.clone()).into())]
                }
                Followed::Groups(under) => {
                    let groups = Group::all(bucket, under).await?;
                    groups.into_iter().map(|group| Feed::Group(group.into())).collect()
                }
            };
            feeds.retain(|feed| !is_excluded(&feed.name()));
            match followed {
                Followed::Groups(under) if feeds.is_empty() => {
                    Err(BackupError::NoPoint(format!("below {under:?}")))
                }
                _ => Ok(feeds),
            }
        };
        let found = found.await;
        let error = found.as_ref().err().map(|error| with_causes(error)).unwrap_or_default();
        Stored::<Record>::load(self.mds, name, STATUS).await?.set_error(error).await?;
        found
    }

    /// Deletes the copies of a standby's matching groups. Clones of them are not affected.
    pub async fn delete(
        mds: &MdsClient,
        name: &str,
        matches: impl Fn(&str) -> bool,
    ) -> Result<(), BackupError> {
        let groups: BTreeMap<String, Record> = Records::load(mds, name).await?.groups;
        for group in groups.keys().filter(|group| matches(group)) {
            let mut stored = Stored::<Record>::load(mds, name, group).await?;
            let file_systems = std::mem::take(&mut stored.value.file_systems);
            stored.value = Record { file_systems, ..Record::default() };
            let store = Store::new(mds, name, group);
            let present = store.list(&stored.value).await?;
            store.save_and_collect(present, &mut stored).await?.map_or(Ok(()), Err)?;
            stored.delete().await?;
        }
        Ok(())
    }

    /// Deletes all copies and records of a standby, which must not be running.
    pub async fn delete_all(mds: &MdsClient, name: &str) -> Result<(), BackupError> {
        Self::delete(mds, name, |_| true).await?;
        Stored::<Pins>::load(mds, name, record::PINS).await?.delete().await?;
        Stored::<Record>::load(mds, name, STATUS).await?.delete().await
    }
}
