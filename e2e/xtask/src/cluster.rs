//! The machine's single local Kubernetes cluster: a control plane and a few nodes.
//!
//! Every node has its own network, mount and UTS namespaces, its own /var and /run, and its own
//! containerd and kubelet. The control plane and the bridge between the nodes are in a separate
//! network namespace, which avoids conflicts with the host's ports, firewall rules and other
//! clusters. All processes run below one cgroup, which is how cleanup finds them.

pub mod cgroup;
pub mod cleanup;
pub mod control_plane;
pub mod coredns;
pub mod disk;
pub mod images;
pub mod network;
pub mod node;
pub mod pki;
pub mod process;
pub mod record;
pub mod snapshots;
pub mod verify;
pub mod vm_node;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::command::{self, wait_until};
use crate::image;
use crate::paths::Paths;
use crate::progress::Step;
use crate::requirements::Requirements;
use crate::tools::Tools;
use cgroup::Cgroups;
pub use network::MAX_NODES;
use record::{Phase, Record};

/// A cold start on two busy cores takes about a minute; this is for a machine under load.
const START_LIMIT: Duration = Duration::from_secs(300);

/// Disk usage of one node: the images, and the logs and data that the default tests write.
pub const NODE_GB: u64 = 4;

#[derive(Debug)]
pub struct Cluster {
    pub paths: Paths,
    pub tools: Tools,
    cgroups: Cgroups,
}

