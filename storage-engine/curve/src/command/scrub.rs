//! `curve scrub`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Subcommand;
use curve_api::proto::{
    Comparison, CopysetScrub, EndedScrub, ReplicaScrub, RunningScrub, ScrubReport, Scrubs,
};
use curve_client::MdsClient;
use curve_report::text::{id_text, time_text};
use curve_types::{ByteSize, ParseDurationError, parse_duration};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};
use crate::progress;

/// Polling interval of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve scrub start --volume data --wait
  curve scrub status")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a scrub now, ahead of periodic scrubs and regardless of the schedule.
    #[command(after_help = "Example:
  curve scrub start                  # everything
  curve scrub start --volume data --wait")]
    Start {
        /// Scrub only the copysets that store this volume, including their blocks of other volumes.
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
        /// Wait for the scrub to finish and print the results.
        #[arg(long)]
        wait: bool,
    },
    /// Show each copyset's scrub progress and the results of its last scrub.
    #[command(after_help = "Example:
  curve scrub status -o json | jq '.copysets[] | select(.last.replicas == \"differ\")'")]
    Status {
        /// Show only the copysets that store this volume.
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
    },
    /// Restrict scrubs to time windows. Without a schedule they run at any time, at a low rate.
    #[command(after_help = "Example:
  curve scrub schedule '0 1 * * *' --window 5h     # every night from 01:00 UTC
  curve scrub schedule --always")]
    Schedule {
        /// Start of each window as a cron expression in UTC: MINUTE HOUR DAY MONTH WEEKDAY.
        #[arg(required_unless_present = "always", requires = "window")]
        cron: Option<String>,
        /// Length of each window, such as 30m, 5h or 1d.
        #[arg(long, value_name = "TIME", value_parser = parse_window)]
        window: Option<u64>,
        /// Remove the schedule and allow scrubs at any time.
        #[arg(long, conflicts_with_all = ["cron", "window"])]
        always: bool,
    },
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, mut verb } = args;
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        if let Verb::Start { volume: Some(name), .. } | Verb::Status { volume: Some(name) } =
            &mut verb
        {
            *name = crate::claim_names::volume(&mds, name).await?;
        }
        let print = |scrubs: Scrubs| {
            output::print(output.output, || scrubs_json(&scrubs), || scrubs_text(&scrubs))
        };
        match verb {
            Verb::Start { volume, wait } => {
                let copysets = mds.start_scrub(volume.as_deref()).await?;
                ensure!(!copysets.is_empty(), "there is no copyset to scrub yet");
                if wait {
                    let ended = wait_for_end(&mds, volume.as_deref(), |_| true, async |_| Ok(()));
                    print(ended.await?)?;
                }
            }
            Verb::Status { volume } => print(mds.scrubs(volume.as_deref()).await?)?,
            Verb::Schedule { cron, window, always: _ } => {
                let (cron, window) = (cron.unwrap_or_default(), window.unwrap_or_default());
                mds.set_scrub_schedule(&cron, window).await?;
            }
        }
        Ok(())
    })
}

/// Parses a window length into seconds. The MDS checks its range.
fn parse_window(text: &str) -> Result<u64, ParseDurationError> {
    parse_duration(text, 1..=u64::MAX).map(|window| window.as_secs())
}

/// Whether a requested scrub of the copyset has yet to end.
pub fn is_requested(scrub: &CopysetScrub) -> bool {
    scrub.requested || scrub.running.as_ref().is_some_and(|running| running.requested)
}

