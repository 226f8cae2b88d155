//! `curve iscsi serve`: a foreground iSCSI gateway.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Error, Result, ensure};
use curve_client::{MdsClient, MdsErrorKind, VolumeMetrics, VolumeOptions};
use curve_iscsi::{Access, Authentication, Gateway, Server};
use curve_types::{ISCSI_PORT, ISCSI_TARGET_PREFIX, IscsiName, Portal, VolumeId};
use curve_wire::telemetry::{MetricsPort, Registry};
use tokio::net::TcpListener;

use crate::connection::{self, ClusterArgs};
use crate::lifetime;

const EXAMPLE: &str = "Example:
  curve iscsi serve data --listen 192.0.2.10 --chap-dir /etc/curve/chap";

#[derive(clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Run a gateway. Several gateways for the same volumes take over from each other.
    #[command(after_help = EXAMPLE)]
    Serve(Serve),
}

#[derive(clap::Args)]
struct Serve {
    /// Names or ids of volumes. Each is LUN 0 of the target PREFIX:NAME, where NAME defaults to the
    /// volume's name.
    #[arg(required = true, value_name = "VOLUME[=NAME]", value_delimiter = ',')]
    volumes: Vec<String>,
    /// Address to listen on.
    #[arg(long, value_name = "IP[:PORT]", default_value = "127.0.0.1:3260", value_parser = parse_listen)]
    listen: SocketAddr,
    /// Address at which initiators reach this gateway and no other. Defaults to --listen.
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<Portal>,
    /// Address that discovery reports, such as a load balancer's; may be repeated. Defaults to the
    /// address that the initiator connected to.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    portal: Vec<Portal>,
    /// Start of the target names.
    #[arg(long, value_name = "IQN", default_value = ISCSI_TARGET_PREFIX)]
    prefix: IscsiName,
    #[command(flatten)]
    authentication: AuthenticationArgs,
    /// Allow only this initiator; may be repeated.
    #[arg(long, value_name = "IQN", value_delimiter = ',')]
    initiator: Vec<IscsiName>,
    /// Serve metrics over mutual TLS at this address, using the client certificate.
    #[arg(long, value_name = "ADDR")]
    listen_metrics: Option<SocketAddr>,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct AuthenticationArgs {
    /// Directory with the files username and password, and for mutual CHAP also mutualUsername and
    /// mutualPassword.
    #[arg(long, value_name = "DIR")]
    chap_dir: Option<PathBuf>,
    /// Let initiators log in without CHAP.
    #[arg(long)]
    no_auth: bool,
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text.trim();
    let bare = || text.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| (ip, ISCSI_PORT).into());
    text.parse().or_else(|_| bare()).map_err(|_| "expected IP or IP:PORT")
}

pub fn run(Args { cluster, verb: Verb::Serve(args) }: Args) -> Result<()> {
    lifetime::run_role(serve(args, &cluster))
}

async fn serve(args: Serve, cluster: &ClusterArgs) -> Result<()> {
    let listen = args.listen;
    ensure!(
        args.advertise.is_some() || !listen.ip().is_unspecified(),
        "--listen is {listen}: pass --advertise with the address at which initiators reach this gateway"
    );
    let authentication =
        args.authentication.chap_dir.map_or(Authentication::None, Authentication::Chap);
    let access = Access { authentication, initiators: args.initiator };
    access.secrets().map_err(Error::msg)?;
    let mds = connection::connect(&cluster.load()?)?;
    let volumes = resolve(&mds, &args.prefix, &args.volumes).await?;
    let stop = lifetime::stop_signal()?;
    let port = MetricsPort::optional(args.listen_metrics, mds.certificates()).await?;
    let listener =
        TcpListener::bind(listen).await.with_context(|| format!("listen on {listen}"))?;
    let portal = args.advertise.unwrap_or(listener.local_addr()?.into());
    volumes.keys().for_each(|target| println!("iscsi://{portal}/{target}/0"));

    let mut registry = Registry::default();
    let options =
        VolumeOptions { metrics: VolumeMetrics::register(&mut registry), ..Default::default() };
    let gateway = Arc::new(Gateway::new(&mds, portal, &volumes, options));
    let server = Server {
        targets: gateway.clone(),
        access,
        portals: args.portal,
        memory: Default::default(),
    };
    // The connections stay open until the gateway has seen which volumes are in use.
    let mut serving = std::pin::pin!(server.serve(listener));
    let ended = tokio::select! {
        () = stop => Ok(()),
        () = &mut serving => Ok(()),
        failed = MetricsPort::serve(port, registry) => failed,
    };
    gateway.stop().await;
    Ok(ended?)
}

/// Maps target names to volume ids, so that a target never changes to a new volume of the same name.
async fn resolve(
    mds: &MdsClient,
    prefix: &IscsiName,
    arguments: &[String],
) -> Result<BTreeMap<IscsiName, VolumeId>> {
    let mut targets = BTreeMap::new();
    for argument in arguments {
        let (reference, name) = argument.split_once('=').unwrap_or((argument, ""));
        let (reference, name) = (reference.trim(), name.trim());
        let by_id = match reference.parse::<VolumeId>() {
            Ok(id) => Some(mds.get_volume(id).await),
            Err(_) => None,
        };
        let volume = match by_id {
            Some(Ok(volume)) => volume,
            Some(Err(error)) if error.kind != MdsErrorKind::NotFound => return Err(error.into()),
            // The operator passes this form. A deleted volume must not stop the others' gateway.
            Some(Err(error)) if !name.is_empty() => {
                tracing::warn!(name, %error, "skipping a volume");
                continue;
            }
            _ => mds.get_volume(&*crate::claim_names::volume(mds, reference).await?).await?,
        };
        ensure!(!volume.name.contains('/'), "{reference:?} is part of a file system");
        ensure!(volume.snapshot.is_none(), "{reference:?} is a snapshot: serve a clone of it");
        let id = VolumeId::from_bytes(volume.id[..].try_into().context("read the volume's id")?);
        let name = if name.is_empty() { &volume.name } else { name };
        let target = IscsiName::target(prefix.as_str(), name).map_err(Error::msg)?;
        ensure!(
            !targets.values().any(|other| *other == id),
            "volume {reference:?} is listed twice"
        );
        ensure!(
            targets.insert(target.clone(), id).is_none(),
            "two volumes would be the target {target}: rename one with VOLUME=NAME"
        );
    }
    ensure!(!targets.is_empty(), "none of the volumes exists");
    Ok(targets)
}
