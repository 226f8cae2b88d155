//! `curve playground`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Subcommand;
use curve_playground::{BadPlan, Options, Requested, RequestedS3};
use curve_types::ByteSize;
use tokio::task::LocalSet;

use crate::bucket_access::{SESSION_TOKEN, bucket_keys, session_token};
use crate::lifetime;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve playground start --dir /var/tmp/curve > /tmp/playground.json &
  until grep -s '\"ready\":true' /tmp/playground.json; do sleep 1; done
  export CURVE_CONFIG=/var/tmp/curve/client.toml
  curve status")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run a cluster until SIGTERM, and print one line of JSON when it is ready. Data persists
    /// across restarts in the same directory.
    #[command(after_help = "Example:
  curve playground start --dir /var/tmp/curve --chunkservers 4
  curve playground start --dir /var/tmp/curve --metaservers 3 --s3 embedded")]
    Start(StartArgs),
    /// Run the embedded S3 server as a child of a playground.
    #[command(hide = true)]
    #[command(after_help = "Example:
  curve playground serve-s3 --dir /var/tmp/curve")]
    ServeS3 {
        #[arg(long)]
        dir: PathBuf,
    },
}

#[derive(clap::Args)]
struct StartArgs {
    /// Directory for devices, certificates, logs and client.toml.
    #[arg(long)]
    dir: PathBuf,
    /// Number of MDS: 1 or 3. Cannot be changed later. [default: 3]
    #[arg(long, value_name = "N")]
    mds: Option<u32>,
    /// Number of chunkservers: at least 3. Can be increased later. [default: 3]
    #[arg(long, value_name = "N")]
    chunkservers: Option<u32>,
    /// Number of metaservers, needed for file systems: 0 or at least 3. Can be increased later.
    /// [default: 0]
    #[arg(long, value_name = "N")]
    metaservers: Option<u32>,
    /// Store file data in an S3 bucket: `embedded`, or http://HOST:PORT[/BUCKET].
    ///
    /// `embedded` starts a built-in S3 server. An external server is accessed with the keys in
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the bucket (`playground` by default) must
    /// exist. Requires metaservers, and cannot be changed later.
    #[arg(long, value_name = "embedded|URL")]
    s3: Option<String>,
    /// Size of each new chunkserver's device file. Existing ones grow to it, unless they differ in
    /// size or chunkservers are added. [default: 4Gi]
    #[arg(long, value_name = "SIZE")]
    device_size: Option<ByteSize>,
    /// Put each new chunkserver's write-ahead log in a separate device file of this size.
    #[arg(long, value_name = "SIZE")]
    log_device_size: Option<ByteSize>,
    /// Time without a heartbeat after which a chunkserver is marked out and its replicas are
    /// rebuilt elsewhere.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    out_after_secs: u64,
    /// Disable lease reads, which assume bounded clock drift, and confirm every read with a quorum.
    #[arg(long)]
    no_lease: bool,
    /// Do not raise the feature level above this, so that an older version can still start here.
    #[arg(long, value_name = "LEVEL")]
    feature_level: Option<u32>,
}

pub fn run(args: Args) -> Result<()> {
    let args = match args.verb {
        Verb::Start(args) => args,
        Verb::ServeS3 { dir } => {
            return lifetime::run_role(async {
                curve_playground::serve_s3(&dir, lifetime::stop_signal()?).await
            });
        }
    };
    curve_wire::telemetry::init_logging();
    curve_wire::tls::install_crypto_provider();
    // Single-threaded, because the parent-death signal fires when the spawning thread exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    LocalSet::new().block_on(&runtime, start(args))
}

async fn start(args: StartArgs) -> Result<()> {
    let stop = lifetime::stop_signal()?;
    let requested = Requested {
        mds: args.mds,
        chunkservers: args.chunkservers,
        metaservers: args.metaservers,
        device_size: args.device_size,
        log_device_size: args.log_device_size,
        s3: args.s3.as_deref().map(|text| RequestedS3::parse(text, lasting_keys)).transpose()?,
    };
    let StartArgs { dir, out_after_secs, no_lease, feature_level, .. } = args;
    let options = Options { dir, requested, out_after_secs, no_lease, feature_level };
    curve_playground::run(options, stop).await
}

/// The keys of an external S3 server, which the playground stores.
fn lasting_keys() -> Result<[String; 2]> {
    if session_token().is_some() {
        let text = format!("{SESSION_TOKEN} is set, but --s3 needs keys that do not expire");
        return Err(BadPlan(text).into());
    }
    bucket_keys()
}