/// Waits for the requested scrubs of the wanted copysets, unless `can_end` fails meanwhile.
pub async fn wait_for_end(
    mds: &MdsClient,
    volume: Option<&str>,
    is_wanted: impl Fn(&CopysetScrub) -> bool,
    mut can_end: impl AsyncFnMut(&Scrubs) -> Result<()>,
) -> Result<Scrubs> {
    let bar = progress::percent("scrub");
    loop {
        let mut scrubs = mds.scrubs(volume).await?;
        scrubs.copysets.retain(&is_wanted);
        let left: Vec<_> = scrubs.copysets.iter().filter(|scrub| is_requested(scrub)).collect();
        let (all, running) =
            (scrubs.copysets.len(), left.iter().filter_map(|scrub| scrub.running.as_ref()));
        let done = all - left.len();
        bar.set_length(100 * all as u64);
        bar.set_position(100 * done as u64 + running.map(percent_read).sum::<u64>());
        bar.set_message(format!("{done} of {all} copysets"));
        if left.is_empty() {
            return Ok(scrubs);
        }
        can_end(&scrubs).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The scrub state of a copyset, as shown in tables and JSON.
fn state(scrubs: &Scrubs, scrub: &CopysetScrub) -> &'static str {
    match &scrub.running {
        Some(running) if scrubs.paused || !(running.requested || scrubs.open) => "held",
        Some(_) => "running",
        None if scrub.requested => "requested",
        None if scrub.due => "due",
        None => "idle",
    }
}

/// Percentage of chunks read, averaged over the replicas.
fn percent_read(running: &RunningScrub) -> u64 {
    let parts = running.replicas.iter().map(|replica| match replica.report {
        Some(report) if report.ended => 100,
        Some(report) => (report.chunks_read * 100).checked_div(report.chunks).unwrap_or(0),
        None => 0,
    });
    parts.sum::<u64>() / running.replicas.len().max(1) as u64
}

fn comparison(last: &EndedScrub) -> &'static str {
    match Comparison::try_from(last.comparison) {
        Ok(Comparison::Alike) => "alike",
        Ok(Comparison::Differ) => "differ",
        Ok(Comparison::Unknown) | Err(_) => "unknown",
    }
}

pub fn total(replicas: &[ReplicaScrub], of: impl Fn(ScrubReport) -> u64) -> u64 {
    replicas.iter().filter_map(|replica| replica.report).map(of).sum()
}

/// The blocks without an intact replica. Every replica counts each of them.
fn lost(replicas: &[ReplicaScrub]) -> u64 {
    replicas.iter().filter_map(|replica| Some(replica.report?.lost)).max().unwrap_or(0)
}

fn scrubs_text(scrubs: &Scrubs) -> String {
    let when = match (scrubs.schedule.is_empty(), scrubs.open) {
        (true, _) => "at any time, each copyset once a week".to_owned(),
        (false, open) => {
            let (schedule, hours) = (&scrubs.schedule, scrubs.window_secs as f64 / 3600.0);
            let now = if open { "open" } else { "closed" };
            format!("{schedule:?} (UTC), {hours:.1} h each, now {now}")
        }
    };
    let paused = if scrubs.paused { "; paused: curve scheduler resume scrub" } else { "" };
    let rows: Vec<_> = scrubs.copysets.iter().map(|scrub| row(scrubs, scrub)).collect();
    let head = [
        "COPYSET",
        "POOL",
        "STATE",
        "DONE",
        "LAST ENDED",
        "READ",
        "REPAIRED",
        "LOST",
        "UNREPAIRED",
        "REPLICAS",
    ];
    format!("scrubs run {when}{paused}\n{}", table(&head, &rows))
}

fn row(scrubs: &Scrubs, scrub: &CopysetScrub) -> Vec<String> {
    let done = scrub.running.as_ref().map(|running| format!("{} %", percent_read(running)));
    let mut row = vec![
        scrub.copyset.to_string(),
        scrub.pool.clone(),
        state(scrubs, scrub).to_owned(),
        done.unwrap_or_default(),
    ];
    match &scrub.last {
        None => row.extend(["never", "", "", "", "", ""].map(str::to_owned)),
        Some(last) => {
            let total = |of: fn(ScrubReport) -> u64| total(&last.replicas, of);
            row.push(time_text(last.ended_unix_ms));
            row.push(ByteSize(total(|report| report.bytes_read)).to_string());
            row.push(total(|report| report.repaired).to_string());
            row.push(lost(&last.replicas).to_string());
            row.push(total(|report| report.unrepaired).to_string());
            row.push(comparison(last).to_owned());
        }
    }
    row
}

pub fn scrubs_json(scrubs: &Scrubs) -> Value {
    let schedule = (!scrubs.schedule.is_empty())
        .then(|| json!({"cron": scrubs.schedule, "window_secs": scrubs.window_secs}));
    let copyset = |scrub: &CopysetScrub| {
        json!({
            "copyset": scrub.copyset,
            "pool": scrub.pool,
            "state": state(scrubs, scrub),
            "running": scrub.running.as_ref().map(running_json),
            "last": scrub.last.as_ref().map(last_json),
        })
    };
    json!({
        "schedule": schedule,
        "open": scrubs.open,
        "paused": scrubs.paused,
        "copysets": scrubs.copysets.iter().map(copyset).collect::<Vec<_>>(),
    })
}

