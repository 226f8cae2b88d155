//! Plans the removal, replacement and relocation of servers. Pure; `execute::steps` does them.
//!
//! All three end the same way. Once the cluster can do without a server's data, its storage is marked
//! with `ANNOTATION_DISCARD`, and `discard` takes it from there. A plan is derived from the objects
//! alone, so a new operator continues where the last one stopped. An operation starts only after the
//! status shows it: that is how a reverted spec finds the drains to cancel.

mod capacity;
mod discard;
mod relocate;
mod remove;
mod replace;
mod sets;

use std::collections::BTreeMap;

use curve_api::proto::{ClusterStatus, DeviceStatus, Duty, Health};
use curve_types::ByteSize;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::host_network::Unreachable;
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::EngineStatus;
use crate::cluster::observe::inventory::{Server, Store};
use crate::cluster::validate::ValidatedCluster;
use crate::context::Settings;
use crate::crd::OperationKind::{self, Add, Remove, Replace, Resize};
use crate::crd::OperationState::{self, Discarding, Rebuilding, Refused};
use crate::crd::{CurveClusterStatus, Operation};

pub struct Inputs<'a> {
    pub cluster: &'a ValidatedCluster,
    pub servers: &'a [Server<'a>],
    pub observed: &'a Observed,
    pub engine: &'a EngineStatus,
    pub unreachable: &'a Unreachable,
    pub old: &'a CurveClusterStatus,
    /// Whether every pod runs the current spec.
    pub is_rolled_out: bool,
    pub settings: &'a Settings,
    pub now: Timestamp,
}

#[derive(Debug, Default)]
pub struct Plan<'a> {
    pub operations: Vec<Operation>,
    pub replaced_claims: BTreeMap<String, String>,
    /// In order; a failure skips the rest.
    pub steps: Vec<Step<'a>>,
    /// StatefulSets that keep their number of replicas for now, whatever the spec says.
    pub held_replicas: BTreeMap<String, u32>,
    /// A server is about to stop, so no other may be evicted.
    pub closes_budgets: bool,
}

