//! Backup copies of the MDS state, stored on chunkservers in case every MDS loses its data
//! directory. Decides which chunkservers store a copy and which copy to restore. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use curve_raft::device::LogEntry;
use curve_types::{ByteSize, ClusterId, DeviceId};
use curve_wire::proto::MdsCopy;

use crate::health::format_hms;
use crate::state::State;
use crate::view::{ClusterView, Moment};

/// Number of chunkservers that store a copy, each on a different host. A cluster that loses this
/// many hosts and every MDS has lost most copysets too.
const COPY_HOSTS: usize = 5;
/// Minimum interval between copies. A restore may lose the changes of this interval, plus the
/// second or two until the copy is on disk.
const COPY_INTERVAL: Duration = Duration::from_secs(5);
/// A copy must fit into one log entry, with a small header, both on the chunkserver and on the MDS
/// that is restored from it. Enough for about 10,000 volumes.
const COPY_BYTES_MAX: usize = LogEntry::BYTES_MAX - 4096;
/// How long a rejected registration is remembered. Chunkservers retry every few seconds.
const REGISTRATION_TTL: Duration = Duration::from_secs(20);

/// The copy to send to `device`, if it stores copies and its version `known` is older. Also returns
/// when the copy was made, since it is reused for `COPY_INTERVAL`.
pub fn copy_for(view: ClusterView<'_>, device: DeviceId, known: u64) -> Option<(Moment, MdsCopy)> {
    let version = view.state.version;
    if version <= known || !stores_copy(view, device) {
        return None;
    }
    let is_reusable = |(made, copy): &&(Moment, MdsCopy)| {
        copy.version == version || view.now.saturating_sub(*made) < COPY_INTERVAL
    };
    if let Some(last) = view.soft_state.copy.as_ref().filter(is_reusable) {
        return (last.1.version > known).then(|| last.clone());
    }
    let (made_unix_ms, state) = (view.now_unix_ms, view.state.to_copy());
    Some((view.now, MdsCopy { version, made_unix_ms, state }))
}

fn stores_copy(view: ClusterView<'_>, device: DeviceId) -> bool {
    let mut hosts = BTreeSet::new();
    let up = view.state.devices.iter().filter(|(id, _)| view.is_up(**id));
    let apart = up.filter(|(_, facts)| hosts.insert(&facts.host));
    apart.take(COPY_HOSTS).any(|(id, _)| *id == device)
}

/// Whether the copy is small enough for chunkservers to store.
pub fn fits(copy: &MdsCopy) -> bool {
    copy.state.len() <= COPY_BYTES_MAX
}

/// Health warning for a state that is too large to copy.
pub fn size_message(view: ClusterView<'_>) -> Option<String> {
    let (_, copy) = view.soft_state.copy.as_ref().filter(|(_, copy)| !fits(copy))?;
    let (size, max) = (ByteSize(copy.state.len() as u64), ByteSize(COPY_BYTES_MAX as u64));
    Some(format!(
        "the MDS state is {size}, above the {max} limit for its backup copy on chunkservers: the \
         cluster cannot be restored if every MDS loses its data directory"
    ))
}

/// Chunkservers whose devices belong to another cluster, and the newest copy of that cluster's
/// state among them.
#[derive(Clone, Debug, Default)]
pub struct ForeignServers {
    last_attempt: BTreeMap<String, (ClusterId, Moment)>,
    newest: Option<(ClusterId, MdsCopy)>,
}

impl ForeignServers {
    /// Records a rejected registration.
    pub fn on_refused(
        &mut self,
        name: String,
        cluster: ClusterId,
        copy: Option<MdsCopy>,
        now: Moment,
    ) {
        self.last_attempt.retain(|_, (_, at)| now.saturating_sub(*at) <= REGISTRATION_TTL);
        self.last_attempt.insert(name, (cluster, now));
        let known = self.newest.as_ref().filter(|(of, _)| *of == cluster);
        let known = known.map_or(0, |(_, copy)| copy.version);
        if let Some(copy) = copy.filter(|copy| copy.version > known && fits(copy)) {
            self.newest = Some((cluster, copy));
        }
    }

    /// The cluster and names of the chunkservers that are still retrying. If they belong to several
    /// clusters, the one with the most chunkservers.
    fn waiting(&self, now: Moment) -> Option<(ClusterId, Vec<&str>)> {
        let mut clusters: BTreeMap<ClusterId, Vec<&str>> = BTreeMap::new();
        for (name, (cluster, at)) in &self.last_attempt {
            if now.saturating_sub(*at) <= REGISTRATION_TTL {
                clusters.entry(*cluster).or_default().push(name);
            }
        }
        clusters.into_iter().max_by_key(|(_, names)| names.len())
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

/// The state to restore and the warning to show the administrator first, or the reason why a
/// restore is impossible.
pub fn plan_restoration(view: ClusterView<'_>) -> Result<(Bytes, String), String> {
    view.state.check_replaceable().map_err(|refusal| refusal.message)?;
    let foreign_servers = &view.soft_state.foreign_servers;
    let (cluster, names) = foreign_servers.waiting(view.now).ok_or(
        "no chunkserver of another cluster is trying to register: there is nothing to restore",
    )?;
    let copy =
        foreign_servers.newest.as_ref().filter(|(of, _)| *of == cluster).map(|(_, copy)| copy);
    let copy = copy.ok_or_else(|| {
        let names = names.join(", ");
        format!(
            "none of the registering chunkservers ({names}) has a copy of the state: start the \
             other chunkservers"
        )
    })?;
    let old = State::decode(&copy.state)
        .map_err(|error| format!("the copy of the MDS state is corrupt: {error}"))?;
    let age = Duration::from_millis(view.now_unix_ms.saturating_sub(copy.made_unix_ms));
    let warning = format!(
        "cluster {:?} ({cluster}) would be restored to its state of {} ago, with {} volumes; {} \
         of its {} chunkservers are present. Later changes to its metadata, such as new or \
         resized volumes, are lost, and all attachments are fenced. Pass --accept-data-loss to \
         proceed",
        old.cluster.as_ref().map(|cluster| cluster.name.as_str()).unwrap_or_default(),
        format_hms(age),
        old.volumes.values().filter(|volume| !volume.deleting).count(),
        names.len(),
        old.devices.values().filter(|device| !device.superseded).count(),
    );
    Ok((copy.state.clone(), warning))
}
