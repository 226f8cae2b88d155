//! `curve fs restore`.

use anyhow::{Context, Result, ensure};
use curve_api::proto::{FileSystem, FileSystemRestore, MetadataCopy, RestoreFileSystemRequest};
use curve_client::{BucketConfig, MdsClient};
use curve_report::text::time_text;
use curve_types::ByteSize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::copies::POLL;
use super::create::BucketArgs;
use crate::output::{self, Format, table};
use crate::progress;

#[derive(clap::Args)]
pub struct Args {
    /// Name of the new file system.
    #[arg(required_unless_present = "list")]
    name: Option<String>,
    /// Name or id of the file system that made the copies. [default: NAME]
    #[arg(long, value_name = "FILE_SYSTEM")]
    from: Option<String>,
    /// Number of the copy. [default: the newest]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    copy: Option<u64>,
    /// Become the owner of the objects, and so writable. This deletes all other copies, and makes
    /// the previous owner read-only for good.
    #[arg(long)]
    take_over: bool,
    /// Leave out the files in parts of the copy that are missing or corrupt, instead of failing.
    #[arg(long)]
    skip_damaged: bool,
    /// Only list the copies of that file system, or without a name the newest copy of each.
    #[arg(long, conflicts_with_all = ["copy", "take_over", "skip_damaged"])]
    list: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub async fn run(
    mds: &MdsClient,
    args: Args,
    default: Option<BucketConfig>,
    format: Format,
) -> Result<()> {
    let Args { name, from, copy, take_over, skip_damaged, list, bucket } = args;
    let name = name.unwrap_or_default();
    let source = from.unwrap_or_else(|| name.clone());
    let bucket = bucket.or(default, &source)?;
    let bucket = bucket.context("--bucket is missing, and client.toml names none")?;
    if list {
        let all = mds.list_copies(bucket, &source).await?;
        return output::print(format, || all.iter().map(to_json).collect(), || to_table(&all));
    }
    let request = RestoreFileSystemRequest {
        name: name.clone(),
        bucket: Some(bucket.clone()),
        source,
        copy: copy.unwrap_or(0),
        takes_over: take_over,
        skips_damaged: skip_damaged,
        ..RestoreFileSystemRequest::default()
    };
    let found = mds.restore_file_system(request).await?;
    let restore = restore_of(&found);
    // A repeated drill must not pass an earlier copy off as the newest.
    if restore.is_complete() && !restore.takes_over && copy.is_none() {
        let restored = restore.copy.unwrap_or_default();
        let all = mds.list_copies(bucket, &restored.origin_id().to_string()).await?;
        let newest = all.last().map_or(0, |newest| newest.number);
        ensure!(
            newest <= restored.number,
            "{name} exists already, from copy {}, but the newest is {newest}: delete it, or choose \
             another name",
            restored.number
        );
    }
    report(&name, wait(mds, found).await?, format)
}

fn report(name: &str, restored: FileSystem, format: Format) -> Result<()> {
    let policy = restored.policy.unwrap_or_default();
    ensure!(!policy.is_displaced, "another restore has taken the objects of {name} over since");
    let is_read_only = policy.is_read_only();
    let restore = policy.restore.unwrap_or_default();
    let copy = restore.copy.unwrap_or_default();
    let skipped = restore.progress.unwrap_or_default().skipped_segments;
    if skipped > 0 {
        eprintln!(
            "warning: the files in {skipped} damaged segments are missing; `curve fs check {name}` \
             lists their names, and after a takeover `--repair` removes them"
        );
    }
    if copy.has_pool {
        eprintln!(
            "warning: {} also had data in a pool, which is not in the bucket; `curve fs check {name}` \
             lists the files that cannot be read",
            copy.name
        );
    }
    let settings = if policy.trash.is_some() { "" } else { "trash settings, " };
    eprintln!(
        "note: a metadata copy has no snapshots, tenant, lifecycle rules, {settings}shared cache, \
         pins or mount options: set those again"
    );
    output::print(
        format,
        || json!({"name": name, "read_only": is_read_only, "skipped_segments": skipped, "copy": to_json(&copy)}),
        || {
            let (files, at) = (copy.inodes, time_text(copy.created_unix_ms));
            let access = match is_read_only {
                true => "It is read-only: repeat the command with --take-over to make it writable.",
                false => "It owns the objects in the bucket.",
            };
            format!(
                "{name} is restored from a copy of {files} files and directories as of {at}.\n{access}\n"
            )
        },
    )
}

fn restore_of(file_system: &FileSystem) -> FileSystemRestore {
    file_system.policy.as_ref().and_then(|policy| policy.restore.clone()).unwrap_or_default()
}

async fn wait(mds: &MdsClient, mut found: FileSystem) -> Result<FileSystem> {
    let (bar, id) = (progress::percent("restoring"), found.id.clone());
    loop {
        ensure!(found.id == id, "{} was deleted meanwhile", found.name);
        let restore = restore_of(&found);
        if restore.is_complete() {
            return Ok(found);
        }
        let progress = restore.progress.clone().unwrap_or_default();
        ensure!(
            !progress.has_failed,
            "{restore}; to start over, run `curve fs delete {}`, which leaves the bucket alone",
            found.name
        );
        bar.set_length(progress.total_segments.max(1));
        bar.set_position(progress.segments);
        bar.set_message(curve_wire::terminal::escape_line(&progress.error));
        sleep(POLL).await;
        found = mds.get_file_system(&*found.name).await?;
    }
}

fn to_json(copy: &MetadataCopy) -> Value {
    json!({
        "file_system": copy.name,
        "id": copy.origin_id().to_string(),
        "number": copy.number,
        "created": (!copy.is_corrupt()).then(|| time_text(copy.created_unix_ms)),
        "bytes": copy.bytes,
        "files": copy.inodes,
        "has_pool": copy.has_pool,
        "corrupt": copy.is_corrupt(),
    })
}

fn to_table(all: &[MetadataCopy]) -> String {
    let row = |copy: &MetadataCopy| {
        vec![
            copy.name.clone(),
            copy.origin_id().to_string(),
            copy.number.to_string(),
            if copy.is_corrupt() { "corrupt".to_owned() } else { time_text(copy.created_unix_ms) },
            ByteSize(copy.bytes).to_string(),
            copy.inodes.to_string(),
        ]
    };
    let rows = Vec::from_iter(all.iter().map(row));
    table(&["FILE SYSTEM", "ID", "COPY", "CREATED", "SIZE", "FILES"], &rows)
}
