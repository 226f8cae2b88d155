//! `curve volume snapshot`: names are `VOLUME@SNAPSHOT` everywhere.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use curve_client::{MdsClient, Volume, VolumeBy};
use curve_report::text::{id_text, time_text};
use curve_types::{ByteSize, VolumeId};
use curve_wire::proto;
use serde_json::{Value, json};

use super::find;
use crate::consent::Consent;
use crate::node_name;
use crate::output::{self, Format, table};

/// `VOLUME@SNAPSHOT`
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
            _ => Err("expected VOLUME@SNAPSHOT, for example data@nightly"),
        }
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
    /// List the snapshots of one volume or of all volumes.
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

pub async fn run(verb: Verb, format: Format, mds: &MdsClient) -> Result<()> {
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
            print(format, &mds.create_snapshots(wanted).await?)
        }
        Verb::List { volume } => {
            print(format, &mds.all_snapshots(volume.as_deref().map(VolumeBy::from)).await?)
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

fn print(format: Format, snapshots: &[proto::Volume]) -> Result<()> {
    let json = || snapshots.iter().map(snapshot_json).collect();
    output::print(format, json, || {
        let row = |found: &proto::Volume| {
            let size = ByteSize(found.size).to_string();
            let ready = if is_ready(found) { "yes" } else { "no" };
            vec![found.name.clone(), size, time_text(found.created_unix_ms), ready.to_owned()]
        };
        let rows: Vec<Vec<String>> = snapshots.iter().map(row).collect();
        table(&["NAME", "SIZE", "CREATED", "READY"], &rows)
    })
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
