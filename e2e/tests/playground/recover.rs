//! Forced recovery of copysets from the last replica, after two of three disks are lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::wait;
use serde_json::Value;

const CONSENT: &str = "--accept-data-loss";

fn copysets(playground: &Playground) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&playground.curve(&["copyset", "list", "-o", "json"])?)?)
}

/// The error of a `curve copyset recover` that must fail.
fn refusal(playground: &Playground, args: &[&str]) -> Result<String> {
    let refused = playground.curve(&[&["copyset", "recover"], args].concat()).err();
    Ok(refused.with_context(|| format!("a recovery with {args:?} has succeeded"))?.to_string())
}

/// Writes to a volume, and waits until every replica has the data.
async fn start_with_data(directory: &Directory) -> Result<(Playground, Arc<Ledger>)> {
    let playground = Playground::start(directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    volume.close();
    tokio::task::block_in_place(|| {
        // Writes need only a quorum, so the replica that will survive may lag.
        playground.wait_healthy()?;
        // The scrub completes only when all replicas have applied the same log index.
        playground.curve(&["scrub", "start", "--volume", "data", "--wait"])
    })?;
    Ok((playground, ledger))
}

/// A copyset is unavailable as soon as it has no leader. It can be recovered only once the MDS has
/// noticed that both other servers are down.
fn wait_recoverable(playground: &Playground, survivor: &str) -> Result<()> {
    wait::until("all copysets to be unavailable", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let lost = status["copysets_unavailable"] == 8;
        lost.then_some(()).ok_or_else(|| status["messages"].to_string())
    })?;
    wait::until("all copysets to have the survivor", || {
        let copysets = copysets(playground).map_err(|error| format!("{error:#}"))?;
        let other = copysets.iter().find(|copyset| copyset["survivor"] != survivor);
        other.map_or(Ok(()), |copyset| Err(copyset.to_string()))
    })
}

#[test]
fn copysets_without_a_quorum_are_recovered_only_with_consent() -> Result<()> {
    let directory = Directory::create("recover")?;
    let playground = Playground::start(&directory, &["--device-size", "256Mi", "--mds", "1"])?;
    refusal(&playground, &["1", CONSENT]).context("the copyset is healthy")?;
    let lost = ["chunkserver-1", "chunkserver-2"];
    for name in lost {
        let device = playground.dir().join(name).join("device");
        std::fs::remove_file(device).context("remove a device")?;
    }
    playground.kill_children(&lost)?;
    wait_recoverable(&playground, "chunkserver-0")?;
    let warning = refusal(&playground, &["--all"])?;
    ensure!(warning.contains("recovered from chunkserver-0;"), "{warning}");
    playground.curve(&["copyset", "recover", "--all", CONSENT])?;
    directory.bash("holds '.copysets_unavailable == 0' status")?;
    playground.stop()
}

fn wait_for_servers_up(playground: &Playground, count: usize) -> Result<()> {
    wait::until("the MDS to notice which servers run", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let servers = status["devices"].as_array().into_iter().flatten();
        let up = servers.filter(|server| server["up"] == true).count();
        (up == count).then_some(()).ok_or_else(|| format!("{up} are up"))
    })
}

/// Starts the recovery of all copysets, and freezes the survivor before it has new replicas.
fn interrupt_recovery(playground: &Playground, survivor: &str) -> Result<Frozen> {
    wait_recoverable(playground, survivor)?;
    // Unlike the command, this does not wait for the takeover.
    let recovery = async {
        let mds = playground.mds()?;
        let ids = mds.list_copysets().await?.iter().map(|copyset| copyset.id).collect();
        anyhow::Ok(mds.recover_copysets(ids, None).await?)
    };
    tokio::runtime::Handle::current().block_on(recovery)?;
    let frozen = playground.freeze_child(survivor)?;
    wait_for_servers_up(playground, 0)?;
    Ok(frozen)
}

