//! `curve chunkserver`.

use anyhow::{Result, ensure};
use curve_types::{ByteSize, METADATA_CLASS};

use crate::disk_server::DiskServerArgs;
use crate::lifetime;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve chunkserver --name cs-0 --host node1 --device /var/lib/curve/device --device-size 100Gi \\
    --listen 0.0.0.0:7200 --advertise 10.0.0.1:7200 --mds 10.0.0.1:7100 --tls-dir /etc/curve/tls")]
pub struct Args {
    #[command(flatten)]
    disk: DiskServerArgs,
    /// Device class, such as nvme, by which pools can select this disk.
    #[arg(long, value_name = "CLASS", default_value = "")]
    device_class: String,
    /// Memory for caching block maps; the rest are read from the device on demand. Caching all of
    /// them takes about 3 GiB per TiB in use.
    #[arg(long, value_name = "SIZE", default_value = "192MiB")]
    table_memory: ByteSize,
    /// Memory that the whole process should stay within. Sizes all caches, instead of
    /// --table-memory. Allow 512 MiB, and 256 MiB for each TiB of the device.
    #[arg(long, value_name = "SIZE", env = "CURVE_MEMORY_TARGET", conflicts_with = "table_memory")]
    memory_target: Option<ByteSize>,
}

pub fn run(args: Args) -> Result<()> {
    ensure!(
        args.device_class != METADATA_CLASS,
        "--device-class is {METADATA_CLASS:?}: this class is reserved for metaservers"
    );
    lifetime::run_role(async {
        let stop = lifetime::stop_signal()?;
        if !crate::node_directories::wait().await? {
            return Ok(());
        }
        let mut options = args.disk.options(args.device_class, args.table_memory).await?;
        options.store.memory_target = args.memory_target.map(|target| target.0);
        Ok(curve_chunkserver::run(options, stop).await?)
    })
}