fn running_json(running: &RunningScrub) -> Value {
    let replica = |replica: &ReplicaScrub| {
        let report = replica.report.unwrap_or_default();
        json!({
            "chunkserver": replica.name,
            "device_id": id_text(&replica.device_id),
            "chunks_read": report.chunks_read,
            "chunks": report.chunks,
            "bytes_read": report.bytes_read,
            "read": report.ended,
            "repaired": report.repaired,
            "lost": report.lost,
        })
    };
    json!({
        "began_unix_ms": running.began_unix_ms,
        "requested": running.requested,
        "percent": percent_read(running),
        "by_replica": running.replicas.iter().map(replica).collect::<Vec<_>>(),
    })
}

fn last_json(last: &EndedScrub) -> Value {
    let replica = |replica: &ReplicaScrub| {
        let report = replica.report.unwrap_or_default();
        let digest = report.digest.and_then(|digest| digest.value);
        json!({
            "chunkserver": replica.name,
            "device_id": id_text(&replica.device_id),
            "bytes_read": report.bytes_read,
            "repaired": report.repaired,
            "lost": report.lost,
            "unrepaired": report.unrepaired,
            "digest": digest.map(|digest| format!("{digest:016x}")),
        })
    };
    let total = |of: fn(ScrubReport) -> u64| total(&last.replicas, of);
    json!({
        "began_unix_ms": last.began_unix_ms,
        "ended_unix_ms": last.ended_unix_ms,
        "bytes_read": total(|report| report.bytes_read),
        "repaired": total(|report| report.repaired),
        "lost": lost(&last.replicas),
        "unrepaired": total(|report| report.unrepaired),
        "replicas": comparison(last),
        "log_index": last.index,
        "by_replica": last.replicas.iter().map(replica).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use curve_api::proto::TableDigest;

    fn replica(name: &str, report: ScrubReport) -> ReplicaScrub {
        ReplicaScrub { name: name.into(), report: Some(report), ..ReplicaScrub::default() }
    }

    #[test]
    fn the_status_shows_progress_and_results() {
        let half = ScrubReport { chunks: 10, chunks_read: 5, ..ScrubReport::default() };
        let whole = ScrubReport { ended: true, ..ScrubReport::default() };
        let replicas = vec![replica("a", half), replica("b", whole)];
        let running = RunningScrub { replicas, ..RunningScrub::default() };
        let digest = Some(TableDigest { index: 9, value: Some(0xab) });
        let found = ScrubReport { repaired: 2, bytes_read: 4 << 20, digest, ..whole };
        let last = EndedScrub {
            comparison: Comparison::Differ.into(),
            replicas: vec![replica("a", found)],
            ..EndedScrub::default()
        };
        let scrubs = Scrubs {
            schedule: "0 1 * * *".into(),
            window_secs: 5 * 3600,
            copysets: vec![
                CopysetScrub { copyset: 1, running: Some(running), ..CopysetScrub::default() },
                CopysetScrub { copyset: 2, due: true, last: Some(last), ..CopysetScrub::default() },
            ],
            ..Scrubs::default()
        };
        let text = scrubs_text(&scrubs);
        assert!(text.starts_with("scrubs run \"0 1 * * *\" (UTC), 5.0 h each, now closed\n"));
        assert!(text.contains("held   75 %  never"), "{text}");
        assert!(text.contains("4 MiB") && text.contains("differ\n"), "{text}");
        let json = scrubs_json(&scrubs);
        assert_eq!(json["copysets"][0]["running"]["percent"], 75);
        assert_eq!(json["copysets"][1]["last"]["repaired"], 2);
        assert_eq!(json["copysets"][1]["last"]["by_replica"][0]["digest"], "00000000000000ab");
        let open = Scrubs { open: true, paused: true, schedule: String::new(), ..scrubs };
        assert!(scrubs_text(&open).contains("any time, each copyset once a week; paused"));
    }

    #[test]
    fn a_window_has_a_unit() {
        assert_eq!(parse_window("5h"), Ok(18_000));
        assert_eq!(parse_window("1d"), Ok(86_400));
        assert_eq!(parse_window("1h 30m"), Ok(5400));
        for text in ["", "0", "5", "h", "-1h", "5y", "99999999999999999999h"] {
            let error = parse_window(text).expect_err(text).to_string();
            assert!(error.contains("such as 10m"), "{error}");
        }
    }
}