/// Restarts a server, and checks that it has suspended all of its replicas.
fn restart_suspended(playground: &Playground, name: &str) -> Result<()> {
    playground.kill_child(name)?;
    let log = playground.wait_started(name, 2)?;
    let suspended = log.matches("suspending a replica").count();
    ensure!(suspended == 8, "{name} has suspended {suspended} replicas");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: one minute"]
async fn a_discarded_replica_has_the_writes_that_a_lost_survivor_never_received() -> Result<()> {
    let directory = Directory::create("recover-from")?;
    let (playground, ledger) = start_with_data(&directory).await?;
    let lagging = playground.freeze_child("chunkserver-0")?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, ledger, false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    volume.close();
    tokio::task::block_in_place(|| -> Result<()> {
        let away = ["chunkserver-1", "chunkserver-2"];
        let _frozen = [playground.freeze_child(away[0])?, playground.freeze_child(away[1])?];
        // A new process does not find the missed entries in its sockets.
        playground.kill_child("chunkserver-0")?;
        drop(lagging);
        let _survivor = interrupt_recovery(&playground, "chunkserver-0")?;
        away.iter().try_for_each(|name| restart_suspended(&playground, name))?;
        wait_for_servers_up(&playground, 2)?;
        let refusal = refusal(&playground, &["--all", CONSENT])?;
        ensure!(refusal.contains("pass --from chunkserver-"), "{refusal}");
        // Both have every acknowledged write, but one can have a further entry.
        for name in away {
            if copysets(&playground)?.iter().any(|copyset| copyset["candidates"][0] == name) {
                directory.bash(&format!("$CURVE copyset recover --all --from {name} {CONSENT}"))?;
            }
        }
        playground.kill_child("chunkserver-0")?;
        playground.wait_healthy().map(drop)
    })?;
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn suspended_replicas_are_rebuilt_once_the_survivor_has_taken_over() -> Result<()> {
    let directory = Directory::create("recover-return")?;
    let (playground, ledger) = start_with_data(&directory).await?;
    tokio::task::block_in_place(|| -> Result<()> {
        let away = ["chunkserver-1", "chunkserver-2"];
        let _frozen = [playground.freeze_child(away[0])?, playground.freeze_child(away[1])?];
        let survivor = interrupt_recovery(&playground, "chunkserver-0")?;
        away.iter().try_for_each(|name| restart_suspended(&playground, name))?;
        drop(survivor);
        playground.wait_healthy().map(drop)
    })?;
    let volume = open(&playground).await?;
    playground.kill_child("chunkserver-0")?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}

/// Unlike `Playground::wait_healthy`, this tolerates paused schedulers and a ninth copyset.
fn wait_for_eight_healthy(playground: &Playground) -> Result<()> {
    wait::until("eight healthy copysets", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        (status["copysets_whole"] == 8).then_some(()).ok_or_else(|| status["messages"].to_string())
    })
}

/// Has a copyset split while chunkserver-0 is frozen, and then loses its other two replicas.
/// Returns the ids of both halves.
fn miss_a_split(directory: &Directory, playground: &Playground) -> Result<(String, String)> {
    wait_for_servers_up(playground, 4)?;
    // A new disk counts towards splits once it has been up for the out timeout.
    std::thread::sleep(Duration::from_secs(6));
    wait_for_eight_healthy(playground)?;
    let _frozen = playground.freeze_child("chunkserver-0")?;
    // The split begins before the MDS notices the freeze.
    playground.curve(&["scheduler", "resume", "balance"])?;
    directory.bash("soon holds 'length == 9' copyset list")?;
    playground.curve(&["scheduler", "pause", "balance"])?;
    for name in ["chunkserver-1", "chunkserver-2"] {
        let device = playground.dir().join(name).join("device");
        std::fs::remove_file(device).context("remove a device")?;
    }
    playground.kill_children(&["chunkserver-0", "chunkserver-1", "chunkserver-2"])?;
    playground.curve(&["scheduler", "resume", "repair"])?;
    directory.bash(r#"soon holds 'all(.[:8][]; .survivor == "chunkserver-0")' copyset list"#)?;
    wait::until("the new half to have a source", || {
        let child = copysets(playground).map_err(|error| format!("{error:#}"))?.remove(8);
        let ids = (child["source_copyset"].to_string(), child["id"].to_string());
        child["source_copyset"].is_number().then_some(ids).ok_or_else(|| child.to_string())
    })
}

/// Checks that `recover` brings back the data of both halves of a split that the survivor missed.
async fn recover_a_missed_split(
    name: &str,
    recover: impl FnOnce(&Playground, &str, &str) -> Result<()>,
) -> Result<()> {
    let directory = Directory::create(name)?;
    let (playground, ledger) = start_with_data(&directory).await?;
    let playground = tokio::task::block_in_place(|| -> Result<Playground> {
        playground.curve(&["scheduler", "pause", "balance", "leaders", "repair"])?;
        playground.stop()?;
        let args = ["--chunkservers", "4", "--device-size", "1Gi", "--out-after-secs", "5"];
        let playground = Playground::start(&directory, &args)?;
        let (parent, child) = miss_a_split(&directory, &playground)?;
        recover(&playground, &parent, &child)?;
        let available = copysets(&playground)?.iter().all(|it| it["health"] != "error");
        ensure!(available, "the command has returned too early");
        playground.curve(&["scheduler", "resume", "balance", "leaders"])?;
        playground.wait_healthy()?;
        Ok(playground)
    })?;
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    let mut load = Load::start(&volume, ledger, false);
    playground.kill_child("chunkserver-0")?;
    load.progress(200).await?;
    verify(&volume, &*load.finish().await?).await?;
    volume.close();
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: one minute"]
async fn both_halves_of_a_split_are_recovered_from_a_replica_that_has_missed_it() -> Result<()> {
    recover_a_missed_split("recover-split", |playground, parent, child| {
        let warning = refusal(playground, &["--all"])?;
        ensure!(warning.contains(&format!("skipped: copyset {child} has no running")), "{warning}");
        let warning = refusal(playground, &["--all", "--from-source", child])?;
        let expected = format!("copyset {child} would be recovered from copyset {parent},");
        ensure!(warning.contains(&expected), "{warning}");
        playground
            .curve(&["copyset", "recover", "--all", "--from-source", child, CONSENT])
            .map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_missed_split_is_repeated_after_its_parent_has_been_rebuilt() -> Result<()> {
    recover_a_missed_split("recover-split-late", |playground, parent, child| {
        let refusal = refusal(playground, &["--from-source", child, CONSENT])?;
        ensure!(refusal.contains(&format!("recover copyset {parent} too")), "{refusal}");
        playground
            .curve(&["copyset", "recover", "1", "2", "3", "4", "5", "6", "7", "8", CONSENT])?;
        wait_for_eight_healthy(playground)?;
        playground.curve(&["copyset", "recover", "--from-source", child, CONSENT]).map(drop)
    })
    .await
}
