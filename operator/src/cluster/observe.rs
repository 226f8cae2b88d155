//! Reads what a round needs. `dereference` reads the API server, and this module the rest: the state of
//! the running servers and of the nodes' disks.
//!
//! It creates only what those reads and the plan depend on: the Services that give the MDS their
//! addresses, the CA that authenticates the operator, and the Jobs that read the disks.

pub mod addresses;
pub mod dereference;
pub mod health;
pub mod inventory;
pub mod target;

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::{Client, ResourceExt};

use self::dereference::Observed;
use self::health::EngineStatus;
use self::target::{mds_target, query_engine};
use super::ReconcileError;
use super::credentials::{self, Credentials};
use super::directories::scan::{self, Scans};
use super::directories::{discovery, growth};
use super::plan::host_network::{self, Unreachable};
use super::validate::ValidatedCluster;
use crate::api::Target;
use crate::context::Context;
use crate::crd::CurveClusterStatus;

/// What one round has learned from the cluster and its nodes.
pub struct Live {
    pub credentials: Credentials,
    pub target: Target,
    pub engine: EngineStatus,
    pub unreachable: Unreachable,
    /// Of the nodes whose directories are to grow.
    pub free_space: Scans,
    /// Of the nodes that may have the data of an earlier cluster.
    pub earlier_data: Scans,
}

/// Also fills in `cluster.addresses`.
pub async fn observe(
    cluster: &mut ValidatedCluster,
    generation: Option<i64>,
    observed: &Observed,
    old: &CurveClusterStatus,
    context: &Context,
) -> Result<Live, ReconcileError> {
    cluster.addresses = addresses::ensure(&context.client, cluster, observed).await?;
    let growing = growth::wanted(cluster, observed);
    let free_space = scan::run(cluster, generation, &growing, context).await?;
    let (authority, credentials) = credentials::ensure(&context.client, cluster, observed).await?;
    let target = mds_target(&cluster.uid, &authority, &observed.pods)?;
    let engine = query_engine(&target, context).await;
    let unreachable = host_network::probe(&observed.pods, &engine, context).await;
    let unplaced = discovery::wanted(cluster, observed, old);
    let earlier_data = scan::run(cluster, None, &unplaced, context).await?;
    Ok(Live { credentials, target, engine, unreachable, free_space, earlier_data })
}

/// The StatefulSets of the spec as they are now, in the order of a rolling update.
pub async fn current_sets(
    client: &Client,
    cluster: &ValidatedCluster,
) -> Result<Vec<StatefulSet>, ReconcileError> {
    let observed = dereference::stateful_sets(client, &cluster.key()).await?;
    let wanted = cluster.sets().map(|set| cluster.set_name(set));
    Ok(wanted
        .filter_map(|name| observed.iter().find(|set| set.name_any() == name).cloned())
        .collect())
}
