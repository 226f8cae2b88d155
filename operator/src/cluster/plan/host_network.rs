//! Servers on the host network choose their own address and ports, and report them to the MDS. This
//! module copies them to the pods, and checks that they can be reached.
//!
//! A server behind a firewall still sends heartbeats, and its idle replicas do not fall behind. The
//! MDS then reports a healthy cluster, and a rolling update would go on to cut off every server.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use super::Action;
use super::rollout::{RolloutStep, ready_since};
use crate::cluster::names::{ANNOTATION_ADDRESS, ANNOTATION_METRICS_ADDRESS};
use crate::cluster::observe::health::EngineStatus;
use crate::context::Context;
use crate::kubernetes::pod::node_of;
use crate::kubernetes::stateful_set::pod_template;

/// The flag that puts a server on the host network.
pub const RANGES_FLAG: &str = "--address-ranges";
/// Stays well below the usual limit of 1,024 descriptors.
const CONNECTIONS_MAX: usize = 256;
/// Until a server has been ready for this long, replicas that lag may be its own. They only have to
/// fetch the writes that they missed during its restart.
const CATCH_UP: SignedDuration = SignedDuration::from_secs(120);

/// Why the operator cannot connect to a running server, by the name of its pod.
pub type Unreachable = BTreeMap<String, String>;

/// The running servers on the host network, each with the address that it advertises.
fn advertised<'a>(pods: &'a [Pod], engine: &EngineStatus) -> Vec<(&'a Pod, SocketAddr)> {
    let Ok(status) = engine else { return Vec::new() };
    let pods = pods.iter().filter(|pod| ranges_of(pod).is_some() && is_serving(pod));
    pods.filter_map(|pod| {
        let name = pod.name_any();
        let device = status.devices.iter().find(|device| device.up && device.name == name)?;
        Some((pod, device.address.parse().ok()?))
    })
    .collect()
}

fn metrics_port(data: SocketAddr) -> u16 {
    data.port().saturating_add(1)
}

/// Connects to each server on the host network.
pub async fn probe(pods: &[Pod], engine: &EngineStatus, context: &Context) -> Unreachable {
    let mut attempts = Vec::new();
    for (pod, data) in advertised(pods, engine) {
        // The data port would log a failed handshake for each attempt.
        let (name, metrics) = (pod.name_any(), SocketAddr::new(data.ip(), metrics_port(data)));
        attempts.push(async move {
            let error = context.api.connect(metrics).await.err()?;
            let why = format!("the operator cannot connect to {name} at {metrics}: {error}");
            Some((name, why))
        });
    }
    let results = futures::stream::iter(attempts).buffer_unordered(CONNECTIONS_MAX);
    results.filter_map(std::future::ready).collect().await
}

/// Copies the servers' addresses to their pods. Pure.
pub fn annotations<'a>(pods: &'a [Pod], engine: &EngineStatus) -> Vec<Action<'a>> {
    let mut actions = Vec::new();
    for (pod, data) in advertised(pods, engine) {
        // Prometheus may have no route to the storage network.
        let node = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()?.parse().ok());
        let metrics = SocketAddr::new(node.unwrap_or(data.ip()), metrics_port(data));
        for (key, address) in [(ANNOTATION_ADDRESS, data), (ANNOTATION_METRICS_ADDRESS, metrics)] {
            let address = address.to_string();
            if pod.annotations().get(key) != Some(&address) {
                actions.push(Action::AnnotatePod(pod, key, Some(address)));
            }
        }
    }
    actions
}

/// What a rolling update must know about the network.
pub struct Rollout<'a> {
    pub sets: &'a [StatefulSet],
    pub pods: &'a [Pod],
    pub unreachable: &'a Unreachable,
    /// The operator's node.
    pub own_node: &'a str,
    pub now: Timestamp,
}

impl Rollout<'_> {
    /// The step that `plan` gives, unless the network requires another. Pure.
    pub fn plan(
        &self,
        engine: &EngineStatus,
        plan: impl Fn(&EngineStatus) -> RolloutStep,
    ) -> RolloutStep {
        let step = plan(engine);
        if matches!(step, RolloutStep::Done | RolloutStep::Settling) || self.is_repair(&step) {
            return step;
        }
        let stays = |name: &String| self.pod(name).is_some_and(|pod| !self.moves(pod));
        if let Some((_, reason)) = self.unreachable.iter().find(|(name, _)| stays(name)) {
            return RolloutStep::Wait { reason: reason.clone() };
        }
        let Some(first) = self.unreachable.keys().next() else { return self.start_remote(step) };
        // An unreachable server explains these, and only its restart can end them.
        let mut excused = engine.clone();
        if let Ok(status) = &mut excused {
            status.copysets_unavailable = 0;
            if !self.pods.iter().any(|pod| self.may_be_catching_up(pod)) {
                status.copysets_lagging = 0;
            }
        }
        match plan(&excused) {
            RolloutStep::Restart { .. } => RolloutStep::Restart { pod: first.clone() },
            step => step,
        }
    }

    /// A server that only the operator cannot reach may still be part of a quorum, so it must not
    /// stop while a reachable one catches up.
    fn may_be_catching_up(&self, pod: &Pod) -> bool {
        !self.unreachable.contains_key(&pod.name_any())
            && ready_since(pod).is_some_and(|since| self.now.duration_since(since) < CATCH_UP)
    }

    /// A connection within the operator's node tests neither the network nor every firewall rule,
    /// so the first server to move is one on another node.
    fn start_remote(&self, step: RolloutStep) -> RolloutStep {
        let RolloutStep::Restart { pod: next } = &step else { return step };
        let is_local = |pod: &Pod| node_of(pod).is_some_and(|node| node == self.own_node);
        let remote = self.pods.iter().filter(|pod| !is_local(pod) && is_serving(pod));
        let is_tested = remote.clone().any(|pod| ranges_of(pod).is_some() && !self.moves(pod));
        let joins = |pod: &Pod| self.moves(pod) && self.wanted_ranges(pod).is_some();
        if is_tested || !self.pod(next).is_some_and(|pod| is_local(pod) && joins(pod)) {
            return step;
        }
        let other = remote.into_iter().find(|pod| joins(pod));
        other.map_or(step, |pod| RolloutStep::Restart { pod: pod.name_any() })
    }

    /// Whether the step replaces a pod that serves nothing.
    fn is_repair(&self, step: &RolloutStep) -> bool {
        matches!(step, RolloutStep::Restart { pod } if !self.pod(pod).is_some_and(is_serving))
    }

    /// Whether a restart changes the pod's network.
    fn moves(&self, pod: &Pod) -> bool {
        ranges_of(pod) != self.wanted_ranges(pod)
    }

    fn wanted_ranges(&self, pod: &Pod) -> Option<&String> {
        let name = pod.name_any();
        let (own, _) = name.rsplit_once('-')?;
        ranges(pod_template(self.sets.iter().find(|set| set.name_any() == own)?)?)
    }

    fn pod(&self, name: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(name))
    }
}

fn is_serving(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && ready_since(pod).is_some()
}

fn ranges_of(pod: &Pod) -> Option<&String> {
    ranges(pod.spec.as_ref()?)
}

/// `None` on the pod network.
fn ranges(pod: &PodSpec) -> Option<&String> {
    let args = pod.containers.iter().flat_map(|container| container.args.iter().flatten());
    args.skip_while(|arg| *arg != RANGES_FLAG).nth(1)
}
