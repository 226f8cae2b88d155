//! `curve fs import`.

use anyhow::{Context, Error, Result, bail, ensure};
use curve_api::file::{IMPORTED, now_ns};
use curve_api::policy::{
    IMPORT_OWNER_DEFAULT, IMPORT_SNAPSHOTS_DEFAULT, parse_mode, parse_refresh,
};
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{Bucket, FileSystem, Import, ImportOwner, ImportPass};
use curve_client::MdsClient;
use curve_fs::MetadataClient;
use curve_report::text::time_text;
use curve_types::{ByteSize, Ino, duration_text};
use curve_wire::terminal::escape_line;
use nix::libc;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::copies::POLL;
use crate::bucket_access::AccessArgs;
use crate::output::{self, Format, table};
use crate::{node_name, progress};

#[derive(clap::Args)]
#[command(mut_group("AccessArgs", |group| group.requires("bucket")))]
pub struct Args {
    #[arg(value_parser = crate::claim_names::whole_file_system)]
    name: String,
    /// The directory within the file system. It must be empty, or not exist yet.
    path: Option<String>,
    /// The bucket to import. Curve never changes it. The MDS stores its access keys.
    #[arg(long, requires = "path")]
    bucket: Option<String>,
    /// S3 endpoint. Defaults to Amazon S3.
    #[arg(long, value_name = "URL", requires = "bucket")]
    endpoint: Option<String>,
    /// Region of the bucket. [default: us-east-1]
    #[arg(long, requires = "bucket")]
    region: Option<String>,
    /// The directory of the bucket to import.
    #[arg(long, requires = "bucket")]
    prefix: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    settings: Settings,
    /// Return without waiting for the pass.
    #[arg(long, requires = "path")]
    no_wait: bool,
    /// Remove the directory and its snapshots. Clones stay readable.
    #[arg(long, requires = "path", conflicts_with_all = ["bucket", "Settings"])]
    delete: bool,
}

#[derive(clap::Args, Default, PartialEq)]
#[group(requires = "path")]
struct Settings {
    /// The pause between two passes, such as 1h. [default: never]
    #[arg(long, value_name = "DURATION")]
    refresh: Option<String>,
    /// The number of snapshots to keep. [default: 3]
    #[arg(long, value_name = "NUMBER")]
    keep: Option<u32>,
    /// The owner of all files. [default: 0]
    #[arg(long)]
    uid: Option<u32>,
    /// The group of all files. [default: 0]
    #[arg(long)]
    gid: Option<u32>,
    /// The permissions of files. [default: 0644]
    #[arg(long, value_name = "MODE")]
    file_mode: Option<String>,
    /// The permissions of directories. [default: 0755]
    #[arg(long, value_name = "MODE")]
    dir_mode: Option<String>,
}

impl Settings {
    fn apply(self, old: Import) -> Result<Import, String> {
        let owner = old.owner.unwrap_or(IMPORT_OWNER_DEFAULT);
        let mode =
            |flag, text: Option<String>, old| text.map_or(Ok(old), |it| parse_mode(flag, &it));
        let owner = ImportOwner {
            uid: self.uid.unwrap_or(owner.uid),
            gid: self.gid.unwrap_or(owner.gid),
            file_mode: mode("--file-mode", self.file_mode, owner.file_mode)?,
            directory_mode: mode("--dir-mode", self.dir_mode, owner.directory_mode)?,
        };
        let refresh = self.refresh.map(|text| parse_refresh("--refresh", &text)).transpose()?;
        let new = Import {
            owner: Some(owner),
            refresh_secs: refresh.unwrap_or(old.refresh_secs),
            keep: self.keep.unwrap_or(old.keep),
            revision: now_ns() as u64,
            ..old
        };
        new.validate().map(|()| new)
    }
}

fn imports(file_system: &FileSystem) -> &[Import] {
    file_system.policy.as_ref().map_or(&[], |policy| &policy.imports)
}

pub async fn run(mds: &MdsClient, args: Args, format: Format) -> Result<()> {
    let Args { name, path, bucket, endpoint, region, prefix, access, settings, .. } = args;
    let found = mds.get_file_system(&*name).await?;
    let Some(path) = path else { return print(imports(&found), format) };
    let old = found.policy.as_ref().and_then(|policy| policy.import_at(&path)).cloned();
    let change = match (bucket, old) {
        // A repeated deletion succeeds.
        (None, None) if args.delete && is_deleted(&found, &path) => return Ok(()),
        (None, None) => bail!(
            "{name} has no import at {path:?}: create one with --bucket, or list them with `curve fs import {name}`"
        ),
        (None, Some(old)) if args.delete => Change::DeleteImport(old.id),
        (None, Some(old)) if settings == Settings::default() => Change::RefreshImport(old.id),
        (None, Some(old)) => {
            let bucket = Some(mds.import_source(&found.id, old.id).await?);
            Change::SetImport(settings.apply(Import { bucket, ..old }).map_err(Error::msg)?)
        }
        (Some(bucket), old) => {
            let [endpoint, region, prefix] =
                [endpoint, region, prefix].map(Option::unwrap_or_default);
            let bucket = Some(access.apply(Bucket {
                name: bucket,
                endpoint,
                region,
                prefix,
                ..Bucket::default()
            })?);
            let new =
                Import { path: path.clone(), keep: IMPORT_SNAPSHOTS_DEFAULT, ..Import::default() };
            let wanted = settings
                .apply(Import { bucket, ..old.clone().unwrap_or(new) })
                .map_err(Error::msg)?;
            if old.is_none() {
                check_path(mds, &name, &path).await?;
            }
            Change::SetImport(wanted)
        }
    };
    let mut found = mds.change_policy(&found.id, change).await?;
    let is_read_only = found.policy.as_ref().is_some_and(|policy| policy.is_read_only());
    if is_read_only {
        eprintln!("note: {name} is read-only, so no pass runs until it takes its objects over");
    } else if !args.no_wait {
        found = wait(mds, found, &path).await?;
    }
    let import = found.policy.as_ref().and_then(|policy| policy.import_at(&path));
    import.map_or(Ok(()), |import| print(std::slice::from_ref(import), format))
}

