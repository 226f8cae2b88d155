//! Flags shared by `curve chunkserver` and `curve metaserver`.

mod host_network;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::builder::{BoolishValueParser, FalseyValueParser};
use curve_diskserver::{DiskServerOptions, ReadPolicy, StoreOptions};
use curve_types::{ByteSize, ParseSizeError};
use ipnet::IpNet;

/// Bytes per second. At a lower rate, with many rebuilds in parallel, a receiver could time out
/// waiting for the next snapshot part.
const RECOVERY_RATE_MIN: ByteSize = ByteSize(16 << 20);

#[derive(clap::Args)]
pub struct DiskServerArgs {
    /// Name of this process, unique in the cluster.
    #[arg(long)]
    name: String,
    /// Name of the machine, for the failure domain `host`.
    #[arg(long)]
    host: String,
    /// Name of the zone, for the failure domain `zone`. Defaults to --zone-file, or to the host.
    #[arg(long, default_value = "")]
    zone: String,
    /// File that holds the name of the zone; reread every second. Until it has named one, pools
    /// with the failure domain `zone` place no replicas here.
    #[arg(long, value_name = "FILE", env = "CURVE_ZONE_FILE")]
    zone_file: Option<PathBuf>,
    /// File or block device for the data and, without --log-device, the write-ahead log.
    #[arg(long, value_name = "FILE")]
    device: PathBuf,
    /// Size of the device file; reduced if the file system has a little less free space. A smaller
    /// file grows, and a larger one keeps its size. A block device is used whole.
    #[arg(long, value_name = "SIZE")]
    device_size: Option<ByteSize>,
    /// Separate file or block device for the write-ahead log, typically on a faster disk. Fixed
    /// when the device is formatted; both are required from then on.
    #[arg(long, value_name = "FILE")]
    log_device: Option<PathBuf>,
    /// Size of the log device file. A smaller one grows.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", requires = "log_device")]
    log_device_size: ByteSize,
    /// Format block devices even if they hold a file system, a partition table or other data, which
    /// is destroyed. Never applies to files or to Curve's own devices.
    #[arg(long, env = "CURVE_WIPE_FOREIGN_SIGNATURES", value_parser = BoolishValueParser::new())]
    wipe_foreign_signatures: bool,
    /// Rate limit for rebuild traffic that this server sends, in bytes per second: 16MiB or more.
    /// By default only --busy-recovery-rate applies. Catch-up of a returning replica is not
    /// limited, because clients may write faster than the limit.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    recovery_rate: Option<ByteSize>,
    /// Like --recovery-rate, but only while this server has client IO. The default is 100MiB.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    busy_recovery_rate: Option<ByteSize>,
    /// Disable lease reads and confirm leadership with a quorum on every read. A lease lasts 0.76 s
    /// after each confirmation and assumes that clock rates differ by at most 5%.
    #[arg(long)]
    no_lease: bool,
    /// Do not write zeroes to the unused parts of the device file in the background. This saves
    /// disk traffic, and makes the first small write to each block about a quarter slower.
    #[arg(long, env = "CURVE_NO_PREZERO", value_parser = FalseyValueParser::new())]
    no_prezero: bool,
    /// Address to listen on for client and Raft traffic.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7200")]
    listen: SocketAddr,
    /// Address at which clients and other servers reach this server.
    // Clap does not require it beside --address-ranges, which conflicts with it.
    #[arg(long, value_name = "HOST:PORT", required = true)]
    advertise: Option<String>,
    /// Advertise this host's address in the first of these ranges that has one, and listen on two
    /// free ports from 7700 to 7899. Replaces --advertise, --listen and --listen-metrics.
    #[arg(
        long,
        value_name = "CIDR,…",
        value_delimiter = ',',
        value_parser = host_network::parse_range,
        conflicts_with_all = ["advertise", "listen", "listen_metrics"]
    )]
    address_ranges: Vec<IpNet>,
    /// File to write the chosen metrics address to, for `curve health`.
    #[arg(long, value_name = "FILE", conflicts_with = "advertise")]
    address_file: Option<PathBuf>,
    /// Address to serve metrics on, over mutual TLS.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7209")]
    listen_metrics: SocketAddr,
    /// Addresses of all MDS.
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', required = true)]
    mds: Vec<String>,
    /// Directory with ca.crt, tls.crt and tls.key.
    #[arg(long, value_name = "DIR")]
    tls_dir: PathBuf,
}

fn rate(text: &str) -> Result<ByteSize, String> {
    let rate: ByteSize = text.parse().map_err(|error: ParseSizeError| error.to_string())?;
    match rate >= RECOVERY_RATE_MIN {
        true => Ok(rate),
        false => Err(format!("expected {RECOVERY_RATE_MIN} or more")),
    }
}

impl DiskServerArgs {
    /// Call this right before the server starts: it may choose ports, but does not reserve them.
    pub async fn options(
        mut self,
        device_class: String,
        table_memory: ByteSize,
    ) -> Result<DiskServerOptions> {
        let advertise = match self.advertise.take() {
            Some(address) => address,
            None => self.choose_addresses().await?.to_string(),
        };
        Ok(DiskServerOptions {
            name: self.name,
            host: self.host,
            zone: self.zone,
            zone_file: self.zone_file,
            wipe_foreign_signatures: self.wipe_foreign_signatures,
            device_class,
            device: self.device,
            device_size: self.device_size,
            log_device: self.log_device.map(|path| (path, self.log_device_size)),
            store: StoreOptions {
                table_bytes_max: table_memory.0,
                prezero: !self.no_prezero,
                ..StoreOptions::default()
            },
            recovery_rate_max: self.recovery_rate,
            busy_recovery_rate: self.busy_recovery_rate,
            read_policy: if self.no_lease { ReadPolicy::ReadIndex } else { ReadPolicy::Lease },
            listen: self.listen,
            advertise,
            listen_metrics: self.listen_metrics,
            mds: self.mds,
            tls_dir: self.tls_dir,
        })
    }

    /// Sets the ports to listen on, and returns the address to advertise.
    async fn choose_addresses(&mut self) -> Result<SocketAddr> {
        let own = host_network::own_addresses()?;
        let ip = host_network::choose_address(&self.host, &self.address_ranges, &own)?;
        let port = host_network::choose_ports(host_network::PORTS, (&self.name, &self.mds)).await?;
        self.listen.set_port(port);
        self.listen_metrics.set_port(port + 1);
        if let Some(file) = &self.address_file {
            let metrics = SocketAddr::from((Ipv4Addr::LOCALHOST, port + 1)).to_string();
            std::fs::write(file, metrics).with_context(|| format!("write {}", file.display()))?;
        }
        Ok(SocketAddr::new(ip, port))
    }
}

#[cfg(test)]
mod tests {
    use clap::Args as _;
    use curve_types::log_device_size_min;

    use super::*;

    #[test]
    fn a_log_of_the_default_size_is_enough_for_every_device() {
        let command = DiskServerArgs::augment_args(clap::Command::new("chunkserver"));
        let mut arguments = command.get_arguments();
        let size = arguments.find(|argument| argument.get_id() == "log_device_size");
        let default = size.expect("it is an argument").get_default_values()[0].to_str();
        let default: ByteSize = default.expect("UTF-8").parse().expect("a size");
        assert!(default >= log_device_size_min(ByteSize(u64::MAX)));
    }
}
