//! One run of backups: its sources in parallel, each followed by retention. The sources of a group are
//! snapshotted together, and get a recovery point.

use std::collections::{BTreeMap, HashSet};

use curve_api::proto::LocalState;
use curve_client::{MdsClient, VolumeBy};
use futures::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::files::back_up_files;
use crate::group::{Member, Point, new_name};
use crate::volume::{VolumeRun, id_of};
use crate::{Backup, BackupError, BackupOptions, FileSource, Group, Keep, Series};

/// The most volumes that the MDS snapshots at one instant.
pub const INSTANT_LEN_MAX: usize = 64;
/// Sources that transfer data at a time. Each needs up to about 150 MiB of memory.
const TRANSFERS_MAX: usize = 16;
/// Sources that are in one of their short steps at a time. These never wait for a transfer.
const STEPS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub enum Source {
    Volume(VolumeBy),
    Files(FileSource),
}

/// A source to back up.
#[derive(Clone)]
pub struct Request {
    pub series: Series,
    pub source: Source,
    pub options: BackupOptions,
    /// The volumes of a group that have the same number are snapshotted together.
    pub instant: u32,
}

/// A backup that lacks files, or whose retention has failed, has both.
#[derive(Default)]
pub struct Outcome {
    pub backup: Option<Backup>,
    pub error: Option<BackupError>,
}

pub struct Run<'a> {
    mds: &'a MdsClient,
    keep: Option<Keep>,
    transfers: Semaphore,
    steps: Semaphore,
}

/// A request in progress.
struct Started<'a> {
    request: &'a Request,
    /// `None` for files, and after a failure to begin.
    volume: Option<VolumeRun<'a>>,
    outcome: Outcome,
}

async fn permit(slots: &Semaphore) -> SemaphorePermit<'_> {
    slots.acquire().await.expect("it is never closed")
}

impl<'a> Run<'a> {
    /// Without `keep`, no backup is deleted.
    pub fn new(mds: &'a MdsClient, keep: Option<Keep>) -> Self {
        Self {
            mds,
            keep,
            transfers: Semaphore::new(TRANSFERS_MAX),
            steps: Semaphore::new(STEPS_MAX),
        }
    }

    /// Makes no recovery point, but spares the backups of those that the series' `group` has.
    pub async fn back_up(&self, group: &Group, request: &Request) -> Outcome {
        let mut started = self.start(request).await;
        self.transfer(&mut started, None).await;
        let spared = match self.keep.is_some() && !group.name.is_empty() {
            true => group.keys().await.map(|keys| keys.into_iter().map(|key| key.name).collect()),
            false => Ok(HashSet::new()),
        };
        let mut outcome = self.finish(started, spared.as_ref().ok()).await;
        outcome.error = outcome.error.or(spared.err().map(|it| BackupError::Retention(it.into())));
        outcome
    }

    /// Returns the outcome of each request, and an error of the group as a whole.
    pub async fn back_up_group(
        &self,
        group: &Group,
        requests: &[Request],
    ) -> (Vec<Outcome>, Option<BackupError>) {
        let request_id = requests.first().and_then(|first| first.options.request_id.as_deref());
        let lock = match group.lock(request_id).await {
            Ok(lock) => lock,
            Err(error) => return (Vec::new(), Some(error)),
        };
        let done = tokio::select! {
            done = async {
                match group.attempt(request_id).await {
                    Ok(attempt) => self.back_up_locked(group, requests, attempt).await,
                    Err(error) => (Vec::new(), Some(error)),
                }
            } => done,
            never = lock.keep() => match never {},
        };
        lock.release().await;
        done
    }

    async fn back_up_locked(
        &self,
        group: &Group,
        requests: &[Request],
        (attempt, done): (String, Option<String>),
    ) -> (Vec<Outcome>, Option<BackupError>) {
        let mut requests = requests.to_vec();
        requests.iter_mut().for_each(|request| request.options.request_id = Some(attempt.clone()));
        let mut all = join_all(requests.iter().map(|request| self.start(request))).await;
        let name = done.unwrap_or_else(new_name);
        let mut instants = BTreeMap::<u32, Vec<&mut VolumeRun<'_>>>::new();
        for Started { request, volume, .. } in &mut all {
            instants.entry(request.instant).or_default().extend(volume);
        }
        for volumes in instants.into_values() {
            self.snapshot_together(volumes, &name).await;
        }
        join_all(all.iter_mut().map(|started| self.transfer(started, Some(&name)))).await;

        let (point, is_one_instant) = (Point { attempt, ..point_of(&all) }, is_one_instant(&all));
        let is_complete = point.missing.is_empty() && is_one_instant;
        let added = match point.members.is_empty() {
            true => Ok(HashSet::new()),
            false => group.add((&name, &point), is_complete, self.keep.as_ref()).await,
        };
        // Retention must know the points that stay.
        let spared = added.as_ref().ok().filter(|_| !point.members.is_empty());
        let outcomes = join_all(all.into_iter().map(|started| self.finish(started, spared))).await;
        let is_torn = point.missing.is_empty() && !is_one_instant;
        (outcomes, added.err().or(is_torn.then_some(BackupError::SeveralInstants(name))))
    }

