//! `curve fs metadata-copies`.

use std::time::Duration;

use anyhow::{Error, Result, ensure};
use curve_api::file::now_ns;
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{CopySchedule, CopyStatus, FileSystem, MetadataCopy};
use curve_client::MdsClient;
use curve_report::text::time_text;
use curve_types::duration_text;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::consent::Consent;
use crate::output::{self, Format, table};

pub const POLL: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub struct Args {
    #[arg(value_parser = crate::claim_names::whole_file_system)]
    name: String,
    /// The time between copies, such as 1h, or `off`, which deletes all copies.
    #[arg(long, value_name = "DURATION")]
    every: Option<String>,
    /// The number of copies to keep. [default: 24, or 2 for a file system with a pool]
    #[arg(long, value_name = "NUMBER")]
    keep: Option<u32>,
    /// Make a copy now, and wait for it.
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(mds: &MdsClient, args: Args, format: Format) -> Result<()> {
    let Args { name, every, keep, now, consent } = args;
    let every = every.map(|text| CopySchedule::parse_interval("--every", &text));
    let every_secs = every.transpose().map_err(Error::msg)?;
    let mut found = mds.get_file_system(&*name).await?;
    let status = found.policy.as_ref().and_then(|policy| policy.copy_status.as_ref());
    ensure!(
        every_secs != Some(0)
            || !status.is_some_and(|it| it.has_lost_records)
            || consent.accept_data_loss,
        "{name} has lost records that only its metadata copies have, and `off` deletes those: \
         restore a copy first, or pass --accept-data-loss"
    );
    if every_secs.is_some() || keep.is_some() {
        let old = found.policy.as_ref().and_then(|policy| policy.copies);
        let old = old.unwrap_or_else(|| CopySchedule::default_for(!found.data_pool.is_empty()));
        let every_secs = every_secs.unwrap_or(old.every_secs);
        let schedule = CopySchedule { every_secs, keep: keep.unwrap_or(old.keep) };
        found = mds.change_policy(&found.id, Change::Copies(schedule)).await?;
    }
    if now {
        found = copy_now(mds, &found).await?;
    }
    output::print(format, || to_json(&found), || to_table(&found))
}

async fn copy_now(mds: &MdsClient, file_system: &FileSystem) -> Result<FileSystem> {
    let mut found = mds.change_policy(&file_system.id, Change::RequestCopy(true)).await?;
    let request = found.policy.as_ref().map_or(0, |policy| policy.copy_request);
    loop {
        let policy = found.policy.clone().unwrap_or_default();
        let is_same = found.id == file_system.id && policy.active_copies().is_some();
        ensure!(is_same, "{} has stopped making copies of its metadata", found.name);
        let status = policy.copy_status.unwrap_or_default();
        if status.request >= request {
            ensure!(status.error.is_empty(), "copy the metadata: {}", status.error);
            return Ok(found);
        }
        sleep(POLL).await;
        found = mds.get_file_system(&*file_system.name).await?;
    }
}

fn age_secs(copy: &MetadataCopy) -> u64 {
    ((now_ns() / 1_000_000).max(0) as u64).saturating_sub(copy.created_unix_ms) / 1000
}

/// The age of the last copy, or why there is none. Empty for a file system without a bucket.
pub fn age_text(file_system: &FileSystem) -> String {
    let policy = file_system.policy.clone().unwrap_or_default();
    if policy.is_displaced {
        return "read-only: taken over".to_owned();
    }
    match (&policy.restore, policy.last_copy()) {
        (Some(restore), _) if policy.is_read_only() => format!("read-only: {restore}"),
        (_, Some(last)) => match age_secs(last) {
            secs @ ..120 => format!("{secs}s ago"),
            secs => {
                format!("{} ago", duration_text(secs - secs % if secs < 7200 { 60 } else { 3600 }))
            }
        },
        _ if policy.active_copies().is_some() => "none yet".to_owned(),
        _ if file_system.bucket.is_some() => "off".to_owned(),
        _ => String::new(),
    }
}

pub fn to_json(file_system: &FileSystem) -> Value {
    let policy = file_system.policy.clone().unwrap_or_default();
    let schedule = policy.copies.filter(CopySchedule::is_on);
    let CopyStatus { last, count, error, .. } = policy.copy_status.unwrap_or_default();
    json!({
        "every_secs": schedule.map(|it| it.every_secs),
        "keep": schedule.map(|it| it.keep),
        "copies": count,
        "last": last.map(|last| json!({
            "number": last.number,
            "created": time_text(last.created_unix_ms),
            "age_secs": age_secs(&last),
        })),
        "error": Some(error).filter(|error| !error.is_empty()),
    })
}

fn to_table(file_system: &FileSystem) -> String {
    let policy = file_system.policy.clone().unwrap_or_default();
    let CopyStatus { last, count, error, .. } = policy.copy_status.unwrap_or_default();
    let row = vec![
        policy.copies.unwrap_or_default().to_string(),
        count.to_string(),
        last.map(|last| last.number.to_string()).unwrap_or_default(),
        age_text(file_system),
    ];
    let text = table(&["SCHEDULE", "COPIES", "LAST", "MADE"], &[row]);
    if error.is_empty() { text } else { format!("{text}\nThe last attempt failed: {error}\n") }
}
