//! `curve volume snapshot`: names are `VOLUME@SNAPSHOT` everywhere.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use curve_api::proto;
use curve_client::{MdsClient, Volume, VolumeBy};
use curve_report::text::{id_text, time_text};
use curve_types::{ByteSize, VolumeId};
use serde_json::{Value, json};

use super::find;
use crate::claim_names::{self, Labels, Prefer};
use crate::consent::Consent;
use crate::node_name;
use crate::output::{self, Format, table};

/// `VOLUME@SNAPSHOT`. Until it is resolved, `volume` may be a claim, or a VolumeSnapshot without `name`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotName {
    pub volume: String,
    pub name: String,
}

impl FromStr for SnapshotName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('@') {
            Some((volume, name)) if !volume.is_empty() && !name.is_empty() => {
                Ok(Self { volume: volume.to_owned(), name: name.to_owned() })
            }
            None if text.contains('/') => Ok(Self { volume: text.to_owned(), name: String::new() }),
            _ => Err(
                "expected VOLUME@SNAPSHOT, for example data@nightly, or NAMESPACE/VOLUME_SNAPSHOT",
            ),
        }
    }
}

impl SnapshotName {
    /// Replaces Kubernetes' names with the cluster's.
    pub async fn resolve(&mut self, mds: &MdsClient) -> Result<()> {
        let text = self.to_string();
        let found = claim_names::block(mds, text.trim_end_matches('@'), Prefer::Snapshot).await?;
        let claim = &self.volume;
        self.name = found
            .snapshot
            .with_context(|| format!("{claim} is a claim: expected {claim}@SNAPSHOT"))?;
        self.volume = found.volume;
        Ok(())
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

#[derive(Subcommand)]
pub enum Verb {
    /// Snapshot one or more volumes at the same point in time, briefly pausing their writes.
    #[command(after_help = "Example:
  curve volume snapshot create data@$(date +%F)
  curve volume snapshot create db@before-upgrade wal@before-upgrade")]
    Create {
        #[arg(required = true, value_name = "VOLUME@SNAPSHOT")]
        snapshots: Vec<SnapshotName>,
        /// If the snapshots exist, show them instead of failing. They keep their earlier data.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the snapshots of one volume or of all volumes, and what deleting each one would free.
    #[command(after_help = "Example:
  curve volume snapshot list data
  curve volume snapshot list -o json | jq -r .[].name")]
    List { volume: Option<String> },
    /// List a snapshot's allocated byte ranges, or the ranges changed since another snapshot of the
    /// same volume. The list may include unchanged ranges, but never omits a changed one.
    #[command(after_help = "Example:
  curve volume snapshot changes data@tuesday --since data@monday")]
    Changes {
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        snapshot: SnapshotName,
        /// Base snapshot to compare with.
        #[arg(long, value_name = "VOLUME@SNAPSHOT")]
        since: Option<SnapshotName>,
    },
    /// Delete a snapshot, but not its clones. Succeeds if it does not exist.
    #[command(after_help = "Example:
  curve volume snapshot delete data@nightly")]
    Delete {
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        snapshot: SnapshotName,
        #[command(flatten)]
        consent: Consent,
    },
}

pub async fn run(mut verb: Verb, format: Format, mds: &MdsClient) -> Result<()> {
    let names = match &mut verb {
        Verb::Create { snapshots, .. } => snapshots.iter_mut().collect(),
        Verb::Changes { snapshot, since } => [snapshot].into_iter().chain(since).collect(),
        Verb::Delete { snapshot, .. } => vec![snapshot],
        Verb::List { .. } => Vec::new(),
    };
    for name in names {
        name.resolve(mds).await?;
    }
    match verb {
        Verb::Create { snapshots, if_not_exists } => {
            for snapshot in snapshots.iter().filter(|_| !if_not_exists) {
                // The request itself is idempotent, so that it can be repeated after a lost reply.
                if let Some(found) = find(mds, &snapshot.to_string()).await?.filter(is_ready) {
                    bail!(snapshot_exists(&found.name, found.created_unix_ms));
                }
            }
            let wanted = snapshots.into_iter();
            let wanted = wanted.map(|wanted| (VolumeBy::from(&*wanted.volume), wanted.name));
            print(format, mds, &mds.create_snapshots(wanted).await?).await
        }
        Verb::List { volume: None } => print(format, mds, &mds.all_snapshots(None).await?).await,
        Verb::List { volume: Some(volume) } => {
            let volume = VolumeBy::Name(claim_names::volume(mds, &volume).await?);
            print(format, mds, &mds.all_snapshots(Some(volume)).await?).await
        }
        Verb::Changes { snapshot, since } => changes(format, mds, snapshot, since).await,
        Verb::Delete { snapshot, consent } => {
            Ok(consent.client(mds).delete_volume(&*snapshot.to_string()).await?)
        }
    }
}

/// The refusal to take a snapshot whose name is in use.
pub fn snapshot_exists(name: &str, created_unix_ms: u64) -> String {
    format!(
        "snapshot {name:?} exists already, with the data of {}: choose another name, delete it, or \
         pass --if-not-exists",
        time_text(created_unix_ms)
    )
}

async fn changes(
    format: Format,
    mds: &MdsClient,
    snapshot: SnapshotName,
    since: Option<SnapshotName>,
) -> Result<()> {
    let found = mds.get_volume(&*snapshot.to_string()).await?;
    let base = match &since {
        None => None,
        Some(since) => {
            let base = mds.get_volume(&*since.to_string()).await?;
            let of = |found: &proto::Volume| found.snapshot.as_ref().map(|s| s.volume_id.clone());
            ensure!(of(&found) == of(&base), "{snapshot} and {since} are of different volumes");
            ensure!(
                found.moves == base.moves,
                "the volume has moved to another pool between {since} and {snapshot}: omit --since"
            );
            Some(VolumeId::from_bytes(
                base.id[..].try_into().context("invalid volume ID from the MDS")?,
            ))
        }
    };
    let (session, _held) = node_name::attach(mds, &found.name, true, false).await?;
    let (id, volume_id) = (session.id, session.volume);
    let volume = Volume::open(mds.clone(), session).await?;
    let changes = volume.changes(base).await;
    volume.close();
    mds.detach(id, volume_id).await?;
    let changes = changes?;
    let json = || {
        let range = |range: &Range<u64>| json!({"offset": range.start, "length": len(range)});
        changes.iter().map(range).collect()
    };
    output::print(format, json, || {
        let row = |range: &Range<u64>| vec![range.start.to_string(), len(range).to_string()];
        let rows: Vec<Vec<String>> = changes.iter().map(row).collect();
        table(&["OFFSET", "LENGTH"], &rows)
    })
}

fn len(range: &Range<u64>) -> u64 {
    range.end - range.start
}

/// Compares IDs, because a deleted volume may have had the same name.
pub fn is_of(snapshot: &proto::Volume, volume: &proto::Volume) -> bool {
    snapshot.snapshot.as_ref().is_some_and(|info| info.volume_id == volume.id)
}

async fn print(format: Format, mds: &MdsClient, snapshots: &[proto::Volume]) -> Result<()> {
    let ids = Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.id.clone()));
    // Best effort: a listing without usage is better than an error.
    let exclusive = mds.exclusive_usage(&ids).await.unwrap_or_default().into_iter();
    let exclusive: HashMap<_, _> = exclusive.map(|it| (it.id, it.used)).collect();
    let labels = Labels::fetch(mds).await;
    let claim = |found: &proto::Volume| labels.of_volume(&found.snapshot.as_ref()?.volume_name);
    let json = |found: &proto::Volume| {
        let mut json = snapshot_json(found);
        json["exclusive_bytes"] = json!(exclusive.get(&found.id));
        json["claim"] = json!(claim(found));
        json["volume_snapshot"] = json!(labels.of_snapshot(&found.name, false));
        json
    };
    let row = |found: &proto::Volume| {
        vec![
            found.name.clone(),
            ByteSize(found.size).to_string(),
            time_text(found.created_unix_ms),
            if is_ready(found) { "yes" } else { "no" }.to_owned(),
            exclusive.get(&found.id).map_or("-".to_owned(), |bytes| ByteSize(*bytes).to_string()),
            found.pool_name.clone(),
            claim(found).unwrap_or_default(),
            labels.of_snapshot(&found.name, false).unwrap_or_default(),
        ]
    };
    let head = ["NAME", "SIZE", "CREATED", "READY", "FREES", "POOL", "CLAIM", "VOLUMESNAPSHOT"];
    let text = || table(&head, &Vec::from_iter(snapshots.iter().map(row)));
    output::print(format, || snapshots.iter().map(json).collect(), text)
}

fn is_ready(snapshot: &proto::Volume) -> bool {
    snapshot.snapshot.as_ref().is_some_and(|info| info.ready)
}

fn snapshot_json(snapshot: &proto::Volume) -> Value {
    let info = snapshot.snapshot.clone().unwrap_or_default();
    json!({
        "name": snapshot.name,
        "id": id_text(&snapshot.id),
        "volume": info.volume_name,
        "volume_id": id_text(&info.volume_id),
        "snapshot": info.name,
        "size": snapshot.size,
        "pool": snapshot.pool_name,
        "created_unix_ms": snapshot.created_unix_ms,
        "ready": info.ready,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_named_after_its_volume() {
        let parsed: SnapshotName = "data@nightly".parse().expect("a name");
        assert_eq!((&*parsed.volume, &*parsed.name), ("data", "nightly"));
        assert_eq!(parsed.to_string(), "data@nightly");
        for text in ["data", "@nightly", "data@", "", "@"] {
            let error = text.parse::<SnapshotName>().expect_err(text);
            assert!(error.contains("expected VOLUME@SNAPSHOT"), "{error}");
        }
    }
}
