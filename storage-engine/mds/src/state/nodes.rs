//! The list of Kubernetes nodes. The log has only its changes.
//!
//! Copies of the state omit it: an outdated list would refuse the nodes that have joined since.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::file::host_of;
use curve_api::proto::{ListedNode, Nodes};

use super::refusal::{Applied, done};
use super::{Reason, Refusal, State};
use crate::log::ChangeNodes;

impl State {
    /// The change that makes `wanted` the list, or `None` if it already is.
    pub fn plan_nodes(&self, mut wanted: Nodes) -> Result<Option<ChangeNodes>, Refusal> {
        if wanted.nodes.is_empty() {
            return Err(Refusal::new(Reason::Invalid, "nodes is empty: expected at least one"));
        }
        wanted.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        // A paused operator may send a list from before a node joined.
        let is_deleted = |node: &&ListedNode| {
            wanted.valid_from(&node.name).is_none()
                && node.valid_from_unix_secs < wanted.listed_unix_secs
        };
        let deleted = self.nodes.nodes.iter().filter(is_deleted);
        let deleted = Vec::from_iter(deleted.map(|node| node.name.clone()));
        wanted.nodes.retain(|it| self.nodes.valid_from(&it.name) != Some(it.valid_from_unix_secs));
        let is_same = deleted.is_empty() && wanted.nodes.is_empty();
        Ok((!is_same).then_some(ChangeNodes { changed: Some(wanted), deleted }))
    }

    pub(super) fn change_nodes(&mut self, change: ChangeNodes) -> Applied {
        let changed = change.changed.unwrap_or_default();
        let deleted = BTreeSet::from_iter(change.deleted);
        let mut all = BTreeMap::<String, ListedNode>::new();
        for node in self.nodes.nodes.drain(..).chain(changed.nodes) {
            all.insert(node.name.clone(), node);
        }
        all.retain(|name, _| !deleted.contains(name));
        // Servers tell two lists apart by this time.
        let next = self.nodes.listed_unix_secs.saturating_add(1);
        let listed_unix_secs = changed.listed_unix_secs.max(next);
        self.nodes = Nodes { nodes: all.into_values().collect(), listed_unix_secs };

        let is_deleted = |node: &str| deleted.contains(host_of(node));
        let in_use = self.volumes.iter().filter(|(_, volume)| {
            volume.sessions.values().any(|session| is_deleted(&session.node))
        });
        for id in Vec::from_iter(in_use.map(|(id, _)| *id)) {
            self.volumes.end_sessions_of(id, is_deleted);
        }
        done()
    }
}
