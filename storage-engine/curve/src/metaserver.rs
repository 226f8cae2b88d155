//! `curve metaserver`.

use std::collections::HashSet;
use std::path::PathBuf;

use anyhow::Result;
use curve_client::MdsClient;
use curve_fs::{FileSystem, FsError};
use curve_metaserver::MetaServerOptions;
use curve_types::{ByteSize, METADATA_CLASS, VolumeId};
use curve_wire::pki::Identity;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::disk_server::DiskServerArgs;
use crate::lifetime;

/// Its copysets have no blocks.
const TABLE_MEMORY: ByteSize = ByteSize(1 << 20);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve metaserver --name ms-0 --host node1 --device /var/lib/curve/log --device-size 2Gi \\
    --records /var/lib/curve/records --listen 0.0.0.0:7200 --advertise 10.0.0.1:7200 \\
    --mds 10.0.0.1:7100 --tls-dir /etc/curve/tls")]
pub struct Args {
    #[command(flatten)]
    disk: DiskServerArgs,
    /// Directory for files, directories and their attributes; the device has the log of changes.
    #[arg(long, value_name = "DIR")]
    records: PathBuf,
    /// Memory for records that were read. While many files are made, all else takes up to 300 MiB more.
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    cache: ByteSize,
}

pub fn run(args: Args) -> Result<()> {
    let Args { disk, records, cache } = args;
    let disk = disk.options(METADATA_CLASS.to_owned(), TABLE_MEMORY);
    lifetime::run_role(async {
        let stop = lifetime::stop_signal()?;
        let mds = MdsClient::connect(&disk.mds, &Identity::load(&disk.tls_dir)?)?;
        let (overdue, named) = mpsc::channel(1);
        let collecting = collect(mds, disk.name.clone(), named);
        let options = MetaServerOptions { disk, records, cache, overdue };
        tokio::select! {
            // The other ends with it.
            biased;
            ran = curve_metaserver::run(options, stop) => Ok(ran?),
            () = collecting => Ok(()),
        }
    })
}

/// Finishes what dead mounts have begun, deletes what file systems do not need any more and compacts their files,
/// as a client of theirs. One whose data cannot be reached holds up no other.
async fn collect(mds: MdsClient, node: String, mut overdue: mpsc::Receiver<(VolumeId, u16)>) {
    let (mut collecting, mut ids) = (JoinSet::new(), HashSet::new());
    loop {
        tokio::select! {
            Some(ended) = collecting.join_next() => {
                ids.remove(&ended.expect("no panic"));
            }
            named = overdue.recv() => {
                let Some(id) = named else { return };
                if ids.insert(id) {
                    let (mds, node) = (mds.clone(), node.clone());
                    collecting.spawn(async move {
                        if let Err(error) = collect_one(&mds, &node, id).await {
                            tracing::warn!(%error, partition = ?id, "garbage or fragments are left");
                        }
                        id
                    });
                }
            }
        }
    }
}

async fn collect_one(
    mds: &MdsClient,
    node: &str,
    (id, partition): (VolumeId, u16),
) -> Result<(), FsError> {
    let file_system = FileSystem::attach(mds, id, &format!("{node}.{partition}")).await?;
    let collected = file_system.collect(partition).await;
    let compacted = file_system.compact_fragmented(partition).await;
    collected.and(compacted).and(file_system.detach().await)
}
