//! `curve metaserver`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use curve_client::MdsClient;
use curve_metaserver::MetaServerOptions;
use curve_types::{ByteSize, METADATA_CLASS};
use curve_wire::private;
use curve_wire::tls::Certificates;
use tokio::sync::mpsc;

use crate::disk_server::DiskServerArgs;
use crate::lifetime;

/// Memory for chunk tables, which metadata copysets do not use.
const TABLE_MEMORY: ByteSize = ByteSize(1 << 20);
/// What a metaserver uses beside its cache while many files are created.
const OTHER_MEMORY: u64 = 368 << 20;
const CACHE_MIN: u64 = 64 << 20;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve metaserver --name ms-0 --host node1 --device /var/lib/curve/log --device-size 2Gi \\
    --records /var/lib/curve/records --listen 0.0.0.0:7200 --advertise 10.0.0.1:7200 \\
    --mds 10.0.0.1:7100 --tls-dir /etc/curve/tls")]
pub struct Args {
    #[command(flatten)]
    disk: DiskServerArgs,
    /// Directory of the metadata database (inodes, directory entries). The Raft log is on --device.
    #[arg(long, value_name = "DIR")]
    records: PathBuf,
    /// Space that the database may take, including its reserve. [default: its whole file system]
    #[arg(long, value_name = "SIZE", env = "CURVE_RECORDS_SIZE")]
    records_size: Option<ByteSize>,
    /// Size of the metadata read cache. Heavy file creation uses up to 300 MiB more.
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    cache: ByteSize,
    /// Memory that the whole process should stay within. Sizes the cache, instead of --cache.
    #[arg(long, value_name = "SIZE", env = "CURVE_MEMORY_TARGET", conflicts_with = "cache")]
    memory_target: Option<ByteSize>,
}

fn cache_for(memory_target: ByteSize) -> ByteSize {
    ByteSize((memory_target.0.saturating_sub(OTHER_MEMORY) / 8 * 7).max(CACHE_MIN))
}

/// A mistyped `--records` must not change the modes of foreign files.
fn close_records(dir: &Path) {
    const ENTRIES: [&str; 4] = ["ballast", "keyspaces", "lock", "version"];
    if dir.join("keyspaces").is_dir() {
        let is_own = |name: &str| ENTRIES.contains(&name) || name.ends_with(".jnl");
        private::close_own(dir, is_own, private::close_tree);
    }
}

pub fn run(args: Args) -> Result<()> {
    let Args { disk, records, records_size, cache, memory_target } = args;
    let cache = memory_target.map_or(cache, cache_for);
    lifetime::run_role(async {
        let stop = lifetime::stop_signal()?;
        if !crate::node_directories::wait().await? {
            return Ok(());
        }
        close_records(&records);
        let disk = disk.options(METADATA_CLASS.to_owned(), TABLE_MEMORY).await?;
        let mds = MdsClient::connect(&disk.mds, Certificates::load(&disk.tls_dir)?)?;
        let (gc_queue, due) = mpsc::channel(1);
        let gc = curve_fs::run_background_work(mds, disk.name.clone(), due);
        let options = MetaServerOptions { disk, records, records_size, cache, gc_queue };
        tokio::select! {
            // The scheduler returns when the server does, and must not hide the server's result.
            biased;
            ran = curve_metaserver::run(options, stop) => Ok(ran?),
            () = gc => Ok(()),
        }
    })
}
