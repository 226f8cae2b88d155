//! `curve fs trash`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use curve_client::MdsClient;
use curve_fs::{FsError, Maintenance, Trashed};
use curve_types::ByteSize;
use curve_wire::policy::{age_text, parse_age};
use curve_wire::proto::{LifecycleRule, policy_change};
use nix::libc;
use serde_json::json;

use super::{maintain, path_text};
use crate::output::{self, Format, table, time_text};

#[derive(Subcommand)]
pub enum Verb {
    /// Change the settings of the trash, and show them.
    #[command(after_help = "Example:
  curve fs trash set models --retention 3d --on-delete")]
    Set {
        name: String,
        /// How long files stay in the trash, such as 12h or 30d. [default: 7d]
        #[arg(long, value_name = "AGE", value_parser = |text: &str| parse_age("it", text))]
        retention: Option<u64>,
        /// Whether `rm` moves files to the trash. Mounts follow within 20 seconds.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        on_delete: Option<bool>,
    },
    /// List the files that were at or below a path.
    #[command(after_help = "Example:
  curve fs trash list models /runs")]
    List {
        name: String,
        #[arg(default_value = "/")]
        path: PathBuf,
    },
    /// Move back the latest version of each file that was at or below a path.
    ///
    /// Never replaces a file: exits 1 if some paths are in use, after restoring the others.
    #[command(after_help = "Example:
  curve fs trash restore models /runs/42")]
    Restore { name: String, path: PathBuf },
    /// Permanently delete everything in the trash.
    #[command(after_help = "Example:
  curve fs trash empty models")]
    Empty { name: String },
}

pub async fn run(mds: &MdsClient, verb: Verb, format: Format) -> Result<()> {
    let root = Path::new("/");
    match verb {
        Verb::Set { name, retention, on_delete } => {
            let found = mds.get_file_system(&*name).await?;
            let mut trash = found.policy.and_then(|policy| policy.trash).unwrap_or_default();
            trash.retention_secs = retention.unwrap_or(trash.retention_secs);
            trash.on_delete = on_delete.unwrap_or(trash.on_delete);
            mds.change_policy(&found.id, policy_change::Kind::Trash(trash)).await?;
            let json =
                || json!({"retention_secs": trash.kept_secs(), "on_delete": trash.on_delete});
            let which = if trash.on_delete { "expired and removed" } else { "expired" };
            output::print(format, json, || {
                format!("{which} files are kept for {}\n", age_text(trash.kept_secs()))
            })
        }
        Verb::List { name, path } => {
            maintain(mds, &name, async |fs| print(&fs.list_trash(&root.join(path)).await?, format))
                .await
        }
        Verb::Restore { name, path } => {
            let policy = mds.get_file_system(&*name).await?.policy.unwrap_or_default();
            let rules = policy.lifecycle.unwrap_or_default().rules;
            maintain(mds, &name, async |fs| restore(fs, &root.join(path), &rules, format).await)
                .await
        }
        Verb::Empty { name } => maintain(mds, &name, async |fs| Ok(fs.empty_trash().await?)).await,
    }
}

async fn restore(
    fs: &Maintenance,
    path: &Path,
    rules: &[LifecycleRule],
    format: Format,
) -> Result<()> {
    let (mut found, mut kept) = (fs.list_trash(path).await?, Vec::new());
    ensure!(!found.is_empty(), "the trash has nothing from {path:?}: see `curve fs trash list`");
    found.dedup_by(|older, newer| older.original == newer.original);
    for trashed in &found {
        match fs.restore(trashed, rules).await {
            Err(FsError::Refused(libc::EEXIST | libc::ENOTDIR | libc::EPERM)) => {
                kept.push(path_text(&trashed.original))
            }
            done => done.with_context(|| format!("restore {:?}", trashed.original))?,
        }
    }
    let restored = found.len() - kept.len();
    output::print(
        format,
        || json!({"restored": restored, "in_use": kept}),
        || format!("restored {restored} files\n"),
    )?;
    ensure!(
        kept.is_empty(),
        "{} files stay in the trash because their paths are in use or have other permissions now, \
         such as {}",
        kept.len(),
        kept[0]
    );
    Ok(())
}

fn print(found: &[Trashed], format: Format) -> Result<()> {
    let deleted = |it: &Trashed| time_text((it.file.attributes.changed_ns / 1_000_000) as u64);
    let to_json = |it: &Trashed| {
        json!({
            "path": it.original.to_string_lossy(),
            "trash_path": it.file.path.to_string_lossy(),
            "bytes": it.file.attributes.size,
            "deleted": deleted(it),
        })
    };
    let row = |it: &Trashed| {
        vec![deleted(it), ByteSize(it.file.attributes.size).to_string(), path_text(&it.original)]
    };
    let text = || table(&["DELETED", "SIZE", "PATH"], &Vec::from_iter(found.iter().map(row)));
    output::print(format, || found.iter().map(to_json).collect(), text)
}
