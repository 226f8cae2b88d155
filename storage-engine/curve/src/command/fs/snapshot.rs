//! `curve fs snapshot` and `curve fs clone`: names are `FILE_SYSTEM@SNAPSHOT` everywhere.

use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Subcommand;
use curve_api::claims::is_within;
use curve_api::file::COPY_SNAPSHOT_PREFIX;
use curve_api::proto::FileSnapshot;
use curve_client::MdsClient;
use curve_fs::{CloneRequest, FsError, MetadataClient, SnapshotError};
use curve_report::text::time_text;
use curve_types::{ByteSize, Ino};
use futures::{StreamExt, TryStreamExt, stream};
use nix::libc;
use serde_json::{Value, json};

use super::path_text;
use crate::claim_names::{self, Labels, Prefer};
use crate::command::volume::snapshot::snapshot_exists;
use crate::consent::Consent;
use crate::node_name;
use crate::output::{self, Format, table};
use crate::progress;

const SYNTAX: &str = "FILE_SYSTEM@SNAPSHOT";
/// Snapshots whose exclusive bytes are counted at a time.
const COUNTS_IN_FLIGHT: usize = 8;

/// `FILE_SYSTEM@SNAPSHOT`, or a form with Kubernetes' names.
#[derive(Clone)]
pub struct SnapshotName(String);

impl FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let has_both = |(of, name): (&str, &str)| !of.is_empty() && !name.is_empty();
        match text.split_once('@').map_or(text.contains('/'), has_both) {
            true => Ok(Self(text.to_owned())),
            false => Err(format!(
                "expected {SYNTAX}, for example models@nightly, or NAMESPACE/VOLUME_SNAPSHOT"
            )),
        }
    }
}

impl SnapshotName {
    /// The names of the file system and of the snapshot.
    async fn resolve(self, mds: &MdsClient) -> Result<(String, String)> {
        let (found, text) = (claim_names::files(mds, &self.0, Prefer::Snapshot).await?, self.0);
        Ok((
            found.volume,
            found
                .snapshot
                .with_context(|| format!("{text} is a claim: expected {text}@SNAPSHOT"))?,
        ))
    }
}

