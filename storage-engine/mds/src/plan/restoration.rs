//! Plans the restore of the MDS state: checks a copy or a file against what the chunkservers of the
//! lost cluster know. Pure.

use std::time::Duration;

use curve_api::proto::{MdsCopy, MdsCopyStamp};
use curve_types::ClusterId;

use super::{feature_level, floor};
use crate::log::{Command, DeviceInfo, command::Kind};
use crate::state::State;
use crate::state_copy::{StateFile, decode, decode_compressed, restore_commands};
use crate::view::foreign_servers::SavedState;
use crate::view::{ClusterView, Member, format_hms};

/// A state is stale if the MDS made a newer copy this much later. Several times the delay with
/// which chunkservers normally store a copy.
const STALE_AFTER: Duration = Duration::from_secs(60);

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
            devices: names.iter().map(|name| servers.device(name).clone()).collect(),
            names: names.into_iter().map(str::to_owned).collect(),
            saved: servers.saved_state(cluster),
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
        // The restore ends all sessions, and older servers are refused before they offer a copy.
        for kind in floor::commands(&state) {
            state.apply(Command { kind: Some(kind), ..Command::default() });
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
        Ok(Restoration { commands: restore_commands(&state)?, warning, made_unix_ms, state_bytes })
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
