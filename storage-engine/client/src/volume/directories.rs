//! The IO metrics and rate limits of the mounted directories of a file system. They are those of a block
//! volume, and travel with the renewals of the file system's session.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::proto::{MountSettings, MountedPath};
use curve_types::VolumeLimits;
use parking_lot::Mutex;

use super::metrics::OneVolume;
use super::qos::{Direction, Throttle};
use super::{Shared, VolumeMetrics};

/// Measures and limits the reads and writes of all mounts of one directory in a process.
pub struct DirectoryMeter {
    path: String,
    metrics: Arc<OneVolume>,
    throttle: Throttle,
}

impl DirectoryMeter {
    /// Waits for the rate limits of the directory's claim.
    pub async fn admit(&self, is_write: bool, bytes: u64) {
        let direction = if is_write { Direction::Write } else { Direction::Read };
        self.throttle.admit(direction, bytes).await;
    }

    /// `bytes` is `None` if the request has failed.
    pub fn record(&self, is_write: bool, bytes: Option<u64>, took: Duration) {
        let metrics = if is_write { &self.metrics.write } else { &self.metrics.read };
        metrics.record(bytes.is_some(), bytes.unwrap_or(0), took);
    }

    pub(super) fn report(&self) -> MountedPath {
        MountedPath { path: self.path.clone(), rates: self.metrics.take_rates() }
    }

    pub(super) fn apply(&self, settings: &MountSettings) {
        self.metrics.set_claim(settings.claim.as_ref());
        self.throttle.set(settings.limits.unwrap_or_default().into());
    }
}

/// By path. A meter ends with its last mount.
#[derive(Default)]
pub(super) struct Meters(Mutex<BTreeMap<String, Weak<DirectoryMeter>>>);

impl Meters {
    pub fn all(&self) -> Vec<Arc<DirectoryMeter>> {
        let mut all = self.0.lock();
        all.retain(|_, meter| meter.strong_count() > 0);
        all.values().filter_map(Weak::upgrade).collect()
    }
}

impl Shared {
    pub(super) fn meter(&self, path: &str, metrics: &VolumeMetrics) -> Arc<DirectoryMeter> {
        let mut all = self.directories.0.lock();
        if let Some(existing) = all.get(path).and_then(Weak::upgrade) {
            return existing;
        }
        let metrics = metrics.of(self.session.volume, path);
        let throttle = Throttle::new(VolumeLimits::default(), metrics.throttled.clone());
        let meter = Arc::new(DirectoryMeter { path: path.to_owned(), metrics, throttle });
        all.insert(path.to_owned(), Arc::downgrade(&meter));
        // The reply has its claim and its limits.
        self.renew_now.notify_one();
        meter
    }
}
