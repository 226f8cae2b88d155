//! TLS for data and Raft connections: the cluster's mode as this process knows it, and the TLS
//! sessions that `auth` binds its handshake to.
//!
//! The mode comes only from the MDS. A caller never falls back from TLS to plain text. A server
//! that refuses plain text makes it use TLS instead, so a caller with a stale mode still connects.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::watch;

use crate::net::Stream;
use crate::nodes::Agent;
use crate::pki::Role;
use crate::proto::{EncryptionMode, EncryptionReport, Nodes};
use crate::tls::{Certificates, Protocol};

/// The first byte of a TLS connection: a record of the type `handshake`.
pub(crate) const TLS_FIRST_BYTE: u8 = 22;
/// The `tls-exporter` channel binding of RFC 9266.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-Channel-Binding";
/// rustls reads 4 KiB at a time, which would cost a system call each.
const READ_BUFFER: usize = 64 << 10;
/// Clients may learn a mode or a key at once, but servers only with their next heartbeat.
pub(crate) const SERVERS_FOLLOW_WITHIN: Duration = Duration::from_secs(5);

/// A value that both ends of one TLS session share, and that differs in any other session.
pub(crate) type Binding = [u8; 32];

/// Decides whether a process's connections use TLS. Clones share the mode. The default has no
/// certificates, and makes only plain connections.
#[derive(Clone, Default)]
pub struct Encryption {
    /// With the role of the servers that are dialled.
    certificates: Option<(Certificates, Role)>,
    mode: watch::Sender<EncryptionMode>,
    plain_connections: Arc<AtomicU32>,
    /// The nodes whose agents a server accepts.
    nodes: watch::Sender<Nodes>,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Encryption({:?})", self.mode())
    }
}

/// Counts a plain connection that this process serves, until it is dropped.
pub(crate) struct PlainConnection(Arc<AtomicU32>);

impl Drop for PlainConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Encryption {
    /// Disabled at first. `servers` is the role of the processes that are dialled.
    pub fn new(certificates: Certificates, servers: Role) -> Self {
        Self { certificates: Some((certificates, servers)), ..Self::default() }
    }

    /// The same mode, for dialling servers of another role.
    pub fn towards(&self, servers: Role) -> Self {
        let certificates = self.certificates.clone().map(|(own, _)| (own, servers));
        Self { certificates, ..self.clone() }
    }

    pub fn mode(&self) -> EncryptionMode {
        *self.mode.borrow()
    }

    /// Follows an `EncryptionMode` from the MDS. An unknown one must not turn TLS off.
    pub fn set_mode(&self, raw: i32) {
        let mode = EncryptionMode::try_from(raw).unwrap_or(EncryptionMode::Required);
        if self.mode.send_if_modified(|current| std::mem::replace(current, mode) != mode) {
            tracing::debug!(mode = mode.name(), "following the cluster's encryption mode");
        }
    }

    pub fn report(&self) -> EncryptionReport {
        let plain_connections = self.plain_connections.load(Ordering::Relaxed);
        EncryptionReport { mode: self.mode().into(), plain_connections, is_declined: false }
    }

    pub fn set_nodes(&self, nodes: Nodes) {
        self.nodes.send_replace(nodes);
    }

    /// Resolves once the agent's node is deleted.
    pub(crate) async fn revokes(&self, agent: Option<Agent>) {
        let Some(agent) = agent else { return std::future::pending().await };
        // It cannot fail, because `self` is a sender.
        let _ = self.nodes.subscribe().wait_for(|nodes| nodes.refuses(&agent)).await;
    }

    pub(crate) fn count_plain(&self) -> PlainConnection {
        self.plain_connections.fetch_add(1, Ordering::Relaxed);
        PlainConnection(self.plain_connections.clone())
    }

    /// Resolves once the mode is one that `is_wanted` accepts.
    pub(crate) async fn wait_for(&self, is_wanted: fn(EncryptionMode) -> bool) {
        // It cannot fail, because `self` is a sender.
        let _ = self.mode.subscribe().wait_for(|mode| is_wanted(*mode)).await;
    }

    /// Resolves once a connection that this process has dialled should be replaced.
    pub(crate) async fn outdates(&self, is_tls: bool) {
        if !is_tls {
            return self.wait_for(EncryptionMode::is_on).await;
        }
        // The mode may be off already, if a server that had not followed yet demanded TLS.
        loop {
            self.wait_for(|mode| !mode.is_on()).await;
            tokio::time::sleep(SERVERS_FOLLOW_WITHIN).await;
            if !self.mode().is_on() {
                return;
            }
        }
    }

    fn certificates(&self) -> io::Result<&(Certificates, Role)> {
        self.certificates.as_ref().ok_or_else(|| io::Error::other("no certificates for TLS"))
    }

    pub(crate) async fn connect(&self, stream: Stream) -> io::Result<(Stream, Binding)> {
        let (certificates, role) = self.certificates()?;
        let tls = certificates.connect_over(buffered(stream), *role, Protocol::Data).await?;
        let binding = tls.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None);
        Ok((split(tls), binding.map_err(io::Error::other)?))
    }

    /// Also returns the caller if it is an agent.
    pub(crate) async fn accept(
        &self,
        stream: Stream,
    ) -> io::Result<(Stream, Binding, Option<Agent>)> {
        let tls = self.certificates()?.0.accept(buffered(stream), Protocol::Data).await?;
        let session = tls.get_ref().1;
        let binding = session.export_keying_material([0; 32], EXPORTER_LABEL, None);
        let agent = session.peer_certificates().and_then(|chain| Agent::of(chain.first()?));
        if let Some(agent) = agent.as_ref().filter(|agent| self.nodes.borrow().refuses(agent)) {
            return Err(io::Error::other(format!("node {} was deleted", agent.node)));
        }
        Ok((split(tls), binding.map_err(io::Error::other)?, agent))
    }
}

fn buffered(stream: Stream) -> Stream {
    let (read, write) = stream.into_split();
    Stream::new(Box::new(BufReader::with_capacity(READ_BUFFER, read)), write)
}

fn split(tls: impl AsyncRead + AsyncWrite + Send + 'static) -> Stream {
    let (read, write) = tokio::io::split(tls);
    Stream::new(Box::new(read), Box::new(write))
}

impl EncryptionMode {
    /// Whether new connections use TLS.
    pub fn is_on(self) -> bool {
        self != Self::Disabled
    }

    /// As `curve status` shows it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::Enabling => "enabling",
            Self::Required => "required",
        }
    }
}

#[cfg(test)]
mod tests;
