//! What mounts and metaservers report about the directories of file claims. Pure.

use std::collections::{BTreeMap, HashMap};

use curve_api::proto::{DirectoryUsage, IoRates, MountedPath};
use curve_types::{SessionId, VolumeId};

#[derive(Clone, Debug, Default)]
pub struct Directories {
    /// By file system and path, as of the last report of each file system.
    pub usage: BTreeMap<VolumeId, HashMap<String, DirectoryUsage>>,
    /// The paths that each session has mounted, as of its last renewal.
    pub mounts: BTreeMap<SessionId, BTreeMap<String, IoRates>>,
}

impl Directories {
    /// A mount that reports no rates keeps its last ones.
    pub fn on_renewal(&mut self, session: SessionId, mounts: &[MountedPath]) {
        let before = self.mounts.remove(&session).unwrap_or_default();
        let rates =
            |it: &MountedPath| it.rates.or(before.get(&it.path).copied()).unwrap_or_default();
        if !mounts.is_empty() {
            self.mounts
                .insert(session, mounts.iter().map(|it| (it.path.clone(), rates(it))).collect());
        }
    }
}

/// The live sessions that use a claim's storage, with their nodes and their rates.
pub fn users<'a>(
    view: super::ClusterView<'a>,
    volume: &'a crate::state::Volume,
    path: &'a str,
) -> impl Iterator<Item = (&'a str, IoRates)> {
    volume.sessions.iter().filter_map(move |(id, session)| {
        let own = view.soft_state.rates(*id, view.now)?;
        let rates = match path {
            "" => own,
            _ => *view.soft_state.directories.mounts.get(id)?.get(path)?,
        };
        Some((curve_api::file::host_of(&session.node), rates))
    })
}
