//! `curve fs du`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use curve_client::MdsClient;
use curve_fs::{Entry, TreeUsage};
use curve_types::ByteSize;
use serde_json::json;

use super::{maintain, path_text};
use crate::output::{self, Format, table};

#[derive(clap::Args)]
pub struct Args {
    name: String,
    /// Path within the file system.
    #[arg(default_value = "/")]
    path: PathBuf,
    /// Also list the directories down to this many levels below it.
    #[arg(short, long, default_value_t = 0)]
    depth: usize,
}

pub async fn run(mds: &MdsClient, Args { name, path, depth }: Args, format: Format) -> Result<()> {
    let place = crate::claim_names::current_files(mds, &name).await?;
    let (path, name) = (place.join(path), place.volume);
    let at = || format!("{path:?} in {name:?}");
    let found =
        maintain(mds, &name, async |fs| fs.usage(&path, depth).await.with_context(at)).await?;
    let to_json = |(entry, usage): &(Entry, TreeUsage)| {
        json!({
            "path": entry.path.to_string_lossy(),
            "bytes": usage.size,
            "pool_bytes": usage.pool_bytes,
            "bucket_bytes": usage.bucket_bytes,
            "files": usage.inodes,
            "walked": usage.is_walked,
        })
    };
    let row = |(entry, usage): &(Entry, TreeUsage)| {
        let sizes = [usage.size, usage.pool_bytes, usage.bucket_bytes]
            .map(|bytes| ByteSize(bytes).to_string());
        [&sizes[..], &[usage.inodes.to_string(), path_text(&entry.path)]].concat()
    };
    let text = || {
        table(
            &["SIZE", "IN POOL", "IN BUCKET", "FILES", "PATH"],
            &Vec::from_iter(found.iter().map(row)),
        )
    };
    output::print(format, || found.iter().map(to_json).collect(), text)
}
