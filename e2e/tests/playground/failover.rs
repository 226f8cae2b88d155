//! Maximum write latency when a real process dies or hangs. It needs a quiet machine: run it with
//! `cargo xtask failover`. The simulator's scenarios check the same limits by default.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::Volume;
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::wait;
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

/// Longer than a leader's read lease, during which a restarted replica does not vote.
const ELECTS_AFTER: Duration = Duration::from_secs(1);
const ROUNDS: u32 = 1;
/// Acknowledged writes before a fault, and after it.
const WRITES: u64 = 200;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// It hands over its leaderships on SIGTERM, as in a rolling update.
    ChunkserverStopped,
    /// Its connections close, so the other replicas start an election at once.
    ChunkserverKilled,
    /// The process is stopped, which is detected only by the election timeout.
    ChunkserverSilent,
    /// Its packets are dropped, so peers get no connection reset.
    HostDead,
    /// The MDS is not on the data path.
    MdsKilled,
}

impl Fault {
    /// The documented maximum write latency on an otherwise idle machine.
    fn wait_promised(self) -> Duration {
        match self {
            Fault::ChunkserverKilled => Duration::from_secs(2),
            Fault::ChunkserverSilent | Fault::HostDead => Duration::from_secs(5),
            Fault::ChunkserverStopped | Fault::MdsKilled => Duration::from_millis(500),
        }
    }
}

/// The chunkserver that leads most copysets, and the MDS that leads.
fn leaders(playground: &Playground) -> Result<(String, String)> {
    let status = playground.status()?;
    let all = |kind: &str| status[kind].as_array().with_context(|| format!("no {kind}"));
    let name = |found: Option<&Value>| Some(found?["name"].as_str()?.to_owned());
    let device = all("devices")?.iter().max_by_key(|device| device["leaders"].as_u64());
    println!("the busiest chunkserver leads {}", device.context("no chunkserver")?["leaders"]);
    let mds = all("mds")?.iter().find(|mds| mds["leader"] == true);
    Ok((name(device).context("no chunkserver")?, name(mds).context("no MDS leads")?))
}

/// Waits for recovery from the previous fault. The MDS takes seconds to notice a dead process, so
/// every chunkserver must have sent a fresh heartbeat. A replica that has just started cannot vote
/// yet.
fn wait_steady(playground: &Playground) -> Result<()> {
    let since = Instant::now();
    playground.wait_healthy()?;
    wait::until("a heartbeat from every chunkserver", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let devices = status["devices"].as_array().into_iter().flatten();
        let silences: Vec<_> = devices.map(|device| device["silent_ms"].as_u64()).collect();
        let waited = since.elapsed().as_millis() as u64;
        let all = silences.iter().all(|silent| silent.is_some_and(|silent| silent < waited));
        if all { Ok(()) } else { Err(format!("silent for {silences:?} ms")) }
    })?;
    std::thread::sleep(ELECTS_AFTER);
    Ok(())
}

/// Injects `fault` under load and returns the maximum write latency. Only for `--long`.
async fn longest_wait(
    playground: &Playground,
    volume: &Volume,
    ledger: &Arc<Ledger>,
    fault: Fault,
) -> Result<Duration> {
    let (chunkserver, mds) = tokio::task::block_in_place(|| {
        wait_steady(playground)?;
        leaders(playground)
    })?;
    let mut load = Load::start(volume, ledger.clone(), false);
    load.progress(WRITES).await?;
    let (mut frozen, mut dead) = (None, None);
    match fault {
        Fault::ChunkserverKilled => playground.kill_child(&chunkserver)?,
        Fault::ChunkserverSilent => frozen = Some(playground.freeze_child(&chunkserver)?),
        Fault::HostDead => dead = Some(playground.kill_host_of(&chunkserver)?),
        Fault::ChunkserverStopped => {
            let began = Instant::now();
            playground.stop_child(&chunkserver)?;
            ensure!(began.elapsed() < Duration::from_secs(3), "the leadership transfers timed out");
        }
        Fault::MdsKilled => playground.kill_child(&mds)?,
    }
    load.progress(WRITES).await?;
    let longest = load.finish_slowest().await?;
    drop((frozen, dead));
    Ok(longest)
}

#[test]
#[ignore = "long: measures real time"]
fn write_latency_is_bounded_when_a_process_dies_or_hangs() -> Result<()> {
    // The packet filter rules of `HostDead` disappear with this network namespace, even if the test
    // fails.
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace (needs root)")?;
    run("ip", &["link", "set", "lo", "up"])?;
    tokio::runtime::Runtime::new()?.block_on(measure())
}

async fn measure() -> Result<()> {
    let rounds = std::env::var("CURVE_FAILOVER_ROUNDS").map_or(Ok(ROUNDS), |text| text.parse())?;
    let directory = Directory::create("failover")?;
    let playground = Playground::start_small(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let ledger: Arc<Ledger> = Arc::default();
    let chunkservers = [Fault::ChunkserverKilled, Fault::ChunkserverSilent, Fault::HostDead];
    for fault in chunkservers.into_iter().chain([Fault::ChunkserverStopped, Fault::MdsKilled]) {
        let mut waits = Vec::new();
        for _ in 0..rounds {
            waits.push(longest_wait(&playground, &volume, &ledger, fault).await?);
        }
        waits.sort_unstable();
        println!("{fault:?}: {waits:?}");
        let most = fault.wait_promised();
        ensure!(waits.iter().all(|wait| *wait < most), "{fault:?}, at most {most:?}: {waits:?}");
    }
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}
