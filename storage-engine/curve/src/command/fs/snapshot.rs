//! `curve fs snapshot` and `curve fs clone`: names are `FILE_SYSTEM@SNAPSHOT` everywhere.

use std::str::FromStr;

use anyhow::{Result, anyhow, bail, ensure};
use clap::Subcommand;
use curve_client::MdsClient;
use curve_fs::{CloneRequest, FsError, MetadataClient, SnapshotError};
use curve_report::text::time_text;
use curve_types::{ByteSize, Ino};
use curve_wire::file::COPY_SNAPSHOT_PREFIX;
use curve_wire::proto::FileSnapshot;
use nix::libc;
use serde_json::{Value, json};

use super::path_text;
use crate::command::volume::snapshot::snapshot_exists;
use crate::consent::Consent;
use crate::node_name;
use crate::output::{self, Format, table};
use crate::progress;

const SYNTAX: &str = "FILE_SYSTEM@SNAPSHOT";

/// `FILE_SYSTEM@SNAPSHOT`
#[derive(Clone)]
pub struct SnapshotName {
    file_system: String,
    name: String,
}

impl FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('@') {
            Some((file_system, name)) if !file_system.is_empty() && !name.is_empty() => {
                Ok(Self { file_system: file_system.to_owned(), name: name.to_owned() })
            }
            _ => Err(format!("expected {SYNTAX}, for example models@nightly")),
        }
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
    /// List the snapshots of a file system, and the space that only they hold.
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
    /// Path of the new directory within the same file system.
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
        Verb::Create { snapshot: SnapshotName { file_system, name }, directory, if_not_exists } => {
            let create = async |client: &MetadataClient| {
                if let Some(found) = client.snapshot(&name).await?.filter(|_| !if_not_exists) {
                    bail!(snapshot_exists(&name, created_unix_ms(&found)));
                }
                Ok(client.create_snapshot(&name, &directory, "").await?)
            };
            let taken = with_client(mds, &file_system, create).await?;
            output::print(format, || to_json(&taken), || to_table(std::slice::from_ref(&taken)))
        }
        Verb::List { name } => {
            let list = async |client: &MetadataClient| {
                let root = client.quota(Ino::ROOT).await?.unwrap_or_default();
                Ok((client.snapshots().await?, root.snapshot_bytes))
            };
            let (all, bytes) = with_client(mds, &name, list).await?;
            output::print(
                format,
                || json!({"snapshots": Value::from_iter(all.iter().map(to_json)), "exclusive_bytes": bytes}),
                || format!("{}\nOnly snapshots hold {}.\n", to_table(&all), ByteSize(bytes)),
            )
        }
        Verb::Delete { snapshot: SnapshotName { file_system, name }, consent } => {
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
    let CloneArgs { snapshot: SnapshotName { file_system, name }, directory, size } = args;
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

fn to_json(snapshot: &FileSnapshot) -> Value {
    let quota = snapshot.quota.unwrap_or_default();
    json!({
        "name": snapshot.name,
        "directory": snapshot.path,
        "created": time_text(created_unix_ms(snapshot)),
        "bytes": quota.bytes,
        "files": quota.inodes,
        "volume": Some(&snapshot.volume).filter(|volume| !volume.is_empty()),
    })
}

fn to_table(all: &[FileSnapshot]) -> String {
    let row = |snapshot: &FileSnapshot| {
        let quota = snapshot.quota.unwrap_or_default();
        vec![
            snapshot.name.clone(),
            time_text(created_unix_ms(snapshot)),
            ByteSize(quota.bytes).to_string(),
            quota.inodes.to_string(),
            path_text(snapshot.path.as_ref()),
        ]
    };
    table(&["NAME", "CREATED", "SIZE", "FILES", "DIRECTORY"], &Vec::from_iter(all.iter().map(row)))
}
