//! The empty objects under `_running/`, and the sessions, that keep retention away from the backups
//! in use.
//!
//! A restore announces itself and then reads the manifest again. Garbage collection lists the
//! manifests and then looks for restores. So a restore either fails at its start or keeps its data.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::Session;
use curve_bucket::{Object, Objects};
use curve_client::{MdsClient, MdsError};
use tokio::time::timeout;

use crate::format::{random_run, short_hash};
use crate::{BackupError, Series};

/// Starts the key `hold.OWNER.NAME`, which keeps a backup or a recovery point by its name.
const HOLD_PREFIX: &str = "hold.";
/// A standby that is stopped for this long goes on incrementally. A hold costs only one more backup.
const HOLD_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
pub const HOLD_PERIOD: Duration = Duration::from_secs(3600);
/// The marker of a process that was killed is in effect for this long. Many times the retry timeout
/// of one request.
pub const MARKER_LIFETIME: Duration = Duration::from_secs(3600);
pub const MARKER_PERIOD: Duration = Duration::from_secs(60);
/// A restore must also work from a bucket that is too full or degraded to accept writes.
const RESTORE_MARKER_TIMEOUT: Duration = Duration::from_secs(10);
/// Starts the key of a restore's marker and the node name of its session. The run follows.
const RESTORE_PREFIX: &str = "restore.";

/// The node name of a session that restores the backup made by `run`.
pub fn restore_node(run: u64) -> String {
    format!("{RESTORE_PREFIX}{run:016x}")
}

/// The run in a restore's marker key, or in its node name, which may follow a tenant's prefix.
pub fn restored_run(name: &str) -> Option<u64> {
    let run = name.rsplit('_').next()?.strip_prefix(RESTORE_PREFIX)?.split('.').next()?;
    u64::from_str_radix(run, 16).ok()
}

/// Keeps retention away from a backup that is being restored, if the credentials allow writing.
pub struct RestoreMarker<'a> {
    series: &'a Series,
    key: String,
    is_denied: bool,
}

impl<'a> RestoreMarker<'a> {
    pub async fn write(series: &'a Series, run: u64) -> Self {
        let key = format!("{}.{:016x}", restore_node(run), random_run());
        let put = timeout(RESTORE_MARKER_TIMEOUT, series.markers.put(&key, Bytes::new())).await;
        let (is_denied, problem) = match put {
            Ok(Ok(())) => return Self { series, key, is_denied: false },
            Ok(Err(error)) => (error.is_denied(), error.to_string()),
            Err(_) => (false, "the request timed out".to_owned()),
        };
        (series.warn)(format!(
            "cannot mark the backup as in use, so retention in another cluster may delete it: {problem}"
        ));
        Self { series, key, is_denied }
    }

    /// Failures are ignored: if the backup is deleted after all, the restore fails on its own.
    pub async fn keep(&self) -> Infallible {
        loop {
            tokio::time::sleep(MARKER_PERIOD).await;
            if !self.is_denied {
                let _ = self.series.markers.put(&self.key, Bytes::new()).await;
            }
        }
    }

    /// After a failure, the marker expires.
    pub async fn delete(self) {
        if !self.is_denied {
            let _ = timeout(RESTORE_MARKER_TIMEOUT, self.series.markers.delete(&self.key)).await;
        }
    }
}

/// The backups and restores that are running.
pub struct Activity {
    pub is_backup_running: bool,
    /// The runs that made the backups that are being restored.
    pub restored: HashSet<u64>,
    /// The names of the backups that standbys need.
    pub held: HashSet<String>,
}