#[derive(Debug)]
pub enum Step<'a> {
    SetDuty(Vec<String>, Duty),
    Mark(Store<'a>),
    DeleteClaim(&'a PersistentVolumeClaim),
    DeletePod {
        pod: &'a Pod,
        force: bool,
    },
    Erase(Box<Job>),
    DeleteJob(&'a Job),
    /// Offers an erased volume to its server again.
    Reuse(&'a PersistentVolume, ByteSize),
    DeleteVolume(&'a PersistentVolume),
    /// With its Service.
    DeleteSet(&'a StatefulSet),
    /// Deletes it without its pods, because its claim templates are immutable.
    RecreateSet(&'a StatefulSet),
}

type Progress = (OperationState, String);

pub fn plan<'a>(inputs: &Inputs<'a>) -> Plan<'a> {
    let mut plan = Plan::default();
    for server in inputs.servers.iter().filter(|server| server.discard_mark().is_some()) {
        let begun = inputs.recorded(server).map(|old| old.kind).filter(|kind| *kind != Remove);
        let kind = if server.set.is_some() { begun.unwrap_or(Replace) } else { Remove };
        let message = discard::plan(inputs, server, &mut plan.steps).unwrap_or_else(|why| why);
        plan.report(&server.name, kind, (Discarding, message));
        plan.closes_budgets |= inputs.is_up(server) && inputs.has_replicas(server);
    }
    remove::plan(inputs, &mut plan);
    replace::plan(inputs, &mut plan);
    relocate::plan(inputs, &mut plan);
    sets::plan(inputs, &mut plan);
    for server in inputs.servers {
        if let Some(old) = inputs.recorded(server).filter(|_| !plan.has(server)) {
            conclude(inputs, server, old, &mut plan);
        }
    }
    plan
}

/// Follows the rebuild after an operation, or cancels the drain of one that was withdrawn.
fn conclude(inputs: &Inputs<'_>, server: &Server<'_>, old: &Operation, plan: &mut Plan<'_>) {
    let Ok(status) = inputs.status() else { return plan.operations.push(old.clone()) };
    let is_draining = inputs.device(server).is_some_and(|device| device.duty() == Duty::Drain);
    let left =
        if server.is_mds() { 0 } else { status.copysets_degraded + status.copysets_unavailable };
    if is_draining && matches!(old.kind, Remove | Replace | Resize) && old.state != Refused {
        plan.steps.push(Step::SetDuty(vec![server.name.clone()], Duty::Serve));
    } else if matches!(old.state, Discarding | Rebuilding) && old.kind != Add {
        let message = match left {
            _ if !inputs.is_up(server) || !server.is_ready() => {
                "the new server is not up yet".to_owned()
            }
            0 => return,
            left => format!("{left} copysets are not fully replicated yet"),
        };
        plan.report(&server.name, old.kind, (Rebuilding, message));
    }
}

impl<'a> Plan<'a> {
    fn report(&mut self, name: &str, kind: OperationKind, (state, message): Progress) {
        self.operations.push(Operation { name: name.to_owned(), kind, state, message });
    }

    fn has(&self, server: &Server<'_>) -> bool {
        self.operations.iter().any(|operation| operation.name == server.name)
    }

    fn mark(&mut self, server: &Server<'a>, why: impl Into<String>) -> Progress {
        self.steps.push(Step::Mark(server.data));
        (Discarding, why.into())
    }
}

/// The errors of these checks say what an operation waits for.
impl<'a> Inputs<'a> {
    fn recorded(&self, server: &Server<'_>) -> Option<&'a Operation> {
        self.old.operations.iter().find(|operation| operation.name == server.name)
    }

    fn device(&self, server: &Server<'_>) -> Option<&'a DeviceStatus> {
        self.engine.as_ref().ok()?.devices.iter().find(|device| device.name == server.name)
    }

    pub fn is_up(&self, server: &Server<'_>) -> bool {
        let mut members = self.engine.iter().flat_map(|status| &status.mds);
        members.any(|mds| mds.up && mds.name == server.name)
            || self.device(server).is_some_and(|device| device.up)
    }

    fn has_replicas(&self, server: &Server<'_>) -> bool {
        server.is_mds() || self.device(server).is_some_and(|device| device.replicas > 0)
    }

    /// Whether `discovery` may be holding servers back, which `spec.replaceDisks` then releases.
    fn is_searching(&self) -> bool {
        self.old
            .conditions
            .iter()
            .any(|condition| condition.type_ == crate::cluster::directories::discovery::CONDITION)
    }

    fn node_exists(&self, name: &str) -> bool {
        self.observed.nodes.iter().any(|node| node.name_any() == name)
    }

    /// The status, if it can be trusted to list all data.
    fn status(&self) -> Result<&'a ClusterStatus, String> {
        match self.engine {
            Err(_) => Err("the MDS is unreachable".into()),
            Ok(status) if status.has_foreign_servers => {
                Err("the MDS does not know some servers: see `curve status`".into())
            }
            Ok(status) if status.health() == Health::Unknown => {
                Err("a new MDS leader is waiting for reports".into())
            }
            Ok(status) => Ok(status),
        }
    }

    /// Whether the cluster has all acknowledged data without a server that is down.
    fn check_dispensable(&self, server: &Server<'_>) -> Result<&'a ClusterStatus, String> {
        if server.is_mds() {
            return self.status();
        }
        self.check_no_local_volumes(server)?;
        self.check_quorums()
    }

    fn check_no_local_volumes(&self, server: &Server<'_>) -> Result<(), String> {
        match self.device(server).map_or(0, |device| device.local_replicas) {
            0 => Ok(()),
            count => Err(format!(
                "it has the only copy of {count} local volumes: move them, or delete them with \
                 their snapshots (`curve volume list`)"
            )),
        }
    }

    /// Whether the servers that are up have all acknowledged data, as a leader with a quorum does.
    fn check_quorums(&self) -> Result<&'a ClusterStatus, String> {
        let status = self.status()?;
        match status.copysets_unavailable {
            0 if crate::cluster::observe::health::has_storage(status) => Ok(status),
            0 => Err("the cluster has no copysets yet".into()),
            count => Err(format!("{count} copysets have no quorum")),
        }
    }
}
