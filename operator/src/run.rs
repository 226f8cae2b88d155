//! Runs the operator: waits for the lease, starts the controllers, serves metrics.

pub(crate) mod claims;
mod controllers;
mod local_volumes;
mod lost_nodes;
mod manifests;
mod mds;
mod nodes;
mod system;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use curve_wire::tls::Certificates;
use kube::Client;
use kube_lease_manager::LeaseManagerBuilder;
use tokio::sync::watch;
use tracing::Instrument;

use crate::context::{Context, Settings};
use crate::metrics::{Controller as Kind, Metrics};

/// Name of the Lease for leader election.
const LEASE: &str = "curve-operator";
/// A leader that dies without releasing the lease is replaced after this time.
const LEASE_SECONDS: u64 = 15;
/// The leader renews this long before expiry. This is also the tolerated clock skew.
const LEASE_GRACE_SECONDS: u64 = 5;
/// Interval for checking the Secret with the metrics certificates.
const METRICS_IDENTITY_EVERY: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs until SIGTERM, or fails when the lease is lost.
pub async fn run(client: Client, settings: Settings, listen_metrics: SocketAddr) -> Result<()> {
    let (metrics, registry) = Metrics::register();
    let listener = curve_wire::net::bind(listen_metrics)
        .await
        .with_context(|| format!("listen on {listen_metrics}"))?;
    let identity = system::ensure_metrics_identity(&client, &settings.namespace)
        .await
        .context("set up the metrics certificates")?;
    let identity = Certificates::from(&identity);
    let serving = curve_wire::telemetry::serve_metrics(listener, &identity, registry);
    let api = Arc::new(mds::MdsConnections::default());
    let namespace = settings.namespace.clone();
    let context = Arc::new(Context::new(client.clone(), settings, api, metrics.clone()));
    tokio::select! {
        served = serving => served.context("serve metrics"),
        kept = keep_metrics_identity(client.clone(), &namespace, &identity) => kept,
        led = lead(client, &namespace, context, metrics) => led,
    }
}

/// Holds the lease while the controllers run.
async fn lead(
    client: Client,
    namespace: &str,
    context: Arc<Context>,
    metrics: Metrics,
) -> Result<()> {
    let manager = LeaseManagerBuilder::new(client.clone(), LEASE)
        .with_namespace(namespace)
        .with_identity(identity())
        .with_duration(LEASE_SECONDS)
        .with_grace(LEASE_GRACE_SECONDS)
        .build()
        .await
        .context("set up the leader lease")?;
    let (mut leading, renewal) = manager.watch().await;
    let result = tokio::select! {
        () = terminated() => Ok(()),
        result = work_while_leading(&mut leading, context, &metrics) => result,
    };
    metrics.set_leading(false);
    // Closing the channel releases the lease, so the other replica need not wait for it to expire.
    drop(leading);
    renewal.await.context("stop renewing the leader lease")?.context("release the leader lease")?;
    result
}

async fn work_while_leading(
    leading: &mut watch::Receiver<bool>,
    context: Arc<Context>,
    metrics: &Metrics,
) -> Result<()> {
    tracing::info!("waiting for the leader lease");
    leading.wait_for(|leading| *leading).await.context("wait for the leader lease")?;
    tracing::info!("acquired the leader lease");
    metrics.set_leading(true);
    tokio::select! {
        // In-flight work cannot be undone, so exit and restart as a follower.
        lost = leading.wait_for(|leading| !*leading) => {
            lost.context("watch the leader lease")?;
            bail!("the leader lease was lost")
        }
        () = controllers::run(context) => bail!("a controller ended"),
    }
}

/// Renews the metrics Secret, and recreates it if it is deleted. The chart's pods could not start
/// without it, for example after a node reboot.
async fn keep_metrics_identity(
    client: Client,
    namespace: &str,
    certificates: &Certificates,
) -> Result<()> {
    loop {
        tokio::time::sleep(METRICS_IDENTITY_EVERY).await;
        match system::ensure_metrics_identity(&client, namespace).await {
            Ok(identity) => certificates.replace(&identity),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "failed to reconcile the metrics certificates");
            }
        }
    }
}

fn identity() -> String {
    std::env::var("POD_NAME").unwrap_or_else(|_| format!("curve-operator-{}", std::process::id()))
}

/// Completes on SIGTERM or SIGINT.
async fn terminated() {
    use tokio::signal::unix::{SignalKind, signal};
    let listen = |kind| signal(kind).expect("signal handlers can be installed");
    let (mut terminate, mut interrupt) =
        (listen(SignalKind::terminate()), listen(SignalKind::interrupt()));
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

async fn observe<T, E: std::error::Error>(
    kind: Kind,
    name: &str,
    context: &Context,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let begun = Instant::now();
    let span = tracing::info_span!("reconcile", ?kind, object = name);
    let result = work.instrument(span).await;
    context.metrics.observe(kind, begun.elapsed(), result.is_err());
    if let Err(error) = &result {
        tracing::warn!(
            ?kind,
            name,
            error = curve_wire::with_causes(error),
            "reconciliation failed"
        );
    }
    result
}
