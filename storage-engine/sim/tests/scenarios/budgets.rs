//! Budgets for the events per request, so that new features cannot slow down the block path
//! unnoticed. Each is at most 10 % above its count. Lower a budget when a change lowers its count.

use anyhow::Result;
use curve_client::BlockDevice;
use curve_client::pattern::fill;
use curve_sim::{CHUNKSERVERS, Scenario, Stage};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::BLOCK_SIZE;
use tokio::time::{Instant, sleep};

const REQUESTS: u64 = 500;
const EVENTS: [&str; 4] = ["allocations", "messages", "wake-ups", "disk operations"];
const SERVERS: &[Name] = CHUNKSERVERS.split_at(3).0;

/// The `EVENTS` of the client, and then those of all chunkservers together.
type Counts = [[f64; 4]; 2];

async fn counts(stage: &Stage) -> Counts {
    let mut counts = Counts::default();
    for &name in [script::HOST].iter().chain(SERVERS) {
        let is_server = name != script::HOST;
        let work = script::with_hosts(move |hosts| hosts.work(name)).await;
        let on_disk =
            if is_server { stage.disk(name).operations() + stage.disk(name).reads() } else { 0 };
        let events = [work.allocations, work.messages, work.wake_ups, on_disk];
        for (sum, count) in counts[usize::from(is_server)].iter_mut().zip(events) {
            *sum += count as f64;
        }
    }
    counts
}

/// Subtracts the events of an equally long rest, such as heartbeats.
async fn assert_within(
    budgets: Counts,
    stage: &Stage,
    request: impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    // Opens the connections, and lets the first scrub end.
    request(0).await?;
    sleep(std::time::Duration::from_secs(30)).await;
    let (before, started) = (counts(stage).await, Instant::now());
    for number in 0..REQUESTS {
        request(number).await?;
    }
    let (busy_for, after_work) = (started.elapsed(), counts(stage).await);
    sleep(busy_for).await;
    let after_rest = counts(stage).await;
    let mut exceeded = Vec::new();
    for (side, process) in ["client", "chunkservers"].into_iter().enumerate() {
        for (event, name) in EVENTS.into_iter().enumerate() {
            let [before, worked, rested] =
                [before, after_work, after_rest].map(|it| it[side][event]);
            let count = ((worked - before) - (rested - worked)) / REQUESTS as f64;
            println!("{process}, {name}: {count:.2} of {}", budgets[side][event]);
            exceeded.extend((count > budgets[side][event]).then_some((process, name)));
        }
    }
    assert_eq!(exceeded, [], "over budget");
    Ok(())
}

#[test]
fn a_write_stays_within_its_budget() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", 4 << 20).await?;
        let data = fill(0, 5, 1);
        let write = async |at| Ok(volume.write(at * BLOCK_SIZE, data.clone()).await?);
        assert_within([[15.0, 2.1, 1.1, 0.0], [285.0, 7.5, 7.7, 10.0]], stage, write).await
    });
}

#[test]
fn a_read_stays_within_its_budget() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", 4 << 20).await?;
        volume.write(0, fill(0, REQUESTS, 1)).await?;
        let read =
            async |at| Ok(volume.read(at * BLOCK_SIZE, BLOCK_SIZE as u32).await.map(drop)?);
        assert_within([[12.9, 1.1, 1.1, 0.0], [19.0, 1.1, 1.1, 1.1]], stage, read).await
    });
}
