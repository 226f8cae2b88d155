//! Collects what the chunkservers of a lost cluster know about its state, from their rejected
//! registrations.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::{MdsCopy, MdsCopyStamp};
use curve_types::ClusterId;

use super::{ClusterView, Moment};
use crate::log::DeviceInfo;

/// How long a rejected registration is remembered. Chunkservers retry every few seconds.
const REGISTRATION_TTL: Duration = Duration::from_secs(20);

/// Chunkservers whose devices belong to another cluster.
#[derive(Clone, Debug, Default)]
pub struct ForeignServers {
    last_attempt: BTreeMap<String, Attempt>,
    clusters: BTreeMap<ClusterId, SavedState>,
}

#[derive(Clone, Debug)]
struct Attempt {
    device: DeviceInfo,
    cluster: ClusterId,
    at: Moment,
}

/// What chunkservers have kept of their cluster's state. A version of 0 means nothing.
#[derive(Clone, Debug, Default)]
pub struct SavedState {
    /// The newest copy among them.
    pub copy: MdsCopy,
    /// The newest copy that any of them has heard of.
    pub newest: MdsCopyStamp,
}

impl ForeignServers {
    /// Records a rejected registration.
    pub fn on_refused(
        &mut self,
        device: DeviceInfo,
        cluster: ClusterId,
        copy: Option<MdsCopy>,
        now: Moment,
    ) {
        self.last_attempt.retain(|_, it| now.saturating_sub(it.at) <= REGISTRATION_TTL);
        self.last_attempt.insert(device.name.clone(), Attempt { device, cluster, at: now });
        self.clusters.retain(|id, _| self.last_attempt.values().any(|it| it.cluster == *id));
        let Some(copy) = copy else { return };
        let saved = self.clusters.entry(cluster).or_default();
        let own = MdsCopyStamp { version: copy.version, made_unix_ms: copy.made_unix_ms };
        for stamp in [own, copy.newest.unwrap_or_default()] {
            if stamp.version > saved.newest.version {
                saved.newest = stamp;
            }
        }
        if copy.version > saved.copy.version {
            saved.copy = copy;
        }
    }

    /// The cluster and names of the chunkservers that are still retrying. If they belong to several
    /// clusters, the one with the most chunkservers.
    pub fn waiting(&self, now: Moment) -> Option<(ClusterId, Vec<&str>)> {
        let mut clusters: BTreeMap<ClusterId, Vec<&str>> = BTreeMap::new();
        for (name, Attempt { cluster, at, .. }) in &self.last_attempt {
            if now.saturating_sub(*at) <= REGISTRATION_TTL {
                clusters.entry(*cluster).or_default().push(name);
            }
        }
        clusters.into_iter().max_by_key(|(_, names)| names.len())
    }

    /// The device of a chunkserver that `waiting` has named.
    pub fn device(&self, name: &str) -> &DeviceInfo {
        &self.last_attempt[name].device
    }

    pub fn saved_state(&self, cluster: ClusterId) -> SavedState {
        self.clusters.get(&cluster).cloned().unwrap_or_default()
    }
}

/// Health warning for chunkservers of another cluster.
pub fn foreign_servers_message(view: ClusterView<'_>) -> Option<String> {
    let (cluster, names) = view.soft_state.foreign_servers.waiting(view.now)?;
    let advice = match view.state.check_replaceable() {
        Ok(()) => "if every MDS lost its data directory, run `curve cluster restore`",
        Err(_) => "return their devices to that cluster, or wipe them to use them here",
    };
    let (count, names) = (names.len(), names.join(", "));
    Some(format!(
        "{count} chunkservers of cluster {cluster} are trying to register ({names}): {advice}"
    ))
}
