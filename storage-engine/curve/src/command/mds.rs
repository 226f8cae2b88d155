//! `curve mds`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use curve_mds::{
    DEVICE_SIZE_DEFAULT, KubernetesLogin, MasterKeyOptions, MdsOptions, OUT_AFTER_DEFAULT, Peer,
    ReadPolicy, VaultOptions,
};
use curve_types::ByteSize;

use crate::lifetime;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve mds --name mds-0 --data-dir /var/lib/mds --cluster-name demo --tls-dir /etc/curve/tls \\
    --peer mds-0,10.0.0.1:7100,10.0.0.1:7101 --peer mds-1,10.0.0.2:7100,10.0.0.2:7101 \\
    --peer mds-2,10.0.0.3:7100,10.0.0.3:7101")]
pub struct Args {
    /// Name of this MDS; must match one --peer.
    #[arg(long)]
    name: String,
    /// Directory for the device file.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Size of the device file. A smaller one grows.
    #[arg(long, value_name = "SIZE", default_value_t = Plain(DEVICE_SIZE_DEFAULT))]
    device_size: Plain,
    /// NAME,GRPC_HOST:PORT,RAFT_HOST:PORT of an MDS. Repeat for every member, including this one.
    #[arg(long = "peer", value_name = "PEER", required = true)]
    peers: Vec<Peer>,
    /// Address to listen on for gRPC requests.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7100")]
    listen_grpc: SocketAddr,
    /// Address to listen on for Raft traffic.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7101")]
    listen_raft: SocketAddr,
    /// Address to serve metrics on, over mutual TLS.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7109")]
    listen_metrics: SocketAddr,
    /// Directory with ca.crt, tls.crt, tls.key and cluster.key.
    #[arg(long, value_name = "DIR")]
    tls_dir: PathBuf,
    /// Name of the cluster.
    #[arg(long, value_name = "NAME")]
    cluster_name: String,
    /// Time without a heartbeat after which a chunkserver is marked out and its replicas are
    /// rebuilt elsewhere.
    #[arg(long, value_name = "SECONDS", default_value_t = OUT_AFTER_DEFAULT.as_secs())]
    out_after_secs: u64,
    /// Disable lease reads and confirm leadership with a quorum on every read.
    #[arg(long)]
    no_lease: bool,
    /// Do not raise the cluster's feature level above this, so that a rollback stays possible.
    #[arg(long, value_name = "LEVEL", env = "CURVE_FEATURE_LEVEL")]
    feature_level: Option<u32>,
    #[command(flatten)]
    master_key: MasterKeyArgs,
}

#[derive(clap::Args)]
struct MasterKeyArgs {
    /// Master keys for encrypted volumes, one per line, the current one first. [default: master.key
    /// in --tls-dir]
    #[arg(long, value_name = "FILE", env = "CURVE_MASTER_KEY_FILE")]
    master_key_file: Option<PathBuf>,
    /// Wrap data keys with Vault's transit engine instead.
    #[arg(long, value_name = "URL", env = "CURVE_VAULT_ADDRESS", requires = "vault_token_file")]
    vault_address: Option<String>,
    /// File with a Vault token. It is read for each request.
    #[arg(long, value_name = "FILE", env = "CURVE_VAULT_TOKEN_FILE", requires = "vault_address")]
    vault_token_file: Option<PathBuf>,
    /// Log in with this role of Vault's Kubernetes auth method. The token file then has a
    /// ServiceAccount's token.
    #[arg(long, value_name = "NAME", env = "CURVE_VAULT_ROLE", requires = "vault_address")]
    vault_role: Option<String>,
    /// Path of that auth method.
    #[arg(long, value_name = "PATH", env = "CURVE_VAULT_AUTH_MOUNT", default_value = "kubernetes")]
    vault_auth_mount: String,
    /// Path of the transit engine.
    #[arg(long, value_name = "PATH", env = "CURVE_VAULT_MOUNT", default_value = "transit")]
    vault_mount: String,
    /// Name of the transit key.
    #[arg(long, value_name = "NAME", env = "CURVE_VAULT_KEY", default_value = "curve")]
    vault_key: String,
    /// Vault namespace.
    #[arg(long, value_name = "NAME", env = "CURVE_VAULT_NAMESPACE")]
    vault_namespace: Option<String>,
    /// CA certificates of Vault, in place of the system's.
    #[arg(long, value_name = "FILE", env = "CURVE_VAULT_CA_FILE")]
    vault_ca_file: Option<PathBuf>,
}

impl From<MasterKeyArgs> for MasterKeyOptions {
    fn from(args: MasterKeyArgs) -> Self {
        let vault = args.vault_address.zip(args.vault_token_file);
        let vault = vault.map(|(address, token_file)| VaultOptions {
            address,
            token_file,
            kubernetes: args
                .vault_role
                .map(|role| KubernetesLogin { role, mount: args.vault_auth_mount }),
            mount: args.vault_mount,
            key: args.vault_key,
            namespace: args.vault_namespace,
            ca_file: args.vault_ca_file,
        });
        Self { file: args.master_key_file, vault }
    }
}

/// A size that is displayed without a space, as it is typed on a command line.
#[derive(Clone, Copy, Debug)]
pub struct Plain(pub ByteSize);

impl std::fmt::Display for Plain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.to_string().replace(' ', ""))
    }
}

impl std::str::FromStr for Plain {
    type Err = curve_types::ParseSizeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

pub fn run(args: Args) -> Result<()> {
    let options = MdsOptions {
        name: args.name,
        feature_level: args.feature_level,
        master_key: args.master_key.into(),
        data_dir: args.data_dir,
        device_size: args.device_size.0,
        peers: args.peers,
        listen_grpc: args.listen_grpc,
        listen_raft: args.listen_raft,
        listen_metrics: args.listen_metrics,
        tls_dir: args.tls_dir,
        cluster_name: args.cluster_name,
        out_after: Duration::from_secs(args.out_after_secs),
        read_policy: if args.no_lease { ReadPolicy::ReadIndex } else { ReadPolicy::Lease },
    };
    lifetime::run_role(async {
        let stop = lifetime::stop_signal()?;
        if !crate::node_directories::wait().await? {
            return Ok(());
        }
        Ok(curve_mds::run(options, stop).await?)
    })
}
