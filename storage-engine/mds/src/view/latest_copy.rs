//! The leader's latest copy of the state. Decides when the next one is made, and which chunkservers
//! store it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::MdsCopy;
use curve_types::DeviceId;

use super::{ClusterView, Moment};
use crate::state_copy::StateCopy;

/// Number of chunkservers that store a copy, each on a different host. A cluster that loses this
/// many hosts and every MDS has lost most copysets too.
const COPY_HOSTS: usize = 5;
/// Minimum interval between copies. A restore may lose the changes of this interval, plus the
/// few seconds until the copy is on disk.
pub const COPY_INTERVAL: Duration = Duration::from_secs(5);

/// The leader's latest copy, and its progress with the next one.
#[derive(Clone, Debug, Default)]
pub struct Copies {
    latest: Option<Arc<StateCopy>>,
    last_began: Option<Moment>,
    is_making: bool,
}

impl Copies {
    pub fn latest(&self) -> Option<Arc<StateCopy>> {
        self.latest.clone()
    }

    /// Whether a copy of the state at `version` is due. If so, the caller makes it and calls
    /// `on_made`.
    pub fn begin(&mut self, version: u64, now: Moment) -> bool {
        let is_recent = self.last_began.is_some_and(|at| now.saturating_sub(at) < COPY_INTERVAL);
        if self.is_making || is_recent || self.has(version) {
            return false;
        }
        self.last_began = Some(now);
        self.is_making = true;
        true
    }

    pub fn on_made(&mut self, copy: StateCopy) {
        self.is_making = false;
        // A copy that was begun in an earlier term can finish after a newer one.
        if !self.has(copy.stamp.version) {
            self.latest = Some(Arc::new(copy));
        }
    }

    fn has(&self, version: u64) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.stamp.version >= version)
    }
}

/// The update for `device`, whose stored copy has the version `known`.
pub fn copy_for(view: ClusterView<'_>, device: DeviceId, known: u64) -> Option<MdsCopy> {
    let latest = view.soft_state.copies.latest.as_ref()?;
    if latest.stamp.version > known
        && latest.size_problem().is_none()
        && storing_devices(view).any(|id| id == device)
    {
        return Some(latest.update_from(known));
    }
    Some(latest.announcement())
}

fn storing_devices(view: ClusterView<'_>) -> impl Iterator<Item = DeviceId> {
    let mut hosts = BTreeSet::new();
    let up = view.state.devices.iter().filter(move |(id, _)| view.is_up(**id));
    let apart = up.filter(move |(_, device)| hosts.insert(&device.host));
    apart.take(COPY_HOSTS).map(|(id, _)| *id)
}

/// The devices that have yet to store the latest copy, each with the version that it has.
pub fn outdated_copies(view: ClusterView<'_>) -> impl Iterator<Item = (DeviceId, u64)> {
    let latest = view.soft_state.copies.latest.as_ref().filter(|it| it.size_problem().is_none());
    let version = latest.map_or(0, |latest| latest.stamp.version);
    let stored = move |id| Some((id, *view.soft_state.stored_copies.get(&id)?));
    storing_devices(view).filter_map(stored).filter(move |(_, stored)| *stored < version)
}

/// Health warning for a state that is too large to copy.
pub fn size_message(view: ClusterView<'_>) -> Option<String> {
    view.soft_state.copies.latest.as_ref()?.size_problem()
}