fn is_deleted(file_system: &FileSystem, path: &str) -> bool {
    imports(file_system).iter().any(|it| it.path == Import::normal_path(path) && it.is_removed())
}

/// The pass checks this too, but by then the import exists and would have to be deleted.
async fn check_path(mds: &MdsClient, name: &str, path: &str) -> Result<()> {
    let client = MetadataClient::attach_briefly(mds, name, &node_name::prefix()?).await?;
    let is_free = async {
        let (mut at, mut is_free) = (Ino::ROOT, true);
        for name in Import::normal_path(path).split('/').skip(1) {
            let found = match client.look_up(at, name.to_owned().into()).await {
                Err(error) if error.is_missing() => return Ok(true),
                found => found?,
            };
            if found.mode & libc::S_IFMT != libc::S_IFDIR {
                return Ok(false);
            }
            at = Ino(found.ino);
            is_free = found.flags & IMPORTED != 0 || (found.size == 0 && !found.has_quota);
        }
        anyhow::Ok(is_free)
    };
    let is_free = is_free.await;
    client.detach().await;
    ensure!(
        is_free?,
        "{path:?} is in use: expected a path that does not exist, or an empty directory without a quota"
    );
    Ok(())
}

/// Until the requested pass has ended, or the files of a deleted import are removed.
async fn wait(mds: &MdsClient, mut found: FileSystem, path: &str) -> Result<FileSystem> {
    let bar = progress::counter("import");
    let current = |found: &FileSystem| found.policy.as_ref()?.import_at(path).cloned();
    let requested = current(&found).context("the import is deleted")?;
    loop {
        let Some(import) = current(&found).filter(|it| it.id == requested.id) else {
            ensure!(requested.is_deleted, "the import was deleted meanwhile");
            return Ok(found);
        };
        let import = Import { request: requested.request, ..import };
        if let Some(error) = import.error() {
            bail!("{error}; the cluster will try again");
        }
        if import.requested_pass().is_some() {
            return Ok(found);
        }
        let running = import.status.and_then(|status| status.running);
        bar.set_message(running.map(|pass| pass.to_string()).unwrap_or_default());
        sleep(POLL).await;
        found = mds.get_file_system(&*found.name).await?;
    }
}

fn state(import: &Import) -> &'static str {
    let is_running = import.status.as_ref().is_some_and(|status| status.running.is_some());
    match () {
        () if import.is_removed() => "deleted",
        () if import.error().is_some() => "failed",
        () if import.is_deleted => "deleting",
        () if is_running => "running",
        () if import.requested_pass().is_none() => "waiting",
        () => "ready",
    }
}

fn to_json(import: &Import) -> Value {
    let status = import.status.clone().unwrap_or_default();
    let pass = |pass: ImportPass| {
        json!({
            "files": pass.files,
            "bytes": pass.bytes,
            "changed": pass.changed,
            "removed": pass.removed,
            "skipped": pass.skipped,
            "first_skipped": pass.first_skipped,
            "ended": (pass.ended_unix_ms != 0).then(|| time_text(pass.ended_unix_ms)),
        })
    };
    json!({
        "path": import.path,
        "source": import.bucket.as_ref().map(Bucket::location),
        "state": state(import),
        "refresh_secs": (import.refresh_secs != 0).then_some(import.refresh_secs),
        "keep": import.keep,
        "snapshot": Some(status.snapshot).filter(|name| !name.is_empty()),
        "last": status.last.map(pass),
        "running": status.running.map(pass),
        "error": import.error(),
    })
}

fn to_row(import: &Import) -> Vec<String> {
    let status = import.status.clone().unwrap_or_default();
    let pass = status.running.or(status.last).unwrap_or_default();
    let refresh = if import.refresh_secs == 0 {
        "never".to_owned()
    } else {
        duration_text(import.refresh_secs)
    };
    let source = import.bucket.as_ref().map(Bucket::location).unwrap_or_default();
    let counts = [pass.changed, pass.removed, pass.skipped].map(|count| count.to_string());
    let snapshot = if status.snapshot.is_empty() { "-".to_owned() } else { status.snapshot };
    let start = [
        import.path.clone(),
        source,
        refresh,
        state(import).to_owned(),
        pass.files.to_string(),
        ByteSize(pass.bytes).to_string(),
    ];
    start.into_iter().chain(counts).chain([snapshot]).collect()
}

fn print(all: &[Import], format: Format) -> Result<()> {
    let head = [
        "PATH", "SOURCE", "REFRESH", "STATE", "FILES", "SIZE", "CHANGED", "REMOVED", "SKIPPED",
        "SNAPSHOT",
    ];
    output::print(
        format,
        || all.iter().map(to_json).collect(),
        || table(&head, &Vec::from_iter(all.iter().map(to_row))),
    )?;
    for import in all {
        let warn = |text: &str| eprintln!("warning: {}: {}", import.path, escape_line(text));
        import.error().inspect(|error| warn(error));
        let Some(last) = import.status.as_ref().and_then(|status| status.last.as_ref()) else {
            continue;
        };
        last.first_skipped.iter().for_each(|key| warn(&format!("skipped {key}")));
        if let more @ 1.. = last.skipped.saturating_sub(last.first_skipped.len() as u64) {
            warn(&format!("skipped {more} more objects, which the log of a metaserver names"));
        }
    }
    Ok(())
}
