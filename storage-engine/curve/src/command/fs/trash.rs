//! `curve fs trash`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use curve_api::file::now_ns;
use curve_api::policy::AGES_SECS;
use curve_api::proto::policy_change;
use curve_client::MdsClient;
use curve_fs::{Maintenance, Restored, Scope, Trashed};
use curve_report::text::time_text;
use curve_types::{ByteSize, ParseDurationError, duration_text, parse_duration};
use serde_json::json;

use super::{maintain, path_text};
use crate::claim_names::{current_files, whole_file_system};
use crate::consent::Consent;
use crate::output::{self, Format, table};

#[derive(Subcommand)]
pub enum Verb {
    /// Change the settings of the trash, and show them.
    #[command(after_help = "Example:
  curve fs trash set models --retention 3d --on-delete")]
    Set {
        #[arg(value_parser = whole_file_system)]
        name: String,
        /// How long files stay in the trash, such as 12h or 30d. [default: 7d]
        #[arg(long, value_name = "AGE", value_parser = parse_age)]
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
    /// Move back the latest version of a file, or undo the latest removal in a directory.
    ///
    /// A removal is everything that any process or mount removed, back to the last pause of an hour.
    /// Never replaces a file: exits 1 if some paths are in use, after restoring the others.
    #[command(after_help = "Example:
  curve fs trash restore models /runs/42")]
    Restore {
        name: String,
        path: PathBuf,
        /// Undo all removals in the directory within this time, such as 10m or 2d.
        #[arg(long, value_name = "AGE", value_parser = parse_age)]
        since: Option<u64>,
        /// Restore every path in the directory, even temporary files such as database journals.
        #[arg(long, conflicts_with = "since")]
        all: bool,
    },
    /// Permanently delete everything in the trash.
    #[command(after_help = "Example:
  curve fs trash empty models")]
    Empty {
        #[arg(value_parser = whole_file_system)]
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

fn parse_age(text: &str) -> Result<u64, ParseDurationError> {
    parse_duration(text, AGES_SECS).map(|age| age.as_secs())
}

pub async fn run(mds: &MdsClient, verb: Verb, format: Format) -> Result<()> {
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
                format!("{which} files are kept for {}\n", duration_text(trash.kept_secs()))
            })
        }
        Verb::List { name, path } => {
            let place = current_files(mds, &name).await?;
            maintain(mds, &place.volume, async |fs| {
                print(&fs.list_trash(&place.join(path)).await?, format)
            })
            .await
        }
        Verb::Restore { name, path, since, all } => {
            let place = current_files(mds, &name).await?;
            let (path, name) = (place.join(path), place.volume);
            let policy = mds.get_file_system(&*name).await?.policy.unwrap_or_default();
            let rules = policy.lifecycle.unwrap_or_default().rules;
            let scope = match since {
                Some(secs) => Scope::Since(
                    now_ns().saturating_sub_unsigned(secs.saturating_mul(1_000_000_000)),
                ),
                None if all => Scope::All,
                None => Scope::LatestRemoval,
            };
            let restore = async |fs: &Maintenance| {
                fs.restore(&path, scope, &rules).await.with_context(|| format!("restore {path:?}"))
            };
            report(&path, maintain(mds, &name, restore).await?, format)
        }
        Verb::Empty { name, consent } => {
            consent.client(mds).check_unreferenced(&name, "").await?;
            maintain(mds, &name, async |fs| Ok(fs.empty_trash().await?)).await
        }
    }
}

fn report(path: &Path, restored: Restored, format: Format) -> Result<()> {
    let Restored { files, directories, refused, left } = restored;
    let others = format!(
        "{left} files that were temporary or removed earlier stay in the trash: restore them by \
         their own paths, or with --since or --all"
    );
    if files + directories + refused.len() == 0 {
        ensure!(left > 0, "the trash has nothing from {path:?}: see `curve fs trash list`");
        bail!("there is no removal to undo in {path:?}; {others}");
    }
    let kept = Vec::from_iter(refused.iter().map(|path| path_text(path)));
    let json = || json!({"restored": files, "in_use": kept, "left": left});
    output::print(format, json, || match left {
        0 => format!("restored {files} files\n"),
        _ => format!("restored {files} files\n{others}\n"),
    })?;
    ensure!(
        kept.is_empty(),
        "{} files stay in the trash because their paths are in use, or have other permissions or \
         another quota now, such as {}",
        kept.len(),
        kept[0]
    );
    Ok(())
}

fn print(found: &[Trashed], format: Format) -> Result<()> {
    let deleted = |it: &Trashed| time_text((it.deleted_ns / 1_000_000) as u64);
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
