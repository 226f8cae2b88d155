//! Injects one fault at a time. No process of `node1` is killed, so that a leak in it shows.
//! For the same reason the leading operator stays connected: it exits when it loses its Lease.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::playground::Frozen;
use curve_e2e::random::Random;
use curve_e2e::{engine, kubectl};
use xtask::cluster::Cluster;
use xtask::deploy::RELEASE_NAMESPACE;

use super::site::Site;
use crate::operator_lifecycle::leading_operator;

#[derive(Clone, Copy)]
enum Fault {
    KillServer(&'static str),
    KillAgent,
    Freeze(&'static str),
    Disconnect,
}

const FAULTS: [Fault; 9] = [
    Fault::KillServer("chunkserver"),
    Fault::KillServer("metaserver"),
    Fault::KillServer("mds"),
    Fault::KillAgent,
    Fault::KillAgent,
    Fault::Freeze("chunkserver"),
    Fault::Freeze("metaserver"),
    Fault::Freeze("mds"),
    Fault::Disconnect,
];
/// Longer than leases and elections, and shorter than Kubernetes' patience with a node.
const OUTAGE: Duration = Duration::from_secs(15);

/// Injects all of `FAULTS` in a random order before it repeats one, so that no run lacks a kind.
pub struct Faults {
    random: Random,
    left: Vec<Fault>,
}

impl Faults {
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed), left: Vec::new() }
    }

    /// Returns a description of the fault, once it has ended.
    pub fn inject_next(&mut self, site: &Site) -> Result<String> {
        if self.left.is_empty() {
            self.left.extend(FAULTS);
        }
        let next = self.random.below(self.left.len() as u64) as usize;
        inject(site, self.left.swap_remove(next), &mut self.random)
    }
}

fn inject(site: &Site, fault: Fault, random: &mut Random) -> Result<String> {
    let (victim, any) = (2 + random.below(2) as u8, 1 + random.below(3) as u8);
    let ns = site.namespace();
    Ok(match fault {
        Fault::KillServer(server) => kill(ns, server, victim)?,
        Fault::KillAgent => kill(RELEASE_NAMESPACE, "agent", victim)?,
        Fault::Freeze(server) => {
            let pod = pod_on(ns, server, any)?;
            let frozen = engine::find_in_pod(ns, "curve", &pod)?.into_iter().map(Frozen::new);
            let frozen = frozen.collect::<Result<Vec<_>>>()?;
            ensure!(!frozen.is_empty(), "{pod} has no process");
            sleep(OUTAGE);
            format!("{pod} was frozen")
        }
        Fault::Disconnect => {
            let spared = engine::node_of(RELEASE_NAMESPACE, &leading_operator()?)?;
            let node = if spared == format!("node{any}") { any % 3 + 1 } else { any };
            let cluster = Cluster::open()?;
            cluster.connect_node(node, false)?;
            sleep(OUTAGE);
            cluster.connect_node(node, true)?;
            format!("node{node} was disconnected")
        }
    })
}

fn pod_on(namespace: &str, component: &str, node: u8) -> Result<String> {
    let mut pods = kubectl::pods(namespace, &[])?;
    pods.retain(|pod| pod.component == component && pod.node == format!("node{node}"));
    ensure!(pods.len() == 1, "expected one {component} on node{node}: {pods:?}");
    Ok(pods.remove(0).name)
}

/// Also deletes the pod, because kubelet would delay repeated restarts by minutes.
fn kill(namespace: &str, component: &str, node: u8) -> Result<String> {
    let pod = pod_on(namespace, component, node)?;
    let killed = engine::kill_all(engine::find_in_pod(namespace, "curve", &pod)?);
    ensure!(killed > 0, "{pod} has no process");
    kubectl::run(&["-n", namespace, "delete", "pod", &pod])?;
    curve_e2e::wait::until("the successor", || {
        pod_on(namespace, component, node).map_err(|error| error.to_string())
    })?;
    Ok(format!("the {component} of node{node} was killed"))
}