impl Cluster {
    pub fn new(paths: Paths, tools: Tools) -> Result<Cluster> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "the local cluster makes namespaces, mounts and cgroups: run this as root, e.g.\n  \
             sudo -E env \"PATH=$PATH\" cargo xtask up\n\
             or use a cluster you have with --kubeconfig FILE"
        );
        Ok(Cluster { paths, tools, cgroups: Cgroups::detect()? })
    }

    /// Opens the running cluster without changing it.
    pub fn open() -> Result<Cluster> {
        let paths = Paths::from_env()?;
        let tools = Tools::cached(&paths)?;
        let cluster = Cluster::new(paths, tools)?;
        let record = Record::load(&cluster.paths)?;
        ensure!(
            record.is_some_and(|record| record.phase == Phase::Running),
            "no local cluster is running: start one with `cargo xtask up`"
        );
        Ok(cluster)
    }

    pub fn kubectl(&self) -> Command {
        let mut kubectl = Command::new(self.tools.kubectl());
        kubectl.env("KUBECONFIG", self.paths.admin_kubeconfig());
        kubectl
    }

    pub fn get_json(&self, args: &[&str]) -> Result<serde_json::Value> {
        let text = command::output(self.kubectl().arg("get").args(args).args(["-o", "json"]))?;
        serde_json::from_str(&text).context("parse kubectl's JSON")
    }

    /// Brings up a cluster of at least `nodes` nodes, reusing what runs and is healthy.
    pub fn ensure(&self, nodes: u8, step: &mut Step) -> Result<()> {
        ensure!((1..=MAX_NODES).contains(&nodes), "a cluster has 1 to {MAX_NODES} nodes");
        self.check_tools()?;
        let fingerprint = self.tools.fingerprint();
        let mut record = match Record::load(&self.paths)? {
            Some(record) if record.phase == Phase::Running => record,
            Some(_) => {
                step.line("recreating the cluster: its first start failed");
                self.remove(true)?;
                Record::starting(nodes, fingerprint)
            }
            None => {
                self.remove(false)?;
                Record::starting(nodes, fingerprint)
            }
        };
        // Builds the images up front, because that is slow. Nodes only load them.
        image::catalog::cluster_images(&self.paths, &self.tools, step)?;
        let reused = record.phase == Phase::Running && self.control_plane_answers();
        if !reused {
            cleanup::processes_and_namespaces(self)?;
            record.nodes = record.nodes.max(nodes);
            record.save(&self.paths)?;
            disk::mount(&self.paths).context("mount the nodes' disk")?;
            step.say("starting the control plane");
            pki::ensure(self, record.nodes)?;
            network::create_switch()?;
            control_plane::start(self, step)?;
        }
        record.nodes = record.nodes.max(nodes);
        pki::ensure(self, record.nodes)?;
        for index in 1..=record.nodes {
            if !node::is_running(self, index) {
                step.say(format!("starting node{index}"));
                self.start_node(index)?;
            }
        }
        let wanted: Vec<u8> = (1..=record.nodes).collect();
        self.wait_nodes_ready(&wanted, step)?;
        if !reused {
            coredns::apply(self)?;
        }
        coredns::wait_ready(self, step)?;
        record.phase = Phase::Running;
        record.save(&self.paths)?;
        let how = if reused { "already running" } else { "started" };
        step.say(format!("{} nodes Ready, {how}", record.nodes));
        Ok(())
    }

    /// Whether a cluster exists that these tools cannot restart.
    pub fn has_other_tools(&self) -> Result<bool> {
        let record = Record::load(&self.paths)?.filter(|record| record.phase == Phase::Running);
        Ok(record.is_some_and(|record| record.tools != self.tools.fingerprint()))
    }

    fn check_tools(&self) -> Result<()> {
        ensure!(
            !self.has_other_tools()?,
            "the local cluster was created with other versions of Kubernetes or its tools, or with \
             another cache directory: delete it and its data with `cargo xtask down --purge`, \
             then run this again"
        );
        Ok(())
    }

    fn control_plane_answers(&self) -> bool {
        control_plane::PROCESSES.iter().all(|name| process::is_alive(&self.paths, name))
            && command::succeeds(self.kubectl().args([
                "get",
                "--raw=/readyz",
                "--request-timeout=5s",
            ]))
    }

    pub fn wait_nodes_ready(&self, wanted: &[u8], step: &mut Step) -> Result<()> {
        wait_until("waiting for the nodes to be Ready", START_LIMIT, || {
            let ready = self.ready_nodes();
            let count = wanted.iter().filter(|index| ready.contains(&node::name(**index))).count();
            step.say(format!("{count} of {} nodes Ready", wanted.len()));
            Ok(if count == wanted.len() {
                Ok(())
            } else {
                Err(format!("Ready are {ready:?}; logs are in {}", self.paths.log_dir().display()))
            })
        })
    }

    fn ready_nodes(&self) -> Vec<String> {
        let filter = "{range .items[*]}{.metadata.name}{' '}\
                      {.status.conditions[?(@.type=='Ready')].status}{'\\n'}{end}";
        let text = command::output(
            self.kubectl().args(["get", "nodes", "-o"]).arg(format!("jsonpath={filter}")),
        );
        text.unwrap_or_default()
            .lines()
            .filter_map(|line| line.strip_suffix(" True"))
            .map(str::to_string)
            .collect()
    }

    /// Boots node `index`, with its previous data if it has any.
    pub fn start_node(&self, index: u8) -> Result<()> {
        self.check_tools()?;
        node::stop(self, index)?;
        node::start(self, index).with_context(|| format!("start node{index}"))
    }

    /// Simulates a power loss of node `index`: kills its processes and removes its network.
    pub fn stop_node(&self, index: u8) -> Result<()> {
        self.check_index(index)?;
        node::stop(self, index).with_context(|| format!("stop node{index}"))
    }

    /// Adds a node and waits until it is Ready.
    pub fn add_node(&self) -> Result<u8> {
        let mut record = Record::load(&self.paths)?.context("no cluster is running")?;
        let index = record.nodes + 1;
        ensure!(index <= MAX_NODES, "the cluster has {MAX_NODES} nodes already");
        let space = vec![(self.paths.state.clone(), NODE_GB)];
        Requirements { space, ..Requirements::default() }.check()?;
        pki::ensure(self, index)?;
        self.start_node(index)?;
        record.nodes = index;
        record.save(&self.paths)?;
        self.wait_nodes_ready(&[index], &mut Step::quiet())?;
        Ok(index)
    }

    /// Sets the network link of node `index` up or down. Its processes keep running.
    pub fn connect_node(&self, index: u8, connected: bool) -> Result<()> {
        self.check_index(index)?;
        network::set_node_link(index, connected)
    }

    /// Maps a path on node `name` (such as `node2`) to the host. The path must be below /var, which
    /// is private to the node and survives restarts.
    pub fn node_path(&self, name: &str, path: impl AsRef<Path>) -> Result<PathBuf> {
        let path = path.as_ref();
        let below_var = path.strip_prefix("/var").with_context(|| {
            format!("{} is not below /var: nodes share or lose it", path.display())
        })?;
        let index = (1..=MAX_NODES).find(|index| node::name(*index) == name);
        let index = index.with_context(|| format!("{name} is no node of this cluster"))?;
        self.check_index(index)?;
        Ok(node::dir(self, index).join("var").join(below_var))
    }

    pub fn node_count(&self) -> Result<u8> {
        Ok(Record::load(&self.paths)?.map_or(0, |record| record.nodes))
    }

    fn check_index(&self, index: u8) -> Result<()> {
        let nodes = self.node_count()?;
        if !(1..=nodes).contains(&index) {
            bail!("there is no node{index}: the cluster has node1 to node{nodes}");
        }
        Ok(())
    }

    /// Removes processes, namespaces, mounts, loop devices and cgroups; with `purge` also data.
    pub fn remove(&self, purge: bool) -> Result<()> {
        cleanup::processes_and_namespaces(self)?;
        if purge {
            remove_tree(&self.paths.state)?;
        }
        Ok(())
    }
}

fn remove_tree(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
