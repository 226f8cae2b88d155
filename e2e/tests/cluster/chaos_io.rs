//! IO continues without corruption while chunkservers and agents are killed or replaced.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, workload};

#[test]
fn pods_verify_their_writes_while_leaders_are_killed_and_agents_replaced() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("chaos-io")?;
    let ns = &namespace.0;
    workload::start(ns, "ext4", "Filesystem", "512Mi")?;
    workload::start(ns, "raw", "Block", "512Mi")?;

    workload::start_fio(ns, "ext4", "--filename=/data/file", 60)?;
    workload::start_fio(ns, "raw", "--filename=/dev/data", 60)?;
    std::thread::sleep(Duration::from_secs(5));
    let first = engine::busiest_leader()?;
    let killed = Instant::now();
    engine::kill_chunkserver(&first)?;
    engine::wait_heard_since(&first, killed)?;
    // Kills again one second after the restart: the other replicas must not need the restarted one
    // to be warm.
    std::thread::sleep(Duration::from_secs(1));
    let second = engine::busiest_leader()?;
    engine::kill_chunkserver(&second)?;
    for pod in ["ext4", "raw"] {
        ensure!(workload::fio_runs(ns, pod)?, "fio in {pod} ended before the second kill");
    }
    // Replaces the agents as an upgrade does. IO blocks until the new agents take over.
    let agents = "app.kubernetes.io/component=agent";
    kubectl::run(&["delete", "pod", "-n", "curve-system", "-l", agents])?;

    workload::finish_fio(ns, "ext4")?;
    workload::finish_fio(ns, "raw")?;
    engine::wait_healthy()?;
    Ok(())
}

#[test]
#[ignore = "long: a playground test kills every process too"]
fn all_engine_processes_killed_at_once_lose_nothing() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("chaos-all")?;
    let ns = &namespace.0;
    workload::start(ns, "all", "Filesystem", "512Mi")?;
    workload::start_fio(ns, "all", "--filename=/data/file", 30)?;
    std::thread::sleep(Duration::from_secs(6));
    let killed = engine::kill_processes(engine::NAMESPACE, "curve", &["chunkserver"])?
        + engine::kill_processes(engine::NAMESPACE, "curve", &["mds"])?;
    ensure!(killed >= 6, "killed {killed} engine processes");
    workload::finish_fio(ns, "all")?;
    engine::wait_healthy()?;
    Ok(())
}
