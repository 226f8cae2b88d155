//! Watches Nodes for the changes that can affect a cluster. Kubelets update their Node's status
//! constantly, and each reconciliation of a cluster makes dozens of API calls.

use std::collections::BTreeMap;

use futures::StreamExt;
use futures::channel::mpsc;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};

use super::lost_nodes::Readiness;
use crate::kubernetes::node::is_ready;

/// What placement, disruption budgets and zones depend on.
#[derive(Debug, PartialEq)]
struct Facts {
    labels: BTreeMap<String, String>,
    taints: Option<Vec<Taint>>,
    cordoned: bool,
    ready: bool,
    deleted: bool,
}

/// The last facts of each node, by name.
#[derive(Debug, Default)]
struct KnownNodes(BTreeMap<String, Facts>);

impl KnownNodes {
    /// Returns whether the clusters need to be reconciled.
    fn on_event(&mut self, event: Event<Node>) -> bool {
        match event {
            Event::Apply(node) => self.remember(node),
            Event::Delete(node) => self.0.remove(&node.name_any()).is_some(),
            // The watch restarts, and may have missed anything.
            Event::Init => {
                self.0.clear();
                false
            }
            Event::InitApply(node) => {
                self.remember(node);
                false
            }
            Event::InitDone => true,
        }
    }

    fn remember(&mut self, node: Node) -> bool {
        let (name, ready) = (node.name_any(), is_ready(&node));
        let spec = node.spec.unwrap_or_default();
        let facts = Facts {
            labels: node.metadata.labels.unwrap_or_default(),
            taints: spec.taints,
            cordoned: spec.unschedulable == Some(true),
            ready,
            deleted: node.metadata.deletion_timestamp.is_some(),
        };
        let changed = self.0.get(&name) != Some(&facts);
        self.0.insert(name, facts);
        changed
    }
}

/// Signals every relevant change on `changes`, and keeps `readiness` current. Never returns.
pub async fn watch(
    client: Client,
    mut changes: mpsc::Sender<()>,
    readiness: tokio::sync::watch::Sender<Readiness>,
) {
    let events = watcher::watcher(Api::<Node>::all(client), watcher::Config::default());
    let (mut events, mut known) = (events.default_backoff().boxed(), KnownNodes::default());
    while let Some(event) = events.next().await {
        match event.map(|event| known.on_event(event)) {
            Ok(true) => {
                // If the channel is full, a signal is already waiting.
                let _ = changes.try_send(());
                let all = known.0.iter().map(|(name, facts)| (name.clone(), facts.ready));
                readiness.send_replace(all.collect());
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to watch Nodes; will retry"),
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::testing::fixtures::{at, node, unready};

    #[test]
    fn a_heartbeat_triggers_nothing_and_a_relevant_change_triggers_once() {
        let mut known = KnownNodes::default();
        assert!(known.on_event(Event::Apply(node("node1", "a"))));
        let mut heartbeat = node("node1", "a");
        heartbeat.metadata.resource_version = Some("2".into());
        let conditions = heartbeat.status.as_mut().and_then(|status| status.conditions.as_mut());
        conditions.expect("conditions")[0].last_heartbeat_time = Some(Time(at(5)));
        assert!(!known.on_event(Event::Apply(heartbeat)));

        let mut cordoned = node("node1", "b");
        cordoned.spec.as_mut().expect("a spec").unschedulable = Some(true);
        let mut tainted = cordoned.clone();
        tainted.spec.as_mut().expect("a spec").taints = Some(vec![Taint::default()]);
        for changed in [node("node1", "b"), cordoned, tainted.clone(), unready(tainted)] {
            assert!(known.on_event(Event::Apply(changed.clone())), "{changed:?}");
            assert!(!known.on_event(Event::Apply(changed)));
        }
        assert!(known.on_event(Event::Delete(node("node1", "b"))));
    }
}