#[derive(Subcommand)]
pub enum Verb {
    /// Snapshot a file system or a directory with a quota, pausing its writers for under a second.
    ///
    /// Contains everything that was closed or synced before.
    #[command(after_help = "Example:
  curve fs snapshot create models@$(date +%F)
  curve fs snapshot create models@team-a-v1 /team-a")]
    Create {
        #[arg(value_name = SYNTAX)]
        snapshot: SnapshotName,
        /// Path within the file system.
        #[arg(default_value = "/")]
        directory: String,
        /// If the snapshot exists, show it instead of failing. It keeps its earlier data.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the snapshots of a file system or claim, and what deleting each one would free.
    #[command(after_help = "Example:
  curve fs snapshot list models")]
    List { name: String },
    /// Delete a snapshot. Its space is freed in the background, and its mounts get errors.
    #[command(after_help = "Example:
  curve fs snapshot delete models@nightly")]
    Delete {
        #[arg(value_name = SYNTAX)]
        snapshot: SnapshotName,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(clap::Args)]
pub struct CloneArgs {
    #[arg(value_name = SYNTAX)]
    snapshot: SnapshotName,
    /// Path of the new directory, from the root of the snapshot's file system.
    directory: String,
    /// Limit on the total size of its files; 0 for no limit. [default: that of the snapshot]
    #[arg(long, value_name = "SIZE")]
    size: Option<ByteSize>,
}

async fn with_client<T>(
    mds: &MdsClient,
    name: &str,
    work: impl AsyncFnOnce(&MetadataClient) -> Result<T>,
) -> Result<T> {
    let client = MetadataClient::attach_briefly(mds, name, &node_name::prefix()?).await?;
    let done = work(&client).await;
    client.detach().await;
    done
}

pub async fn run(mds: &MdsClient, verb: Verb, format: Format) -> Result<()> {
    match verb {
        Verb::Create { snapshot: SnapshotName(text), directory, if_not_exists } => {
            let (of, name) =
                text.split_once('@').with_context(|| format!("expected {text}@SNAPSHOT"))?;
            let place = claim_names::current_files(mds, of).await?;
            let create = async |client: &MetadataClient| {
                if let Some(found) = client.snapshot(name).await?.filter(|_| !if_not_exists) {
                    bail!(snapshot_exists(name, created_unix_ms(&found)));
                }
                let taken = client.create_snapshot(name, &place.join_text(&directory), "").await?;
                describe(mds, client, &place.volume, |it| it.name == taken.name).await
            };
            let rows = with_client(mds, &place.volume, create).await?;
            output::print(
                format,
                || rows.first().map(to_json).unwrap_or_default(),
                || to_table(&rows),
            )
        }
        Verb::List { name } => {
            let place = claim_names::current_files(mds, &name).await?;
            let list = async |client: &MetadataClient| {
                let (root, top) =
                    (client.quota(Ino::ROOT).await?.unwrap_or_default(), place.join_text("/"));
                Ok((
                    describe(mds, client, &place.volume, |it| is_within(&it.path, &top)).await?,
                    root.snapshot_bytes,
                ))
            };
            let (rows, bytes) = with_client(mds, &place.volume, list).await?;
            let scope = if name.contains('/') { " in the whole file system" } else { "" };
            output::print(
                format,
                || json!({"snapshots": Value::from_iter(rows.iter().map(to_json)), "exclusive_bytes": bytes}),
                || {
                    format!(
                        "{}\nOnly snapshots hold {}{scope}.\n",
                        to_table(&rows),
                        ByteSize(bytes)
                    )
                },
            )
        }
        Verb::Delete { snapshot, consent } => {
            let (file_system, name) = snapshot.resolve(mds).await?;
            ensure!(!name.starts_with(COPY_SNAPSHOT_PREFIX), SnapshotError::Reserved(name));
            consent.client(mds).check_unreferenced(&file_system, &name).await?;
            let delete = async |client: &MetadataClient| {
                let volume = client.snapshot(&name).await?.unwrap_or_default().volume;
                ensure!(
                    volume.is_empty() || consent.accept_data_loss,
                    "snapshot {name:?} has the data of volume {volume}: delete its claim instead, or \
                     pass --accept-data-loss"
                );
                Ok(client.delete_snapshot(&name).await?)
            };
            ensure!(with_client(mds, &file_system, delete).await?, SnapshotError::Missing(name));
            Ok(())
        }
    }
}

pub async fn clone(mds: &MdsClient, args: CloneArgs, format: Format) -> Result<()> {
    let CloneArgs { snapshot, directory, size } = args;
    let (file_system, name) = snapshot.resolve(mds).await?;
    let request =
        CloneRequest { snapshot: &name, path: &directory, bytes_max: size.map(|size| size.0) };
    let bar = progress::percent("cloning");
    let cloned = MetadataClient::clone_snapshot(mds, &*file_system, request, |copied, total| {
        bar.set_length(total.max(copied));
        bar.set_position(copied);
        bar.set_message(format!("{copied} files"));
    });
    let quota = cloned.await.map_err(|error| match error {
        SnapshotError::Failed(FsError::Refused(libc::EDQUOT)) => anyhow!(
            "the files of the snapshot exceed --size, or a quota above {directory:?}: raise it, and \
             repeat the command"
        ),
        error => error.into(),
    })?;
    bar.finish_and_clear();
    eprintln!("note: a clone has no trash and no pins, and lifecycle rules go by its own path");
    let (files, bytes) = (quota.inodes, quota.bytes);
    output::print(
        format,
        || json!({"directory": directory, "files": files, "bytes": bytes}),
        || format!("{directory} has {} in {files} files and directories\n", ByteSize(bytes)),
    )
}

fn created_unix_ms(snapshot: &FileSnapshot) -> u64 {
    (snapshot.created_ns / 1_000_000).max(0) as u64
}

struct Row {
    snapshot: FileSnapshot,
    /// What deleting this name would free.
    exclusive_bytes: Option<u64>,
    claim: Option<String>,
    volume_snapshot: Option<String>,
}

async fn describe(
    mds: &MdsClient,
    client: &MetadataClient,
    file_system: &str,
    is_wanted: impl Fn(&FileSnapshot) -> bool,
) -> Result<Vec<Row>> {
    let (all, labels) = (client.snapshots().await?, Labels::fetch(mds).await);
    let names = all
        .chunk_by(|a, b| a.id == b.id)
        .flat_map(|names| names.iter().map(move |it| (it, names.len())));
    let rows =
        stream::iter(names.filter(|(it, _)| is_wanted(it))).map(async |(snapshot, names)| {
            let FileSnapshot { name, path, .. } = snapshot;
            anyhow::Ok(Row {
                exclusive_bytes: if names > 1 {
                    Some(0)
                } else {
                    client.exclusive_bytes(snapshot).await?
                },
                claim: labels.of_directory(file_system, name, path),
                volume_snapshot: labels.of_snapshot(&format!("{file_system}@{name}"), true),
                snapshot: snapshot.clone(),
            })
        });
    rows.buffered(COUNTS_IN_FLIGHT).try_collect().await
}

fn to_json(Row { snapshot, exclusive_bytes, claim, volume_snapshot }: &Row) -> Value {
    let quota = snapshot.quota.unwrap_or_default();
    json!({
        "name": snapshot.name,
        "directory": snapshot.path,
        "created": time_text(created_unix_ms(snapshot)),
        "bytes": quota.bytes,
        "files": quota.inodes,
        "volume": Some(&snapshot.volume).filter(|volume| !volume.is_empty()),
        "exclusive_bytes": exclusive_bytes,
        "claim": claim,
        "volume_snapshot": volume_snapshot,
    })
}

fn to_table(all: &[Row]) -> String {
    let row = |Row { snapshot, exclusive_bytes, claim, volume_snapshot }: &Row| {
        let quota = snapshot.quota.unwrap_or_default();
        vec![
            snapshot.name.clone(),
            time_text(created_unix_ms(snapshot)),
            ByteSize(quota.bytes).to_string(),
            quota.inodes.to_string(),
            path_text(snapshot.path.as_ref()),
            exclusive_bytes.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string()),
            claim.clone().unwrap_or_default(),
            volume_snapshot.clone().unwrap_or_default(),
        ]
    };
    let head =
        ["NAME", "CREATED", "SIZE", "FILES", "DIRECTORY", "FREES", "CLAIM", "VOLUMESNAPSHOT"];
    table(&head, &Vec::from_iter(all.iter().map(row)))
}
