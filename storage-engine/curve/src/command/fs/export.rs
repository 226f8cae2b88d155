//! `curve fs export`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use curve_api::policy::check_path;
use curve_api::proto::Bucket;
use curve_client::MdsClient;
use curve_fs::{ExportRequest, Exported};
use curve_wire::terminal::escape_line;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::sleep;

use super::copies::POLL;
use crate::bucket_access::AccessArgs;
use crate::claim_names::{self, Prefer};
use crate::command::volume::backup::volume_by;
use crate::output::{self, Format};
use crate::{lifetime, progress};

#[derive(clap::Args)]
pub struct Args {
    /// The file system, or FILE_SYSTEM@SNAPSHOT for an existing snapshot.
    name: String,
    /// The directory, from the root of the file system or from the top of the snapshot.
    path: Option<String>,
    /// The bucket to write to.
    #[arg(long)]
    bucket: String,
    /// S3 endpoint. Defaults to Amazon S3.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket. [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// The directory of the bucket to write to.
    #[arg(long)]
    prefix: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
    /// Delete the objects that an export of this directory has written, and whose files are gone.
    #[arg(long)]
    delete: bool,
    /// Allow an encrypted file system. The objects are not encrypted.
    #[arg(long)]
    decrypt: bool,
    /// Also write the result to this file, if the export succeeds.
    #[arg(long, value_name = "FILE", hide = true)]
    summary_file: Option<PathBuf>,
}

pub async fn run(mds: &MdsClient, args: Args, format: Format) -> Result<()> {
    let Args {
        name,
        path,
        bucket,
        endpoint,
        region,
        prefix,
        access,
        delete,
        decrypt,
        summary_file,
    } = args;
    let place = claim_names::files(mds, &name, Prefer::Claim).await?;
    let (file_system, snapshot) = (&place.volume, place.snapshot.as_deref());
    let path = match path {
        None if snapshot.is_none() && !name.contains('/') => {
            bail!("the directory is missing: expected a path such as /runs/42, or / for all files")
        }
        path => path.unwrap_or_else(|| "/".to_owned()),
    };
    check_path("path", &path).map_err(anyhow::Error::msg)?;
    let path = place.join_text(&path);
    let [endpoint, region, prefix] = [endpoint, region, prefix].map(Option::unwrap_or_default);
    let mut bucket = Bucket { name: bucket, endpoint, region, prefix, ..Bucket::default() };
    curve_bucket::trim_location(&mut bucket);
    let bucket = &access.apply(bucket)?;
    let file_system = volume_by(file_system);
    let request = ExportRequest {
        file_system,
        snapshot,
        path: &path,
        bucket,
        deletes: delete,
        decrypts: decrypt,
    };
    let (exported, bar) = (Mutex::new(Exported::default()), progress::counter("export"));
    let show = async {
        loop {
            bar.set_message(exported.lock().to_string());
            sleep(POLL).await;
        }
    };
    tokio::select! {
        done = curve_fs::export(mds, request, &exported, lifetime::stop_signal()?) => done?,
        never = show => never,
    }
    bar.finish_and_clear();
    report(&exported.into_inner(), summary_file, format)
}

fn report(done: &Exported, summary_file: Option<PathBuf>, format: Format) -> Result<()> {
    let json = || {
        json!({
            "files": done.files,
            "bytes": done.bytes,
            "uploaded_files": done.uploaded_files,
            "uploaded_bytes": done.uploaded_bytes,
            "deleted": done.deleted,
            "foreign": done.foreign,
            "skipped": done.skipped,
            "first_skipped": done.first_skipped,
            "failed": done.failed,
            "first_failed": done.first_failed,
        })
    };
    output::print(format, json, || format!("{done}\n"))?;
    for (what, files) in [("skipped", &done.first_skipped), ("cannot read", &done.first_failed)] {
        files.iter().for_each(|file| eprintln!("warning: {what} {}", escape_line(file)));
    }
    let first = done.first_failed.first().map_or("", String::as_str);
    ensure!(
        done.failed == 0,
        "{} files cannot be read, such as {first}; all others are exported",
        done.failed
    );
    let such_as =
        done.first_skipped.first().map(|first| format!(", such as {first}")).unwrap_or_default();
    let write =
        |file| std::fs::write(file, format!("{done}{such_as}")).context("write --summary-file");
    summary_file.map_or(Ok(()), write)
}
