//! What the backups of volumes and of files share: a marker keeps garbage collection away while they
//! store their data, and the manifest comes last.

use std::time::SystemTime;

use bytes::Bytes;

use crate::format::{Format, Intent, Key, random_run, seal};
use crate::markers::{MARKER_LIFETIME, MARKER_PERIOD};
use crate::{Backup, BackupError, Manifest, Series};

/// The intent of a new run.
pub fn new_intent(backup: Backup, is_full: bool) -> Intent {
    let manifest = Manifest { run: random_run(), ..backup.manifest };
    Intent { name: backup.name, manifest, is_full, pages: Vec::new() }
}

/// Runs `store` under the run's marker, and then writes the index and the manifest that it returns.
pub async fn commit(
    series: &Series,
    intent: &Intent,
    format: Format,
    store: impl Future<Output = Result<(Bytes, Manifest), BackupError>>,
) -> Result<Backup, BackupError> {
    let run = intent.manifest.run;
    let mut marker = Marker { series, key: format!("{run:016x}"), written: SystemTime::now() };
    marker.renew().await?;
    let prepared = async {
        let (index, manifest) = tokio::select! {
            done = store => done?,
            error = marker.keep() => return Err(error),
        };
        let manifest = Manifest { index_sha256: series.data.digest(&index), ..manifest };
        series.data.put(&Key::index(run).to_string(), index).await?;
        if !marker.written.elapsed().is_ok_and(|age| age < 2 * MARKER_PERIOD) {
            marker.renew().await?;
        }
        Ok(manifest)
    };
    let prepared = prepared.await;
    if let Ok(manifest) = &prepared {
        // After a failure the marker is left to expire, because the manifest may still arrive.
        series.manifests.put(&intent.name, seal(format.of(manifest), manifest)).await?;
        series.forget_run(run).await;
    }
    let _ = series.markers.delete(&marker.key).await;
    prepared.map(|manifest| Backup { name: intent.name.clone(), manifest })
}

/// Keeps garbage collection away from a running backup.
struct Marker<'a> {
    series: &'a Series,
    key: String,
    /// Wall-clock time, which also advances while the machine is suspended.
    written: SystemTime,
}

impl Marker<'_> {
    async fn renew(&mut self) -> Result<(), BackupError> {
        let began = SystemTime::now();
        self.series.markers.put(&self.key, Bytes::new()).await?;
        if self.written.elapsed().is_ok_and(|gap| gap > MARKER_LIFETIME / 2) {
            return Err(BackupError::Stalled);
        }
        self.written = began;
        Ok(())
    }

    async fn keep(&mut self) -> BackupError {
        loop {
            tokio::time::sleep(MARKER_PERIOD).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }
}
