//! How long a write waits at most when a process dies or falls silent. `cargo xtask failover` runs
//! more rounds than the test command has time for, and holds them to what the docs promise.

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

const HEALED: Duration = Duration::from_secs(90);
/// Longer than a leader may still read by itself after it was last heard.
const ELECTS_AFTER: Duration = Duration::from_secs(1);
const ROUNDS: u32 = 1;
/// Acknowledged writes before a fault, and after it.
const WRITES: u64 = 200;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// Its connections close: the other replicas elect at once.
    ChunkserverKilled,
    /// Only its silence tells: the election timeout comes first.
    ChunkserverSilent,
    /// Nothing tells those who call it that it is not there.
    HostDead,
    /// It is not on the data path.
    MdsKilled,
}

impl Fault {
    /// On a machine that does nothing else.
    fn wait_promised(self) -> Duration {
        match self {
            Fault::ChunkserverKilled => Duration::from_secs(2),
            Fault::ChunkserverSilent | Fault::HostDead => Duration::from_secs(5),
            Fault::MdsKilled => Duration::from_millis(500),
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

/// Waits until what the last fault has met is back. The MDS takes seconds to notice that a process
/// is gone, so each must have been heard of since; and one that has just started elects nobody yet.
fn wait_steady(playground: &Playground) -> Result<()> {
    let since = Instant::now();
    playground.wait_healthy(HEALED)?;
    wait::until("a word from every chunkserver", HEALED, || {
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

/// What the slowest write took of those that `fault` met.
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
        Fault::MdsKilled => playground.kill_child(&mds)?,
    }
    load.progress(WRITES).await?;
    let longest = load.finish_slowest().await?;
    drop((frozen, dead));
    Ok(longest)
}

#[test]
fn writes_wait_for_seconds_at_most_when_a_process_dies_or_falls_silent() -> Result<()> {
    // The rules that drop a dead host's packets go with this network, however the test ends.
    unshare(CloneFlags::CLONE_NEWNET).context("make a network: this test runs as root")?;
    run("ip", &["link", "set", "lo", "up"])?;
    tokio::runtime::Runtime::new()?.block_on(measure())
}

async fn measure() -> Result<()> {
    let asked = std::env::var("CURVE_FAILOVER_ROUNDS").ok().map(|text| text.parse()).transpose()?;
    // The test command must pass on a machine that has other work: 4 s were seen on a busy one.
    let (rounds, slack) = asked.map_or((ROUNDS, 3), |rounds: u32| (rounds, 1));
    let directory = Directory::create("failover")?;
    let playground = Playground::start_small(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let ledger: Arc<Ledger> = Arc::default();
    let chunkservers = [Fault::ChunkserverKilled, Fault::ChunkserverSilent, Fault::HostDead];
    for fault in chunkservers.into_iter().chain([Fault::MdsKilled]) {
        let mut waits = Vec::new();
        for _ in 0..rounds {
            waits.push(longest_wait(&playground, &volume, &ledger, fault).await?);
        }
        waits.sort_unstable();
        println!("{fault:?}: {waits:?}");
        let most = fault.wait_promised() * slack;
        ensure!(waits.iter().all(|wait| *wait < most), "{fault:?}, at most {most:?}: {waits:?}");
    }
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}
