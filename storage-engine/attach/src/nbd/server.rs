//! The NBD listener: a Unix socket that only its owner can connect to, removed on shutdown.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use curve_client::BlockDevice;
use curve_wire::with_causes;
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::connection;
use super::negotiation::Export;
use crate::private_socket::{self, BindError, SocketFile};

/// Clients at a time; nbdcopy opens 4, qemu 1.
const CONNECTIONS_MAX: usize = 16;
/// With the default 208 KiB, server and client wake each other five times per 1 MiB read.
pub const SEND_BUFFER: usize = 2 << 20;
/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long clients get to read their last replies at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A bound socket; dropping it removes the socket file.
#[derive(Debug)]
pub struct NbdServer {
    listener: UnixListener,
    _file: SocketFile,
}

impl NbdServer {
    /// Listens on `path`, replacing a stale socket. The socket appears only once it accepts
    /// connections, and only its owner can open it.
    pub fn bind(path: &Path) -> Result<Self, BindError> {
        let (listener, file) = private_socket::bind(path)?;
        Ok(Self { listener, _file: file })
    }

    /// Serves `device` until `stop` fires, then completes the accepted commands and returns.
    pub async fn serve(self, device: Arc<dyn BlockDevice>, name: String, stop: CancellationToken) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut clients = JoinSet::new();
        loop {
            while clients.try_join_next().is_some() {}
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = accept(&self.listener, &slots) => accepted,
            };
            let (stream, slot) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(export = name, %error, "failed to accept an NBD connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            // A client sees the size at the time it connects.
            let export = Export {
                description: format!("Curve volume {name}"),
                name: name.clone(),
                size: device.size(),
                read_only: device.read_only(),
            };
            let (device, stop) = (device.clone(), stop.clone());
            let connection = async move {
                let _slot = slot;
                if let Err(error) = connection::serve(stream, device, export, stop).await {
                    tracing::warn!(error = with_causes(&error), "NBD connection failed");
                }
            };
            clients.spawn(connection.instrument(tracing::info_span!("nbd", export = name)));
        }
        let drained = async { while clients.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!(
                export = name,
                "timed out waiting for NBD clients to read their replies"
            );
        }
    }
}

async fn accept(
    listener: &UnixListener,
    slots: &Arc<Semaphore>,
) -> io::Result<(tokio::net::UnixStream, tokio::sync::OwnedSemaphorePermit)> {
    let slot = slots.clone().acquire_owned().await.expect("never closed");
    let (stream, _) = listener.accept().await?;
    set_socket_send_buffer_size(&stream, SEND_BUFFER)?;
    Ok((stream, slot))
}