impl Activity {
    /// Also deletes expired markers.
    pub async fn of(series: &Series) -> Result<Self, BackupError> {
        let mut markers = series.markers.list().await?;
        let held = held_among(&markers);
        let is_marker =
            |key: &str| restored_run(key).is_some() || u64::from_str_radix(key, 16).is_ok();
        if markers.iter().any(|marker| is_marker(&marker.key)) {
            let own = format!("{:016x}", random_run());
            markers = live_beside(&series.markers, &own, is_marker, MARKER_LIFETIME).await?;
            series.markers.delete(&own).await?;
        }
        markers.retain(|marker| is_marker(&marker.key));
        let restored = markers.iter().filter_map(|marker| restored_run(&marker.key)).collect();
        let is_backup_running = markers.iter().any(|marker| restored_run(&marker.key).is_none());
        let mut activity = Self { is_backup_running, restored, held };
        if let Some(mds) = &series.cluster {
            activity.restored.extend(restored_into(mds).await?);
        }
        Ok(activity)
    }
}

/// The runs whose backups are being restored into a cluster.
async fn restored_into(mds: &MdsClient) -> Result<Vec<u64>, MdsError> {
    let run_of = |session: &Session| {
        let is_recent = Duration::from_millis(session.last_seen_ms) < MARKER_LIFETIME;
        restored_run(&session.node).filter(|_| is_recent)
    };
    let (mut runs, mut after) = (Vec::new(), String::new());
    loop {
        let mut page = mds.list_volumes(&after, 0).await?;
        runs.extend(page.volumes.iter().flat_map(|volume| &volume.sessions).filter_map(run_of));
        match page.volumes.pop() {
            Some(last) if page.more => after = last.name,
            _ => break,
        }
    }
    after.clear();
    loop {
        let mut page = mds.list_file_systems(&after, 0).await?;
        runs.extend(page.file_systems.iter().flat_map(|found| &found.mounts).filter_map(run_of));
        match page.file_systems.pop() {
            Some(last) if page.more => after = last.name,
            _ => return Ok(runs),
        }
    }
}

/// Writes the marker `own`, which tells the server's time, and returns the other markers of a kind that
/// are younger than `lifetime`. Deletes the older ones.
pub async fn live_beside(
    markers: &Objects,
    own: &str,
    is_of_kind: impl Fn(&str) -> bool,
    lifetime: Duration,
) -> Result<Vec<Object>, BackupError> {
    markers.put(own, Bytes::new()).await?;
    let all = markers.list().await?;
    let now = all.iter().find(|marker| marker.key == own).map(|marker| marker.modified);
    let mut live = Vec::new();
    for marker in all.into_iter().filter(|marker| marker.key != own && is_of_kind(&marker.key)) {
        match now.is_some_and(|now| marker.modified + lifetime < now) {
            true => markers.delete(&marker.key).await?,
            false => live.push(marker),
        }
    }
    Ok(live)
}

fn age(marker: &Object) -> Duration {
    marker.modified.elapsed().unwrap_or_default()
}

/// The names that these markers hold.
pub fn held_among(markers: &[Object]) -> HashSet<String> {
    let live = markers.iter().filter(|marker| age(marker) < HOLD_LIFETIME);
    let held = live.filter_map(|marker| marker.key.strip_prefix(HOLD_PREFIX)?.split_once('.'));
    held.map(|(_, name)| name.to_owned()).collect()
}

/// Makes `names` the ones that `owner` holds. It must repeat that at least every few days.
pub async fn set_holds(markers: &Objects, owner: &str, names: &[&str]) -> Result<(), BackupError> {
    let prefix = format!("{HOLD_PREFIX}{:016x}.", short_hash(owner));
    let mut own = markers.list().await?;
    own.retain(|marker| marker.key.starts_with(&prefix));
    let wanted = Vec::from_iter(names.iter().map(|name| format!("{prefix}{name}")));
    for key in &wanted {
        if !own.iter().any(|marker| marker.key == *key && age(marker) < HOLD_PERIOD) {
            markers.put(key, Bytes::new()).await?;
        }
    }
    for marker in own.iter().filter(|marker| !wanted.contains(&marker.key)) {
        markers.delete(&marker.key).await?;
    }
    Ok(())
}
