//! Runs the operator: waits for the lease, starts the controllers, serves metrics.

mod claims;
mod controllers;
mod election;
mod in_use;
mod local_volumes;
mod lost_nodes;
mod manifests;
mod mds;
mod system;
mod watchdog;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use curve_wire::tls::Certificates;
use kube::Client;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use self::election::Election;
use crate::context::{Context, Settings};
use crate::metrics::{Controller as Kind, Metrics};

/// The timeout of an attempt to set up the metrics certificates at the start, and the pause after it.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const START_PAUSE: Duration = Duration::from_secs(2);
/// Interval for checking the Secret with the metrics certificates.
const METRICS_IDENTITY_EVERY: Duration = Duration::from_secs(60);

/// Runs until SIGTERM, or fails when the lease is lost or the controllers are stuck.
pub async fn run(client: Client, settings: Settings, listen_metrics: SocketAddr) -> Result<()> {
    let mut terminated = pin!(terminated());
    let identity = tokio::select! {
        () = &mut terminated => return Ok(()),
        identity = wait_for_metrics_identity(&client, &settings.namespace) => identity,
    };
    let (metrics, registry) = Metrics::register();
    let listener = curve_wire::net::bind(listen_metrics)
        .await
        .with_context(|| format!("listen on {listen_metrics}"))?;
    let own_client =
        curve_kubernetes::infer_client().await.context("create the client for the election")?;
    let mut election = Election::new(own_client, &settings.namespace, replica_name());
    let serving = curve_wire::telemetry::serve_metrics(listener, &identity, registry);
    let api = Arc::new(mds::MdsConnections::default());
    let namespace = settings.namespace.clone();
    let context = Arc::new(Context::new(client.clone(), settings, api, metrics));
    tokio::select! {
        () = terminated => {}
        served = serving => return served.context("serve metrics"),
        kept = keep_metrics_identity(client, &namespace, &identity) => return kept,
        led = lead(&mut election, context) => return led,
    }
    election.release().await;
    Ok(())
}

/// A replica that has lost the lease in an outage restarts during it. If it failed again and again,
/// kubelet's back-off would keep it down for up to five minutes after the outage.
async fn wait_for_metrics_identity(client: &Client, namespace: &str) -> Certificates {
    loop {
        let attempt = system::ensure_metrics_identity(client, namespace);
        let error = match timeout(START_TIMEOUT, attempt).await {
            Ok(Ok(identity)) => return Certificates::from(&identity),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => format!("the API server did not answer within {START_TIMEOUT:?}"),
        };
        tracing::warn!(error, "failed to set up the metrics certificates; retrying");
        sleep(START_PAUSE).await;
    }
}

/// Runs the controllers while this replica holds the lease. In-flight work cannot be undone, so a
/// replica that loses it exits, and restarts as a follower.
async fn lead(election: &mut Election, context: Arc<Context>) -> Result<()> {
    tracing::info!("waiting for the leader lease");
    let deadline = election.acquire().await;
    tracing::info!("acquired the leader lease");
    context.metrics.set_leading();
    let stuck = tokio::select! {
        // After a pause of the process, no new work starts before the deadline has been checked.
        biased;
        lost = election.keep(deadline) => return Err(lost.into()),
        stuck = watchdog::wait_until_stuck(&context) => stuck,
        () = controllers::run(context.clone()) => bail!("a controller ended"),
    };
    election.release().await;
    Err(stuck.into())
}

/// Renews the metrics Secret, and recreates it if it is deleted. The chart's pods could not start
/// without it, for example after a node reboot.
async fn keep_metrics_identity(
    client: Client,
    namespace: &str,
    certificates: &Certificates,
) -> Result<()> {
    loop {
        sleep(METRICS_IDENTITY_EVERY).await;
        match system::ensure_metrics_identity(&client, namespace).await {
            Ok(identity) => certificates.replace(&identity),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "failed to reconcile the metrics certificates");
            }
        }
    }
}

fn replica_name() -> String {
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

async fn observe<T, E: std::error::Error + 'static>(
    kind: Kind,
    name: &str,
    context: &Context,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, watchdog::RoundError<E>> {
    let begun = Instant::now();
    let span = tracing::info_span!("reconcile", ?kind, object = name);
    let result = watchdog::supervise(work).instrument(span).await;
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
