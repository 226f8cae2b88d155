//! Adding chunkservers splits copysets and rebalances replicas while a volume is under load.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Splits before the first kill, to measure the latency that splits alone add.
const UNDISTURBED: u64 = 4;
/// Maximum write latency during a split on a busy machine: the new copyset elects its first leader,
/// and the client must find it.
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn copysets_are_split_for_new_chunkservers_under_load_and_through_kills() -> Result<()> {
    let directory = Directory::create("split")?;
    let mut playground = Playground::start(&directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let ledger: Arc<Ledger> = Arc::default();
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, ledger.clone(), false);
    load.progress(500).await?;
    load.finish().await?;
    volume.close();
    playground.stop()?;

    playground = Playground::start(&directory, &["--chunkservers", "6", "--device-size", "1Gi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start_paced(&volume, ledger.clone());
    let copysets = |playground: &Playground| -> Result<u64> {
        let status = playground.status()?;
        let of = |field: &str| status[field].as_u64().with_context(|| format!("no {field}"));
        Ok(of("copysets_whole")? + of("copysets_degraded")? + of("copysets_unavailable")?)
    };
    let before = copysets(&playground)?;
    load.progress(100).await?;
    println!("slowest write before the splits: {:?}", load.take_slowest());
    let deadline = Instant::now() + wait::deadline();
    let mut killed = 0;
    loop {
        let now = tokio::task::block_in_place(|| copysets(&playground))?;
        if now >= before + UNDISTURBED && killed == 0 {
            let pause = load.take_slowest();
            println!("slowest write during {} splits: {pause:?}", now - before);
            ensure!(pause < PAUSE_MAX, "a split held up a write for {pause:?}");
        }
        // Kills each of the original chunkservers while splits are in progress.
        if now >= before + UNDISTURBED && killed < 3 {
            playground.kill_child(&format!("chunkserver-{killed}"))?;
            killed += 1;
        }
        if now >= 2 * before {
            break;
        }
        ensure!(Instant::now() < deadline, "{now} copysets, {before} before");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    load.progress(500).await?;
    tokio::task::block_in_place(|| playground.wait_healthy())?;
    let ledger = load.finish().await?;
    verify(&volume, &ledger).await?;
    volume.close();
    // The data also survives a restart of all processes.
    playground.kill_all()?;
    playground = Playground::start(&directory, &[])?;
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    playground.stop()
}
