//! Collects what the chunkservers of a lost cluster know about its state, and checks a copy or a
//! file against that before it is restored.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_types::ClusterId;
use curve_wire::feature_level::Feature;
use curve_wire::proto::{MdsCopy, MdsCopyStamp};

use super::pieces::unrestorable;
use super::{ENTRY_BYTES_MAX, StateFile};
use crate::log::{DeviceInfo, RestorePart, command::Kind};
use crate::plan::feature_level;
use crate::state::{DecodeError, State, compress, decompress};
use crate::status::health::{Member, format_hms};
use crate::view::{ClusterView, Moment};

/// How long a rejected registration is remembered. Chunkservers retry every few seconds.
const REGISTRATION_TTL: Duration = Duration::from_secs(20);
/// A state is stale if the MDS made a newer copy this much later. Several times the delay with
/// which chunkservers normally store a copy.
const STALE_AFTER: Duration = Duration::from_secs(60);
/// The size of a part of a large restore. Raft replicates this much at a time.
const PART_BYTES: usize = 1 << 20;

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
struct SavedState {
    /// The newest copy among them.
    copy: MdsCopy,
    /// The newest copy that any of them has heard of.
    newest: MdsCopyStamp,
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
    fn waiting(&self, now: Moment) -> Option<(ClusterId, Vec<&str>)> {
        let mut clusters: BTreeMap<ClusterId, Vec<&str>> = BTreeMap::new();
        for (name, Attempt { cluster, at, .. }) in &self.last_attempt {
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

/// A cluster that could be restored, because its chunkservers are waiting.
pub struct Offer {
    cluster: ClusterId,
    names: Vec<String>,
    devices: Vec<DeviceInfo>,
    saved: SavedState,
    now_unix_ms: u64,
}

/// A restore that has passed all checks.
pub struct Restoration {
    /// To be logged in order. The last one replaces the state.
    pub commands: Vec<Kind>,
    /// To be shown to the administrator first.
    pub warning: String,
    pub made_unix_ms: u64,
    /// The size of the state in a checkpoint.
    pub state_bytes: u64,
}

impl Offer {
    /// Fails with the reason why no restore is possible.
    pub fn of(view: ClusterView<'_>) -> Result<Self, String> {
        view.state.check_replaceable().map_err(|refusal| refusal.message)?;
        let servers = &view.soft_state.foreign_servers;
        let (cluster, names) = servers.waiting(view.now).ok_or(
            "no chunkserver of another cluster is trying to register: there is nothing to restore",
        )?;
        Ok(Self {
            cluster,
            devices: names.iter().map(|name| servers.last_attempt[*name].device.clone()).collect(),
            names: names.into_iter().map(str::to_owned).collect(),
            saved: servers.clusters.get(&cluster).cloned().unwrap_or_default(),
            now_unix_ms: view.now_unix_ms,
        })
    }

    /// Plans the restore of `file`, or else of the chunkservers' newest copy, by the MDS `members`.
    /// Decodes the whole state, so it must not run under a lock.
    pub fn plan(
        &self,
        file: Option<&StateFile>,
        allows_stale: bool,
        members: &[Member],
    ) -> Result<Restoration, String> {
        let (mut state, made_unix_ms) = match file {
            Some(file) => (decode_compressed(&file.compressed)?, file.made_unix_ms),
            None => (self.decode_copy()?, self.saved.copy.made_unix_ms),
        };
        let cluster = state.cluster.clone().ok_or("the copy of the MDS state has no cluster")?;
        if cluster.id != self.cluster {
            return Err(format!(
                "the state is that of cluster {:?} ({}), but the registering chunkservers ({}) \
                 belong to cluster {}",
                cluster.name,
                cluster.id,
                self.names.join(", "),
                self.cluster
            ));
        }
        for Member { name, build, .. } in members {
            let admitted = build.iter().try_for_each(|it| feature_level::admit(&state, name, it));
            admitted.map_err(|status| status.message().to_owned())?;
        }
        let age = self.age(made_unix_ms);
        let stamp = MdsCopyStamp { version: state.version, made_unix_ms };
        if let Some(problem) = self.staleness(stamp).filter(|_| !allows_stale) {
            return Err(format!("the state of {age} ago {problem}, or pass --allow-stale"));
        }
        // The master key may have been rotated since the file was saved.
        if let Some(Ok(copy)) = file.map(|_| self.decode_copy()) {
            state.retire_keys(copy.retired_keys);
        }
        self.devices.iter().for_each(|device| state.devices.adopt(device.clone()));
        let warning = format!(
            "cluster {:?} ({}) would be restored to its state of {age} ago, with {} volumes; {} \
             of its {} chunkservers are present. Later changes to its metadata, such as new or \
             resized volumes, are lost, and all attachments are fenced. Pass --accept-data-loss to \
             proceed",
            cluster.name,
            cluster.id,
            state.volumes.values().filter(|volume| !volume.deleting).count(),
            self.names.len(),
            state.devices.values().filter(|device| !device.superseded).count(),
        );
        state.skip_to(self.saved.newest.version).map_err(|refusal| refusal.message)?;
        let state_bytes = state.encode().len() as u64;
        Ok(Restoration { commands: commands(&state)?, warning, made_unix_ms, state_bytes })
    }

    fn decode_copy(&self) -> Result<State, String> {
        let MdsCopy { version, state, pieces, .. } = &self.saved.copy;
        if *version == 0 {
            return Err(format!(
                "none of the registering chunkservers ({}) has a copy of the state: start the \
                 other chunkservers, or restore a saved state with --from",
                self.names.join(", ")
            ));
        }
        if pieces.is_empty() {
            return decode(state);
        }
        decode_compressed(&Vec::from_iter(pieces.iter().map(|piece| &piece.data[..])).concat())
    }

    /// The evidence that a state is outdated, and the remedy.
    fn staleness(&self, state: MdsCopyStamp) -> Option<String> {
        let SavedState { copy, newest } = &self.saved;
        let lag = Duration::from_millis(newest.made_unix_ms.saturating_sub(state.made_unix_ms));
        if copy.version > state.version {
            Some(format!(
                "is stale, since a chunkserver has a copy of {} ago: restore without --from",
                self.age(copy.made_unix_ms)
            ))
        } else if newest.version > state.version && lag > STALE_AFTER {
            Some(format!(
                "is stale, since the cluster's metadata was still changing {} later: start the \
                 other chunkservers, restore a newer file",
                format_hms(lag)
            ))
        } else if newest.version == 0 {
            let problem = "may be stale, since no registering chunkserver knows when the cluster's \
                           metadata last changed: start the other chunkservers";
            Some(problem.to_owned())
        } else {
            None
        }
    }

    fn age(&self, made_unix_ms: u64) -> String {
        format_hms(Duration::from_millis(self.now_unix_ms.saturating_sub(made_unix_ms)))
    }
}

impl StateFile {
    /// `None` if this build cannot read the state.
    pub fn cluster(&self) -> Option<ClusterId> {
        Some(decode_compressed(&self.compressed).ok()?.cluster?.id)
    }
}

fn decode_compressed(compressed: &[u8]) -> Result<State, String> {
    decode(&decompress(compressed).map_err(corrupt)?)
}

fn decode(raw: &[u8]) -> Result<State, String> {
    State::decode(raw).map_err(|error| match error {
        DecodeError::Format(_) | DecodeError::FeatureLevel(_) => error.to_string(),
        DecodeError::Message(_) | DecodeError::Field(_) => corrupt(error),
    })
}

fn corrupt(error: impl std::fmt::Display) -> String {
    format!("the copy of the MDS state is corrupt: {error}")
}

fn commands(state: &State) -> Result<Vec<Kind>, String> {
    let raw = state.to_copy();
    if let Some(problem) = unrestorable(raw.len(), state.has_feature(Feature::LargeStateCopies)) {
        return Err(problem);
    }
    if raw.len() <= ENTRY_BYTES_MAX {
        return Ok(vec![Kind::RestoreCluster(raw)]);
    }
    let compressed = compress(&raw);
    let part = |offset: usize| {
        let end = compressed.len().min(offset + PART_BYTES);
        Kind::RestorePart(RestorePart {
            offset: offset as u64,
            data: compressed.slice(offset..end),
            is_last: end == compressed.len(),
            feature_level: state.feature_level,
        })
    };
    Ok((0..compressed.len()).step_by(PART_BYTES).map(part).collect())
}
