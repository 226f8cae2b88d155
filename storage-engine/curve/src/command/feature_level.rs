//! `curve feature-level`, and the versions that `curve status` shows.

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use curve_api::feature_level::FLOOR_REMEDY;
use curve_api::proto::{FeatureStatus, MemberBuild};
use curve_client::MdsClient;
use curve_wire::terminal::escape_line;
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve feature-level hold       # before an upgrade: a rollback stays possible
  curve feature-level release    # once the new version has proved itself")]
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
    /// Show the feature level and the version of every server and client.
    #[command(after_help = "Example:
  curve feature-level show -o json | jq .level")]
    Show,
    /// Prevent the feature level from rising.
    #[command(after_help = "Example:
  curve feature-level hold")]
    Hold {
        /// The highest level to allow. [default: the current one]
        level: Option<u32>,
    },
    /// Let the level rise once every server and client supports the next one. A raised level cannot
    /// be lowered.
    #[command(after_help = "Example:
  curve feature-level release")]
    Release,
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output: OutputArgs { output: format }, verb } = args;
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        match verb {
            Verb::Show => {
                let status = features(&mds).await?;
                output::print(format, || to_json(&status), || to_text(&status))
            }
            Verb::Hold { level } => {
                let level = hold(&mds, level).await?;
                let text = || format!("the feature level is held at {level}\n");
                output::print(format, || json!({"hold": level}), text)
            }
            Verb::Release => {
                // A hold on any one MDS would remain in force.
                mds.hold_feature_level(None).await.into_iter().collect::<Result<(), _>>()?;
                let text = || "the feature level will rise once all members support it\n".into();
                output::print(format, || json!({"hold": null}), text)
            }
        }
    })
}

async fn features(mds: &MdsClient) -> Result<FeatureStatus> {
    let features = mds.status().await?.features;
    features.with_context(|| format!("the MDS leader reports no feature level: {FLOOR_REMEDY}"))
}

/// Returns the level that is held.
async fn hold(mds: &MdsClient, level: Option<u32>) -> Result<u32> {
    let FeatureStatus { level: current, supported, .. } = features(mds).await?;
    let level = level.unwrap_or(current);
    ensure!(
        (current..=supported).contains(&level),
        "LEVEL is {level}: expected {current} (the current level, which cannot be lowered) to \
         {supported}"
    );
    let (mut is_held, mut errors) = (false, Vec::new());
    for result in mds.hold_feature_level(Some(level)).await {
        match result {
            Ok(()) => is_held = true,
            Err(error) => errors.push(error),
        }
    }
    // One MDS is enough: the level rises only while every MDS agrees.
    if !is_held && let Some(error) = errors.pop() {
        return Err(error.into());
    }
    for error in errors {
        eprintln!("warning: {error}");
    }
    let reached = features(mds).await?.level;
    ensure!(reached <= level, "the feature level rose to {reached} before the hold took effect");
    Ok(level)
}

/// Two lines for `curve status`.
pub fn summary(status: &FeatureStatus) -> String {
    let counts = status.version_counts().into_iter();
    let counts = counts.map(|((role, version), count)| format!("{role} {version} ({count})"));
    let versions = escape_line(&counts.collect::<Vec<_>>().join(", "));
    format!("versions   {versions}\n{}", level_line(status))
}

fn level_line(status: &FeatureStatus) -> String {
    let FeatureStatus { level, supported, hold, blocked_by, .. } = status;
    let line = format!("features   level {level} of {supported}");
    match hold {
        _ if !blocked_by.is_empty() => format!("{line}: {}", escape_line(blocked_by)),
        Some(hold) => format!("{line}: held at level {hold}"),
        None => line,
    }
}

fn to_text(status: &FeatureStatus) -> String {
    let row = |MemberBuild { role, name, build }: &MemberBuild| {
        let (version, level) = match build {
            Some(build) => (build.version.clone(), build.feature_level.to_string()),
            None => ("unknown".to_owned(), "unknown".to_owned()),
        };
        vec![role.clone(), name.clone(), version, level]
    };
    let rows: Vec<_> = status.members.iter().map(row).collect();
    format!("{}\n{}", level_line(status), table(&["ROLE", "NAME", "VERSION", "SUPPORTS"], &rows))
}

pub fn to_json(status: &FeatureStatus) -> Value {
    let member = |MemberBuild { role, name, build }: &MemberBuild| {
        json!({
            "role": role,
            "name": name,
            "version": build.as_ref().map(|build| &build.version),
            "supported": build.as_ref().map(|build| build.feature_level),
        })
    };
    json!({
        "level": status.level,
        "supported": status.supported,
        "hold": status.hold,
        "blocked_by": status.blocked_by,
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
    })
}
