//! `curve cluster`: the command line, and saving and restoring the MDS state.

mod manifests;

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Subcommand;
use curve_api::proto::RestoreClusterRequest;
use curve_mds::{STATE_BYTES_MAX, StateFile, StateFileError};
use curve_report::text::time_text;
use curve_types::{ByteSize, ClusterId};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, Format, OutputArgs};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve cluster save demo.mds
  curve cluster restore")]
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
    /// Save the MDS state to a file, for `curve cluster restore --from`.
    ///
    /// The file has no volume data. It has the keys of buckets, so only its owner can read it.
    #[command(after_help = "Example:
  curve cluster save demo.mds")]
    Save {
        /// An earlier state of this cluster is replaced atomically.
        file: PathBuf,
        /// Replace the file even if it has other content.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Restore a cluster whose MDS have all lost their data, from the copy of the MDS state that
    /// chunkservers keep, or from a file.
    ///
    /// Later changes to the metadata are lost, and every volume must be reattached.
    #[command(after_help = "Example:
  curve cluster restore                       # dry run
  curve cluster restore --accept-data-loss
  curve cluster restore --from demo.mds --accept-data-loss")]
    Restore {
        /// Confirm the restore. Without this flag, only report what would happen.
        #[arg(long)]
        accept_data_loss: bool,
        /// Restore this file, which `curve cluster save` wrote.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Restore the state even if the chunkservers know of a newer one.
        #[arg(long)]
        allow_stale: bool,
    },
    /// Print the PersistentVolumes and claims of this cluster, for a Kubernetes cluster that has
    /// lost them.
    ///
    /// The output is JSON. The namespaces of the claims must exist when it is applied.
    #[command(after_help = "Example:
  curve cluster manifests | kubectl apply -f -")]
    Manifests,
    /// Revoke the access of nodes to block volumes, after Kubernetes has lost its
    /// VolumeAttachments.
    ///
    /// A node that has used any volume in the last 30 s keeps its access.
    #[command(after_help = "Example:
  curve cluster unpublish")]
    Unpublish,
}

pub fn run(Args { cluster, output, verb }: Args) -> Result<()> {
    lifetime::run_command(async move {
        match verb {
            Verb::Save { file, accept_data_loss } => {
                save(&cluster, &file, accept_data_loss, output.output).await
            }
            Verb::Restore { accept_data_loss, from, allow_stale } => {
                let options = RestoreClusterRequest { accept_data_loss, allow_stale };
                restore(&cluster, from.as_deref(), options, output.output).await
            }
            Verb::Manifests => manifests::print(&cluster.connect().await?).await,
            Verb::Unpublish => manifests::unpublish(&cluster.connect().await?, output.output).await,
        }
    })
}

async fn save(cluster: &ClusterArgs, path: &Path, overwrites: bool, format: Format) -> Result<()> {
    let file = cluster.connect().await?.save_cluster().await?;
    let saved = StateFile::decode(&file).context("verify the MDS's reply")?;
    let (shown, size) = (path.display().to_string(), file.len() as u64);
    if !overwrites {
        check_replaceable(path, saved.cluster())?;
    }
    let made_unix_ms = saved.made_unix_ms;
    write_atomically(path, &file).with_context(|| format!("write {shown}"))?;
    let json = || json!({"file": shown, "size": size, "made_unix_ms": made_unix_ms});
    let text = || format!("saved the MDS state to {shown} ({})\n", ByteSize(size));
    output::print(format, json, text)
}

async fn restore(
    cluster: &ClusterArgs,
    from: Option<&Path>,
    options: RestoreClusterRequest,
    format: Format,
) -> Result<()> {
    let restored = match from {
        Some(path) => {
            let file = read_verified(path).with_context(|| format!("read {}", path.display()))?;
            cluster.connect().await?.restore_cluster_from_file(file, options).await?
        }
        None => cluster.connect().await?.restore_cluster(options).await?,
    };
    // An MDS before version 0.3.0 does not report it.
    let made_unix_ms = Some(restored.made_unix_ms).filter(|made| *made > 0);
    let time = made_unix_ms.map(|made| format!(" to its state of {}", time_text(made)));
    let time = time.unwrap_or_default();
    let text = || format!("cluster restored{time}; check its health with `curve status`\n");
    output::print(format, || json!({"restored": true, "made_unix_ms": made_unix_ms}), text)
}

/// Refuses a file with any content but a saved state of the cluster.
fn check_replaceable(path: &Path, cluster: Option<ClusterId>) -> Result<()> {
    if !path.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
        return Ok(());
    }
    let saved = read_verified(path).ok().and_then(|file| StateFile::decode(&file).ok()?.cluster());
    let problem = match saved {
        None => "exists and is not a saved state".to_owned(),
        // After a loss, the MDS form a new cluster, and a periodic save would destroy the remedy.
        Some(other) if saved != cluster => format!("has the state of another cluster, {other}"),
        Some(_) => return Ok(()),
    };
    bail!("{} {problem}: choose another file, or pass --accept-data-loss", path.display())
}

/// The new file has mode 0600.
fn write_atomically(path: &Path, content: &[u8]) -> Result<()> {
    // The rename would replace a device or a link such as /dev/stdout.
    let is_special = path.symlink_metadata().is_ok_and(|found| !found.is_file());
    ensure!(!is_special, "it exists and is not a regular file");
    let path = std::path::absolute(path)?;
    let directory = path.parent().context("it has no directory")?;
    let mut temporary = NamedTempFile::new_in(directory)?;
    temporary.write_all(content)?;
    temporary.as_file().sync_all()?;
    temporary.persist(&path).map_err(|failed| failed.error)?;
    Ok(File::open(directory)?.sync_all()?)
}

fn read_verified(path: &Path) -> Result<Bytes> {
    const HEAD_LEN: u64 = 64;
    let (mut source, mut head) = (File::open(path)?, Vec::new());
    // The first bytes tell a disk image from a saved state.
    (&mut source).take(HEAD_LEN).read_to_end(&mut head)?;
    if let Err(error @ StateFileError::Foreign) = StateFile::decode(&head.clone().into()) {
        return Err(error.into());
    }
    let file =
        Bytes::from(curve_wire::input::read(head.as_slice().chain(source), STATE_BYTES_MAX)?);
    StateFile::decode(&file)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_saved_file_is_private_and_replaces_only_a_regular_file() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let (path, link) = (directory.path().join("state"), directory.path().join("link"));
        std::fs::write(&path, "")?;
        check_replaceable(&path, None)?;
        std::fs::write(&path, "old")?;
        assert!(check_replaceable(&path, None).is_err(), "it is a user's file");
        write_atomically(&path, b"new")?;
        assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
        symlink(&path, &link)?;
        assert!(write_atomically(&link, b"newer").is_err());
        assert_eq!(std::fs::read(&path)?, b"new");
        assert_eq!(directory.path().read_dir()?.count(), 2, "no temporary file is left");
        Ok(())
    }
}
