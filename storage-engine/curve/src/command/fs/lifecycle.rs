//! `curve fs lifecycle`.

use std::collections::HashMap;

use anyhow::{Error, Result, ensure};
use curve_api::policy::RuleText;
use curve_api::proto::{Lifecycle, LifecycleRule, LifecycleRun, policy_change};
use curve_client::MdsClient;
use curve_fs::{Entry, Maintenance};
use curve_report::text::time_text;
use curve_types::{ByteSize, duration_text};
use futures::TryStreamExt;
use serde_json::{Value, json};

use super::{maintain, path_text};
use crate::command::tenant::parse_rate;
use crate::output::{self, Format, table};

#[derive(clap::Args)]
pub struct Args {
    #[arg(value_parser = crate::claim_names::whole_file_system)]
    name: String,
    /// Add a rule of this name, or replace it.
    #[arg(long, value_name = "NAME")]
    rule: Option<String>,
    /// Its files: an absolute path and all below it. `*` matches within a name.
    #[arg(long, requires = "rule")]
    path: Option<String>,
    /// Their age, such as 12h, 30d or 2w.
    #[arg(long, value_name = "AGE", requires = "rule", allow_hyphen_values = true)]
    after: Option<String>,
    /// Count the age from the last `modification` or `access`.
    #[arg(long, value_name = "EVENT", requires = "rule", default_value = "modification")]
    since: String,
    /// `move` their contents to the bucket, or `expire` them to the trash.
    #[arg(long, requires = "rule")]
    action: Option<String>,
    /// Remove a rule.
    #[arg(long, value_name = "NAME")]
    remove: Option<String>,
    /// Bytes per second of moves. [default: 32Mi]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Change nothing, and list what the given rule, or else all rules, would do now.
    #[arg(long, conflicts_with = "run")]
    dry_run: bool,
    /// Apply the rules now, in this process, instead of waiting for the cluster.
    #[arg(long)]
    run: bool,
}

impl Args {
    fn edit(&self, mut lifecycle: Lifecycle) -> Result<Lifecycle> {
        let rules = &mut lifecycle.rules;
        if let Some(name) = &self.remove {
            ensure!(rules.iter().any(|rule| rule.name == *name), "rule {name:?} does not exist");
            rules.retain(|rule| rule.name != *name);
        }
        if let Some(name) = &self.rule {
            let [path, after, action] = [&self.path, &self.after, &self.action]
                .map(|text| text.as_deref().unwrap_or_default());
            rules.retain(|rule| rule.name != *name && !self.dry_run);
            rules.push(
                RuleText { name, path, after, since: &self.since, action }
                    .parse()
                    .map_err(Error::msg)?,
            );
        }
        ensure!(
            self.rate != Some(0),
            "--rate is unlimited: expected bytes per second, such as 1Gi"
        );
        lifecycle.bytes_per_second = self.rate.unwrap_or(lifecycle.bytes_per_second);
        Ok(lifecycle)
    }
}

pub async fn run(mds: &MdsClient, args: Args, format: Format) -> Result<()> {
    let found = mds.get_file_system(&*args.name).await?;
    let policy = found.policy.unwrap_or_default();
    let (old, mut last_run) = (policy.lifecycle.unwrap_or_default(), policy.last_run);
    let lifecycle = args.edit(old.clone())?;
    lifecycle
        .validate(found.bucket.is_some() && !found.data_pool.is_empty())
        .map_err(Error::msg)?;
    if args.dry_run {
        return maintain(mds, &args.name, async |fs| preview(fs, &lifecycle.rules, format).await)
            .await;
    }
    if lifecycle != old {
        mds.change_policy(&found.id, policy_change::Kind::Lifecycle(lifecycle.clone())).await?;
        last_run = None;
    }
    if args.run {
        last_run = Some(
            maintain(mds, &args.name, async |fs| Ok(fs.run_lifecycle(&lifecycle).await)).await?,
        );
    }
    let last_run = last_run.as_ref();
    output::print(format, || to_json(&lifecycle, last_run), || to_text(&lifecycle, last_run))?;
    ensure!(!args.run || last_run.is_some_and(|run| run.error.is_empty()), "the run had errors");
    Ok(())
}

async fn preview(fs: &Maintenance, rules: &[LifecycleRule], format: Format) -> Result<()> {
    let mut due: Vec<(Entry, LifecycleRule)> = fs.due_files(rules).try_collect().await?;
    due.sort_by(|(a, _), (b, _)| a.path.cmp(&b.path));
    let to_json = |(file, rule): &(Entry, LifecycleRule)| {
        let (path, bytes) = (file.path.to_string_lossy(), file.attributes.size);
        json!({"rule": rule.name, "action": rule.action(), "bytes": bytes, "path": path})
    };
    let row = |(file, rule): &(Entry, LifecycleRule)| {
        vec![
            rule.name.clone(),
            rule.action().to_owned(),
            ByteSize(file.attributes.size).to_string(),
            path_text(&file.path),
        ]
    };
    // The hard links of a file count once.
    let sizes: HashMap<_, _> =
        due.iter().map(|(file, _)| (file.ino(), file.attributes.size)).collect();
    let total = ByteSize(sizes.into_values().fold(0, u64::saturating_add));
    output::print(
        format,
        || due.iter().map(to_json).collect(),
        || {
            table(&["RULE", "ACTION", "SIZE", "PATH"], &Vec::from_iter(due.iter().map(row)))
                + &format!("{} files, {total}; nothing was changed\n", due.len())
        },
    )
}

fn to_json(lifecycle: &Lifecycle, last_run: Option<&LifecycleRun>) -> Value {
    let rules = lifecycle.rules.iter().map(|rule| {
        json!({
            "name": rule.name,
            "path": rule.path,
            "after_secs": rule.after_secs,
            "since": rule.since(),
            "action": rule.action(),
        })
    });
    let last_run = last_run.map(|run| {
        json!({
            "ended": time_text(run.ended_unix_ms),
            "moved_files": run.moved_files,
            "moved_bytes": run.moved_bytes,
            "expired_files": run.expired_files,
            "failed_files": run.failed_files,
            "error": run.error,
        })
    });
    json!({"rules": Value::from_iter(rules), "rate": lifecycle.move_rate(), "last_run": last_run})
}

fn to_text(lifecycle: &Lifecycle, last_run: Option<&LifecycleRun>) -> String {
    let rows = lifecycle.rules.iter().map(|rule| {
        [&rule.name, rule.action(), &duration_text(rule.after_secs), rule.since(), &rule.path]
            .map(str::to_owned)
            .to_vec()
    });
    let last_run =
        last_run.map(|run| format!("last run {}: {run}\n", time_text(run.ended_unix_ms)));
    table(&["RULE", "ACTION", "AFTER", "SINCE", "PATH"], &Vec::from_iter(rows))
        + &last_run.unwrap_or_default()
}
