//! Connections to a cluster's pods through the API server's port forwarding.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use curve_wire::net::{Listener, Network, Stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::Target;

pub struct Tunnel {
    pods: Api<Pod>,
    selector: String,
}

impl Tunnel {
    pub fn new(Target { client, cluster }: &Target) -> Self {
        Self {
            pods: Api::namespaced(client.clone(), &cluster.namespace),
            selector: format!("curve.io/cluster={}", cluster.name),
        }
    }

    /// An MDS is known by its DNS name, `POD.SERVICE.NAMESPACE.svc`, and other servers by their IP.
    async fn resolve(&self, address: &str) -> Result<(String, u16)> {
        let Ok(socket) = address.parse::<SocketAddr>() else {
            let (host, port) = address.rsplit_once(':').context("the address has no port")?;
            return Ok((host.split('.').next().unwrap_or(host).to_owned(), port.parse()?));
        };
        let fields = format!("status.phase=Running,status.podIP={}", socket.ip());
        let found =
            self.pods.list(&ListParams::default().labels(&self.selector).fields(&fields)).await?;
        Ok((
            found.items.first().context("no server pod has this address")?.name_any(),
            socket.port(),
        ))
    }

    async fn forward(&self, address: &str) -> Result<Stream> {
        let (pod, port) = self.resolve(address).await?;
        // The forwarder's task runs until the stream is dropped.
        let stream = self.pods.portforward(&pod, &[port]).await?.take_stream(port);
        let (read, write) = tokio::io::split(stream.context("the port is not forwarded")?);
        Ok(Stream::new(Box::new(read), Box::new(write)))
    }
}

#[async_trait]
impl Network for Tunnel {
    async fn connect(&self, address: &str) -> io::Result<Stream> {
        self.forward(address)
            .await
            .map_err(|error| io::Error::other(format!("port forwarding: {error}")))
    }

    /// About eight round trips to an API server on another continent.
    fn setup_time(&self) -> Duration {
        Duration::from_secs(3)
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Listener> {
        Ok(tokio::net::TcpListener::bind(address).await?.into())
    }
}