    async fn start<'b>(&'b self, request: &'b Request) -> Started<'b> {
        let Request { series, source, options, .. } = request;
        let _step = permit(&self.steps).await;
        let begin = async {
            let (listing, intents) = tokio::try_join!(series.list_quickly(), series.unfinished())?;
            let Source::Volume(by) = source else { return Ok(None) };
            VolumeRun::begin(self.mds, series, options, by.clone(), (listing, intents))
                .await
                .map(Some)
        };
        match begin.await {
            Ok(volume) => Started { request, volume, outcome: Outcome::default() },
            Err(error) => {
                let outcome = Outcome { backup: None, error: Some(error) };
                Started { request, volume: None, outcome }
            }
        }
    }

    /// After a failure, each volume takes a snapshot by itself later, and reports its own error.
    async fn snapshot_together(&self, mut volumes: Vec<&mut VolumeRun<'_>>, name: &str) {
        volumes.retain(|volume| {
            let is_available =
                volume.source.local.as_ref().is_none_or(|it| it.state() == LocalState::Available);
            is_available && volume.source.snapshot.is_none() && volume.done().is_none()
        });
        let Some(first) = volumes.first() else { return };
        let snapshot_name = first.snapshot_name(name);
        let _step = permit(&self.steps).await;
        // They may be all that the tenant's quota allows.
        join_all(volumes.iter_mut().map(|volume| volume.release_snapshots(name))).await;
        let wanted = volumes.iter().map(|it| (id_of(&it.source.id).into(), it.snapshot_name(name)));
        match self.mds.create_snapshots(wanted).await {
            Ok(taken) => {
                volumes.into_iter().zip(taken).for_each(|(volume, it)| volume.on_snapshot(it))
            }
            Err(error) => volumes[0]
                .warn(format!("cannot take the snapshots {snapshot_name} together: {error}")),
        }
    }

    /// Without `name`, the backup is named after the present time.
    async fn transfer(&self, started: &mut Started<'_>, name: Option<&str>) {
        let Started { request: Request { series, source, options, .. }, volume, outcome, .. } =
            started;
        if outcome.error.is_some() {
            return;
        }
        let _transfer = permit(&self.transfers).await;
        let has_failed_runs = match volume {
            Some(volume) => volume.has_intents(),
            None => series.unfinished().await.is_ok_and(|intents| !intents.is_empty()),
        };
        if self.keep.is_some() && has_failed_runs {
            // They may have filled the bucket. An error here recurs later.
            let _ = series.collect_garbage().await;
        }
        let name = name.map_or_else(new_name, str::to_owned);
        let made = match (volume, source) {
            (Some(volume), _) => volume.finish(&name).await,
            (None, Source::Files(files)) => {
                back_up_files(self.mds, series, files, &name, options).await
            }
            (None, Source::Volume(_)) => unreachable!("a volume that has begun has a run"),
        };
        match made {
            Ok(backup) => outcome.backup = Some(backup),
            Err(error) => {
                if let BackupError::Partial { backup, .. } = &error {
                    outcome.backup = Some((**backup).clone());
                }
                outcome.error = Some(error);
            }
        }
    }

    /// Deletes the expired backups that are not `spared`; none without that.
    async fn finish(&self, started: Started<'_>, spared: Option<&HashSet<String>>) -> Outcome {
        let Started { request: Request { series, .. }, volume, mut outcome, .. } = started;
        let Some(backup) = &outcome.backup else { return outcome };
        let _step = permit(&self.steps).await;
        if let Some((keep, spared)) = self.keep.as_ref().zip(spared) {
            let pruned = async {
                let all = match volume {
                    Some(volume) => volume.backups,
                    None => series.list().await?.backups,
                };
                series.prune(backup, &all, keep, spared).await
            };
            let failed = pruned.await.err().map(|error| BackupError::Retention(error.into()));
            outcome.error = outcome.error.or(failed);
        }
        series.store_summary().await;
        outcome
    }
}

fn point_of(all: &[Started<'_>]) -> Point {
    let mut point = Point::default();
    for Started { request, outcome, .. } in all {
        let name = request.series.name.last();
        let Outcome { backup: Some(backup), error: None } = outcome else {
            point.missing.push(name.to_owned());
            continue;
        };
        // The one backup of a read-only claim outlasts changes of its labels.
        let claim = request.options.claim.clone();
        point.members.push(Member { claim, ..Member::of(name, backup) });
        point.continues_unix_ms = point.continues_unix_ms.max(backup.manifest.continues_unix_ms);
    }
    point
}

/// Snapshots that were taken together have the same time.
fn is_one_instant(all: &[Started<'_>]) -> bool {
    let mut times = BTreeMap::new();
    all.iter().filter(|started| started.volume.is_some()).all(
        |Started { request, outcome, .. }| {
            let time = outcome.backup.as_ref().map(|backup| backup.manifest.created_unix_ms);
            *times.entry(request.instant).or_insert(time) == time
        },
    )
}
