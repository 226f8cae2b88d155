//! Inspects and kills the Curve processes of the `demo` cluster. Pods run on this machine's kernel,
//! so a test can signal their processes directly.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use xtask::deploy::RELEASE_NAMESPACE;

use crate::{kubectl, wait};

/// The namespace that `examples/cluster.yaml` uses.
pub const NAMESPACE: &str = "curve";
pub const CLUSTER: &str = "demo";

/// `curve status -o json`, from the first MDS pod that answers.
pub fn status() -> Result<Value> {
    let mut last = None;
    for ordinal in 0..3 {
        let pod = format!("{CLUSTER}-mds-{ordinal}");
        match kubectl::run(&["-n", NAMESPACE, "exec", &pod, "--", "curve", "status", "-o", "json"])
        {
            Ok(text) => return serde_json::from_str(&text).context("parse curve status"),
            Err(error) => last = Some(error),
        }
    }
    Err(last.context("no MDS pod")?)
}

/// Waits until the cluster reports health `ok`, which requires every copyset to be fully
/// replicated.
pub fn wait_healthy() -> Result<Value> {
    wait::until("a healthy cluster", || {
        let status = status().map_err(|error| format!("{error:#}"))?;
        if status["health"] == "ok" {
            Ok(status)
        } else {
            Err(format!("{} {}", status["health"], status["messages"]))
        }
    })
}

/// Like [`wait_healthy`], but first waits until all pods are ready and none is terminating. Pods
/// evicted from a partitioned node serve again when it rejoins, until its kubelet learns of the
/// eviction.
pub fn wait_settled() -> Result<Value> {
    kubectl::wait_ready(RELEASE_NAMESPACE, "")?;
    kubectl::wait_ready(NAMESPACE, "")?;
    wait_healthy()
}

/// Name of the chunkserver that leads most copysets.
pub fn busiest_leader() -> Result<String> {
    let status = status()?;
    let devices = status["devices"].as_array().context("devices in curve status")?;
    devices
        .iter()
        .max_by_key(|device| device["leaders"].as_u64())
        .and_then(|device| Some(device["name"].as_str()?.to_owned()))
        .context("a chunkserver in curve status")
}

/// Kills with SIGKILL every process of `program` in the pods of `namespace` whose arguments contain
/// all of `words`; returns how many.
pub fn kill_processes(namespace: &str, program: &str, words: &[&str]) -> Result<usize> {
    Ok(kill_all(find_processes(namespace, program, words)?))
}

/// The processes that `kill_processes` would kill.
pub fn find_processes(namespace: &str, program: &str, words: &[&str]) -> Result<Vec<Pid>> {
    let uids = ["-n", namespace, "get", "pods", "-o", "jsonpath={.items[*].metadata.uid}"];
    let uids = kubectl::run(&uids)?;
    let chosen = |process: &Path, args: &[&[u8]]| {
        // Kubelet names a pod's cgroup after its UID.
        let cgroups = fs::read_to_string(process.join("cgroup")).unwrap_or_default();
        words.iter().all(|word| args.contains(&word.as_bytes()))
            && uids.split_whitespace().any(|uid| cgroups.contains(uid))
    };
    processes(program, chosen)
}

/// The processes of `program` in one pod.
pub fn find_in_pod(namespace: &str, program: &str, pod: &str) -> Result<Vec<Pid>> {
    let mut found = find_processes(namespace, program, &[])?;
    found.retain(|pid| is_in_pod(&Path::new("/proc").join(pid.to_string()), pod));
    Ok(found)
}

/// Kills with SIGKILL the processes of `program` in the pod of that name; returns how many.
pub fn kill_in_pod(program: &str, pod: &str) -> Result<usize> {
    Ok(kill_all(processes(program, |process, _| is_in_pod(process, pod))?))
}

/// The host path to `/data` of a sleeping workload pod, through the pod's mount namespace.
pub fn volume_of(namespace: &str, pod: &str) -> Result<PathBuf> {
    let uid = kubectl::field(namespace, &format!("pod/{pod}"), "{.metadata.uid}")?;
    let sleeps = |process: &Path, args: &[&[u8]]| {
        // Other namespaces may have a pod of the same name. The UID appears in mountinfo because
        // /etc/hosts is mounted from kubelet's directory for the pod.
        let mounts = || fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
        args.contains(&&b"infinity"[..]) && is_in_pod(process, pod) && mounts().contains(&uid)
    };
    let found = processes("sleep", sleeps)?;
    let [pid] = found[..] else { bail!("{pod} sleeps in the processes {found:?}") };
    Ok(format!("/proc/{pid}/root/data").into())
}

fn is_in_pod(process: &Path, pod: &str) -> bool {
    let name = format!("HOSTNAME={pod}");
    let environment = fs::read(process.join("environ")).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|variable| variable == name.as_bytes())
}

/// Sends SIGKILL, and returns the number of processes that got it.
pub fn kill_all(processes: Vec<Pid>) -> usize {
    processes.into_iter().filter(|pid| kill(*pid, Signal::SIGKILL).is_ok()).count()
}

/// The processes of `program` that `chosen` picks by their directory in /proc and their arguments.
fn processes(program: &str, chosen: impl Fn(&Path, &[&[u8]]) -> bool) -> Result<Vec<Pid>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").context("list /proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else { continue };
        let process = Path::new("/proc").join(&name);
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        let args: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        let path = args.first().copied().unwrap_or_default();
        if path.rsplit(|byte| *byte == b'/').next() == Some(program.as_bytes())
            && chosen(&process, &args)
        {
            found.push(Pid::from_raw(pid));
        }
    }
    Ok(found)
}

/// Kills the chunkserver of that name, wherever it runs.
pub fn kill_chunkserver(name: &str) -> Result<()> {
    let killed = kill_processes(NAMESPACE, "curve", &["chunkserver", name])?;
    ensure!(killed == 1, "killed {killed} processes of chunkserver {name}, expected 1");
    Ok(())
}

/// Waits until the chunkserver of that name is reported up or down.
pub fn wait_device(name: &str, up: bool) -> Result<()> {
    wait::until(&format!("chunkserver {name} up={up}"), || {
        let status = status().map_err(|error| format!("{error:#}"))?;
        let device = status["devices"].as_array().and_then(|devices| {
            devices.iter().rev().find(|device| device["name"] == name && device["out"] != true)
        });
        match device {
            Some(device) if device["up"] == up => Ok(()),
            Some(device) => Err(device.to_string()),
            None => Err(format!("no such device in {}", status["devices"])),
        }
    })
}

/// Waits for a heartbeat that the chunkserver sent after `since`. A killed chunkserver is still
/// reported as up for a while.
pub fn wait_heard_since(name: &str, since: Instant) -> Result<()> {
    wait::until(&format!("a heartbeat of chunkserver {name}"), || {
        let limit = since.elapsed().as_millis() as u64;
        let status = status().map_err(|error| format!("{error:#}"))?;
        let devices = status["devices"].as_array().map(Vec::as_slice).unwrap_or_default();
        let heard = |device: &&Value| device["silent_ms"].as_u64().is_some_and(|ms| ms < limit);
        let device = devices.iter().find(|device| device["name"] == name);
        device.filter(heard).map(|_| ()).ok_or_else(|| format!("{device:?}"))
    })
}

/// The node a pod runs on.
pub fn node_of(namespace: &str, pod: &str) -> Result<String> {
    let node = kubectl::field(namespace, &format!("pod/{pod}"), "{.spec.nodeName}")?;
    if node.is_empty() {
        bail!("pod {namespace}/{pod} is not scheduled");
    }
    Ok(node)
}
