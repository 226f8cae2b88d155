//! How long background work has been due. A job that never runs reports no error, so only this shows
//! it. The time is that of one leader, which neither a clock step nor a shutdown of the cluster adds to.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId, PoolId, VolumeId};

use super::Moment;

/// The numbers identify the previous result, so that each result ends a delay.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DueWork {
    PoolSetup(PoolId),
    Scrub { copyset: CopysetId, last_unix_ms: u64 },
    MetadataCopy { file_system: VolumeId, last: u64 },
    StateCopy { device: DeviceId, stored: u64 },
    ClusterKeySwitch,
}

#[derive(Clone, Debug, Default)]
pub struct Delays(BTreeMap<DueWork, Moment>);

impl Delays {
    /// Takes all work that is due now.
    pub fn update(&mut self, due: Vec<DueWork>, now: Moment) {
        let since = |work: DueWork| (work, self.0.get(&work).copied().unwrap_or(now));
        self.0 = due.into_iter().map(since).collect();
    }

    /// Zero for work that is not due.
    pub fn of(&self, work: DueWork, now: Moment) -> Duration {
        self.0.get(&work).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }

    pub fn all(&self, now: Moment) -> impl Iterator<Item = (DueWork, Duration)> {
        self.0.iter().map(move |(work, since)| (*work, now.saturating_sub(*since)))
    }
}
