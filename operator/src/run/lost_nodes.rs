//! Runs `node_loss` for the nodes that are unready or were deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kube::ResourceExt;

use super::observe;
use crate::context::Context;
use crate::kubernetes::node::is_ready;
use crate::metrics::Controller;
use crate::nodes::node_loss;

const PERIOD: Duration = Duration::from_secs(2);

/// Whether each node is ready, by name.
type Readiness = BTreeMap<String, bool>;

/// Never returns.
pub async fn run(context: &Context) {
    let Some(timeout) = context.settings.node_loss_timeout else {
        return std::future::pending().await;
    };
    // The nodes that may have something to release. Only attachments reveal those that were
    // deleted while no operator ran.
    let mut open: BTreeSet<String> = loop {
        match observe(Controller::NodeLoss, "", context, node_loss::attachments(&context.client))
            .await
        {
            Ok(all) => break all.into_iter().map(|one| one.spec.node_name).collect(),
            Err(_) => tokio::time::sleep(PERIOD).await,
        }
    };
    let mut before = Readiness::new();
    loop {
        tokio::time::sleep(PERIOD).await;
        // `node_loss` reads each suspect again before it acts.
        let nodes = context.watches.nodes.last_known().await;
        let now = Readiness::from_iter(nodes.iter().map(|node| (node.name_any(), is_ready(node))));
        open.extend(
            before
                .keys()
                .chain(now.keys())
                .filter(|name| before.get(*name) != now.get(*name))
                .cloned(),
        );
        let checks = suspects(&open, &now).into_iter().map(async |name| {
            let done = observe(
                Controller::NodeLoss,
                &name,
                context,
                node_loss::reconcile(&name, timeout, context),
            )
            .await;
            done.unwrap_or(false).then_some(name)
        });
        join_all(checks).await.iter().flatten().for_each(|name| _ = open.remove(name));
        before = now;
    }
}

/// If most nodes are unready, the control plane or its network is the likelier cause.
fn suspects(open: &BTreeSet<String>, nodes: &Readiness) -> Vec<String> {
    let ready = nodes.values().filter(|ready| **ready).count();
    if ready == 0 || ready * 2 < nodes.len() {
        return Vec::new();
    }
    open.iter().filter(|name| nodes.get(*name) != Some(&true)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unready_and_deleted_nodes_are_suspects_unless_most_nodes_are_unready() {
        let open = ["a", "b", "c", "deleted"].map(String::from).into();
        let nodes =
            |ready: [bool; 3]| ["a", "b", "c"].map(String::from).into_iter().zip(ready).collect();
        assert_eq!(suspects(&open, &nodes([true, false, true])), ["b", "deleted"]);
        assert!(suspects(&open, &nodes([true, false, false])).is_empty());
        assert!(suspects(&open, &Readiness::new()).is_empty());
    }
}
