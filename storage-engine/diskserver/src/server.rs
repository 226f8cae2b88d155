//! Process lifecycle: opens the device, starts the copysets, and runs the data plane, heartbeats
//! and metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::{LostBlock, RecordsDisk, ScrubOrder, ScrubReport};
use curve_client::{MdsClient, MdsError};
use curve_raft::{GroupReport, HostError, RaftHost};
use curve_store::{Store, StoreError};
use curve_types::CopysetId;
use curve_wire::net::{self, Listener};
use curve_wire::pki::PkiError;
use curve_wire::telemetry::{Registry, serve_metrics};
use curve_wire::tls::{Certificates, TlsError};
use thiserror::Error;
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::device::{self, OpenDevice};
use crate::heartbeat::send_heartbeats;
use crate::{AddressBook, DeviceError, DiskServerOptions};

/// Time allowed for leadership transfers and shutdown before the process exits anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a server failed to start or stopped.
#[derive(Debug, Error)]
pub enum DiskServerError {
    #[error("load the certificates")]
    Identity(#[from] PkiError),
    #[error("listen on {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("set up the MDS client")]
    Mds(#[from] MdsError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("start the copysets")]
    Host(#[from] HostError),
    #[error("serve metrics")]
    Metrics(#[from] TlsError),
    /// The process must exit: later acknowledgements from the device cannot be trusted.
    #[error("the device failed")]
    DeviceFailed(#[source] StoreError),
    #[error("write the metadata records")]
    RecordsFailed(#[source] std::io::Error),
    /// See `RaftHost::failure`.
    #[error("the replica of copyset {copyset} stopped: {why}")]
    ReplicaFailed { copyset: CopysetId, why: String },
}

/// An open device with its copysets.
pub trait DiskServer: Send + Sync + 'static {
    fn store(&self) -> &Store;
    fn host(&self) -> &RaftHost;
    /// Peer addresses, which the heartbeat loop keeps up to date.
    fn addresses(&self) -> &AddressBook;
    fn register_metrics(&self, registry: &mut Registry);

    /// Called once a second with the reports that are sent to the MDS.
    fn observe(&self, reports: &[GroupReport]);

    /// Serves a data-plane socket until dropped.
    fn serve(&self, listener: Listener) -> impl Future<Output = ()> + Send;

    /// Transfers leadership where possible and stops every copyset.
    fn stop(&self) -> impl Future<Output = ()> + Send;

    /// Stops a replica and deletes its data.
    fn drop_replica(
        &self,
        copyset: CopysetId,
    ) -> impl Future<Output = Result<(), HostError>> + Send;

    /// Passes on the MDS's report of the space on each copyset's voters.
    fn set_space(&self, _copysets: BTreeMap<CopysetId, crate::CopysetSpace>) {}

    /// Passes on which volumes store the data of file systems.
    fn set_file_volumes(&self, _volumes: &[curve_types::VolumeId]) {}

    /// The disk of a metaserver's records.
    fn records_disk(&self) -> Option<RecordsDisk> {
        None
    }

    /// Whether a metaserver's replica has corrupt records that it has not rebuilt yet.
    fn is_damaged(&self, _copyset: CopysetId) -> bool {
        false
    }

    /// Resolves when the disk of a metaserver's records has failed.
    fn records_failure(&self) -> impl Future<Output = std::io::Error> + Send {
        std::future::pending()
    }

    /// Whether the local replica of `from` has yet to apply the split that creates `copyset`, or to
    /// learn that it has happened. If `copyset` were created by order before then, it would start
    /// empty on all replicas.
    fn is_split_pending(&self, from: CopysetId, copyset: CopysetId) -> bool {
        let _ = (from, copyset);
        false
    }

    /// Receives the cluster's feature level from the reply to each heartbeat.
    fn on_feature_level(&self, level: u32) {
        let _ = level;
    }

    /// Copysets that were split off `copyset`, oldest first.
    fn children(&self, copyset: CopysetId) -> Vec<u32> {
        let _ = copyset;
        Vec::new()
    }

    /// Replaces the set of scrub orders; scrubs that are not listed have ended.
    fn scrub(&self, orders: Vec<ScrubOrder>) {
        let _ = orders;
    }

    /// Progress of each ordered scrub.
    fn scrub_reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        BTreeMap::new()
    }

    /// The corrupt blocks that no other replica could supply.
    fn lost_blocks(&self) -> Vec<LostBlock> {
        Vec::new()
    }
}

async fn bind(address: SocketAddr) -> Result<Listener, DiskServerError> {
    net::bind(address).await.map_err(|source| DiskServerError::Listen { address, source })
}

/// Runs a server until `shutdown` resolves. `start` builds it from the open device.
pub async fn run<S, F>(
    options: DiskServerOptions,
    start: impl FnOnce(OpenDevice) -> F + Send,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DiskServerError>
where
    S: DiskServer,
    F: Future<Output = Result<Arc<S>, HostError>> + Send,
{
    let data = bind(options.listen).await?;
    let metrics = bind(options.listen_metrics).await?;
    let identity = Certificates::load(&options.tls_dir)?;
    let mds = MdsClient::connect(&options.mds, identity.clone())?;
    tokio::pin!(shutdown);
    let span = tracing::info_span!("open_device", path = %options.device.display());
    let (opened, copy, growth) = tokio::select! {
        opened = device::open(&options, &mds).instrument(span) => opened?,
        () = &mut shutdown => return Ok(()),
    };
    let (device, encryption) = (opened.device, opened.encryption.clone());
    let peer_key = opened.peer_key.clone();
    let server = start(opened).await?;
    server.host().limit_recovery(options.recovery_rate_max.map(|rate| rate.0));
    if let Some(rate) = options.busy_recovery_rate {
        server.host().set_busy_recovery_rate(rate.0);
    }
    tracing::info!(name = options.name, %device, address = options.advertise, "server started");

    let mut registry = Registry::default();
    server.register_metrics(&mut registry);
    let heartbeats = send_heartbeats(
        server.clone(),
        options.clone(),
        mds,
        Arc::new(copy),
        growth,
        (encryption, peer_key),
    )
    .instrument(tracing::info_span!("heartbeat", %device));
    let mut data_plane = Box::pin(server.serve(data));
    let outcome = tokio::select! {
        () = &mut data_plane => return Ok(()),
        () = heartbeats => Ok(()),
        served = serve_metrics(metrics, &identity, registry) => {
            served.map_err(DiskServerError::from)
        }
        error = device_failure(server.store()) => Err(DiskServerError::DeviceFailed(error)),
        error = server.records_failure() => Err(DiskServerError::RecordsFailed(error)),
        (copyset, why) = server.host().failure() => {
            Err(DiskServerError::ReplicaFailed { copyset, why })
        }
        () = &mut shutdown => Ok(()),
    };
    if let Err(error) = &outcome {
        let error = curve_wire::with_causes(error);
        tracing::error!(name = options.name, %device, error, "stopping after a fatal error");
        drop(data_plane);
        server.stop().await;
    } else {
        // The port stays open, to hear from the new leaders and to redirect clients to them.
        tokio::select! {
            () = server.stop() => {}
            () = data_plane => {}
        }
    }
    tracing::info!(name = options.name, "server stopped");
    outcome
}

/// Resolves when the device has failed.
async fn device_failure(store: &Store) -> StoreError {
    let (sender, receiver) = oneshot::channel();
    store.on_failure(Box::new(move |error| {
        let _ = sender.send(error);
    }));
    match receiver.await {
        Ok(error) => error,
        // The store was dropped without failing.
        Err(_) => std::future::pending().await,
    }
}

/// Transfers leadership where possible and stops every copyset, within `STOP_TIMEOUT`.
pub async fn shut_down(host: &RaftHost) {
    if tokio::time::timeout(STOP_TIMEOUT, host.shutdown()).await.is_err() {
        tracing::warn!(timeout = ?STOP_TIMEOUT, "timed out stopping the copysets");
    }
}
