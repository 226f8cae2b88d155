//! IO continues without corruption while node plugins, chunkservers and agents are killed or
//! replaced.

mod fio;
mod shared_disk;

use std::time::Instant;

use anyhow::{Result, ensure};
use curve_e2e::length::short_or_long;
use curve_e2e::{engine, kubectl, kubectl::Namespace, workload};
use xtask::deploy::RELEASE_NAMESPACE;

use fio::Fio;

#[test]
fn pods_verify_their_writes_while_plugins_leaders_and_agents_are_killed() -> Result<()> {
    engine::wait_settled()?;
    let namespace = Namespace::create("chaos-io")?;
    let ns = &namespace.0;
    shared_disk::create(ns)?;
    for (name, mode) in [("ext4", "Filesystem"), ("raw", "Block")] {
        workload::claim(ns, name, mode, "192Mi")?;
        workload::pod(ns, name, name, mode, None)?;
    }
    for pod in ["ext4", "raw"].into_iter().chain(shared_disk::PODS) {
        workload::wait_running(ns, pod)?;
    }
    let loads = [Fio::start(ns, "ext4", "/data/file")?, Fio::start(ns, "raw", "/dev/data")?];
    fio::wait_progress(&loads)?;

    let killed = engine::kill_processes(RELEASE_NAMESPACE, "curve-csi", &["node"])?;
    ensure!(killed > 0, "no node plugin was running");
    for turn in 0..short_or_long(1, 3) {
        shared_disk::is_coherent(ns, &turn.to_string(), kill_two_leaders)?;
        fio::wait_progress(&loads)?;
        engine::wait_settled()?;
    }
    // Replaces the agents as an upgrade does. IO blocks until the new agents take over.
    let agents = "app.kubernetes.io/component=agent";
    kubectl::run(&["delete", "pod", "-n", RELEASE_NAMESPACE, "-l", agents])?;
    workload::claim(ns, "next", "Filesystem", "32Mi")?;
    workload::pod(ns, "next", "next", "Filesystem", None)?;
    fio::wait_progress(&loads)?;
    shared_disk::a_removed_node_is_fenced_alone(ns)?;

    // The restarted plugins mount a new volume, and unmount an old one.
    workload::wait_running(ns, "next")?;
    workload::delete_pod(ns, "ext4")?;
    engine::wait_healthy().map(drop)
}

/// The second dies right after the first has restarted, which must not need to be warm.
fn kill_two_leaders() -> Result<()> {
    let first = engine::busiest_leader()?;
    engine::kill_chunkserver(&first)?;
    engine::wait_heard_since(&first, Instant::now())?;
    let second = match engine::busiest_leader()? {
        // The MDS may not know of the new leaders yet.
        same if same == first => format!("demo-default-{}", u8::from(first.ends_with('0'))),
        other => other,
    };
    engine::kill_chunkserver(&second)
}

#[test]
#[ignore = "long: a playground test kills every process too"]
fn all_engine_processes_killed_at_once_lose_nothing() -> Result<()> {
    engine::wait_settled()?;
    let namespace = Namespace::create("chaos-all")?;
    let ns = &namespace.0;
    workload::start(ns, "all", "Filesystem", "512Mi")?;
    let loads = [Fio::start(ns, "all", "/data/file")?];
    fio::wait_progress(&loads)?;
    let killed = engine::kill_processes(engine::NAMESPACE, "curve", &["chunkserver"])?
        + engine::kill_processes(engine::NAMESPACE, "curve", &["mds"])?;
    ensure!(killed >= 6, "killed {killed} engine processes");
    fio::wait_progress(&loads)?;
    engine::wait_healthy().map(drop)
}
