//! Mutual TLS for the control plane, the metrics port and encrypted data connections. Every
//! handshake uses the process's current certificates, so they rotate without a restart. Open
//! connections are not affected.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use thiserror::Error;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::net::{self, Listener, Stream};
use crate::pki::{Identity, PkiError, Role};
use crate::with_causes;

/// Concurrent handshakes of a gRPC server; every client reconnects at once after a restart.
const HANDSHAKES_MAX: usize = 1024;
/// A silent peer gives up its handshake slot after this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why certificates cannot be used.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("parse {what}")]
    Pem { what: &'static str, source: rustls::pki_types::pem::Error },
    #[error("configure TLS with the certificates")]
    Rustls(#[from] rustls::Error),
    #[error("build the client certificate verifier")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds without CMake")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Gives `crypto_provider` to the libraries that build their own TLS configuration. Idempotent.
pub fn install_crypto_provider() {
    // Fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(crypto_provider()).install_default();
}

/// The application protocol of a connection.
#[derive(Clone, Copy)]
pub enum Protocol {
    Grpc,
    Http1,
    /// Frames of the data plane. No older release speaks it, so it requires TLS 1.3.
    Data,
}

impl Protocol {
    fn alpn(self) -> Vec<Vec<u8>> {
        match self {
            Self::Grpc => vec![b"h2".to_vec()],
            Self::Http1 => Vec::new(),
            Self::Data => vec![b"curve/1".to_vec()],
        }
    }

    fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        const TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
        match self {
            Self::Grpc | Self::Http1 => rustls::DEFAULT_VERSIONS,
            Self::Data => TLS13_ONLY,
        }
    }
}

/// An identity that can change while it is in use. Clones share it.
#[derive(Clone)]
pub struct Certificates {
    current: Arc<Mutex<Identity>>,
    /// Reread for every handshake.
    dir: Option<PathBuf>,
}

impl From<&Identity> for Certificates {
    fn from(identity: &Identity) -> Self {
        Self { current: Arc::new(Mutex::new(identity.clone())), dir: None }
    }
}

impl Certificates {
    /// Follows the files in `dir`.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        Ok(Self { dir: Some(dir.to_owned()), ..Self::from(&Identity::load(dir)?) })
    }

    /// Keeps the previous identity if `identity` is unusable.
    pub fn replace(&self, identity: &Identity) {
        let mut current = self.current.lock();
        if *current == *identity {
            return;
        }
        // The files are read one by one, so a certificate and its key can be of two generations.
        match server_config(identity, Protocol::Grpc) {
            Ok(_) => current.clone_from(identity),
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, "new certificates are unusable; keeping the previous ones");
            }
        }
    }

    pub fn current(&self) -> Identity {
        match self.dir.as_deref().map(Identity::load) {
            Some(Ok(identity)) => self.replace(&identity),
            Some(Err(error)) => {
                tracing::warn!(error = with_causes(&error), "failed to reload the certificates");
            }
            None => {}
        }
        self.current.lock().clone()
    }

    /// Fails if no handshake could succeed.
    pub fn check(&self) -> Result<(), TlsError> {
        server_config(&self.current(), Protocol::Grpc).map(drop)
    }

    /// Requires a client certificate of a trusted CA.
    pub async fn accept(
        &self,
        stream: Stream,
        protocol: Protocol,
    ) -> io::Result<server::TlsStream<Stream>> {
        let config = server_config(&self.current(), protocol).map_err(io::Error::other)?;
        TlsAcceptor::from(Arc::new(config)).accept(stream).await
    }

    /// Connects to a server in `role` at `HOST:PORT`.
    pub async fn connect(
        &self,
        address: &str,
        role: Role,
        protocol: Protocol,
    ) -> io::Result<client::TlsStream<Stream>> {
        self.connect_over(net::connect(address).await?, role, protocol).await
    }

    pub(crate) async fn connect_over(
        &self,
        stream: Stream,
        role: Role,
        protocol: Protocol,
    ) -> io::Result<client::TlsStream<Stream>> {
        let config = client_config(&self.current(), protocol).map_err(io::Error::other)?;
        let name = ServerName::try_from(role.server_name()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// A channel to the MDS at an [`endpoint`], which is dialled when first used.
    pub fn mds_channel(&self, endpoint: &Endpoint) -> Channel {
        let certificates = self.clone();
        let dial = move |uri: Uri| {
            let certificates = certificates.clone();
            async move {
                let address = uri.authority().map_or("", |authority| authority.as_str());
                certificates.connect(address, Role::Mds, Protocol::Grpc).await.map(TokioIo::new)
            }
        };
        endpoint.connect_with_connector_lazy(tower::service_fn(dial))
    }

    /// The authenticated connections of `listener`, for a gRPC server.
    pub fn incoming(
        self,
        listener: Listener,
    ) -> impl futures::Stream<Item = io::Result<server::TlsStream<Stream>>> {
        let accepted = futures::stream::unfold(listener, |listener| async move {
            Some((listener.accept().await, listener))
        });
        let handshakes = accepted.map(move |(stream, address)| {
            let certificates = self.clone();
            async move {
                let handshake = certificates.accept(stream, Protocol::Grpc);
                let done = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()?;
                let log = |error: &io::Error| tracing::debug!(%address, %error, "handshake failed");
                done.inspect_err(log).ok().map(Ok)
            }
        });
        handshakes.buffer_unordered(HANDSHAKES_MAX).filter_map(std::future::ready)
    }
}

/// The gRPC endpoint at `HOST:PORT`. With the scheme `https`, tonic would add a second TLS layer.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Endpoint::from_shared(format!("http://{address}"))
}

type Parsed = (RootCertStore, Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn parse(identity: &Identity) -> Result<Parsed, TlsError> {
    install_crypto_provider();
    let pem = |what| move |source| TlsError::Pem { what, source };
    let mut roots = RootCertStore::empty();
    for cert in CertificateDer::pem_slice_iter(identity.ca_pem.as_bytes()) {
        roots.add(cert.map_err(pem("ca.crt"))?)?;
    }
    let chain = CertificateDer::pem_slice_iter(identity.cert_pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(pem("tls.crt"))?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(pem("tls.key"))?;
    Ok((roots, chain, key))
}

fn server_config(identity: &Identity, protocol: Protocol) -> Result<ServerConfig, TlsError> {
    let (roots, chain, key) = parse(identity)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build()?;
    let builder = ServerConfig::builder_with_provider(crypto_provider());
    let builder = builder.with_protocol_versions(protocol.versions())?;
    let mut config = builder.with_client_cert_verifier(verifier).with_single_cert(chain, key)?;
    config.alpn_protocols = protocol.alpn();
    Ok(config)
}

fn client_config(identity: &Identity, protocol: Protocol) -> Result<ClientConfig, TlsError> {
    let (roots, chain, key) = parse(identity)?;
    let builder = ClientConfig::builder_with_provider(crypto_provider());
    let builder = builder.with_protocol_versions(protocol.versions())?;
    let mut config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    config.alpn_protocols = protocol.alpn();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::pki::{Authority, Validity};

    async fn shakes_hands(client: &Certificates, server: &Certificates) -> bool {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let listener = Listener::from(listener);
        let accepted = async { server.accept(listener.accept().await.0, Protocol::Grpc).await };
        let (accepted, connected) =
            tokio::join!(accepted, client.connect(&address, Role::Mds, Protocol::Grpc));
        accepted.is_ok() && connected.is_ok()
    }

    #[tokio::test]
    async fn each_handshake_uses_the_latest_usable_files() {
        let dir = tempfile::tempdir().expect("directory");
        let [old, new] = [(); 2].map(|()| Authority::generate("demo").expect("CA"));
        let issue = |authority: &Authority| authority.issue(Role::Mds, "*").expect("issue");
        issue(&old).save(dir.path()).expect("save");
        let server = Certificates::load(dir.path()).expect("load");
        let client = Certificates::from(&issue(&old));
        assert!(shakes_hands(&client, &server).await);

        Identity { key_pem: issue(&old).key_pem, ..issue(&new) }.save(dir.path()).expect("save");
        assert!(shakes_hands(&client, &server).await, "a half-written directory was used");
        issue(&new).save(dir.path()).expect("save");
        assert!(!shakes_hands(&client, &server).await);
        client.replace(&issue(&new));
        assert!(shakes_hands(&client, &server).await);

        let minute = Duration::from_secs(60);
        let expired = Validity { issued: SystemTime::now() - 2 * minute, lifetime: minute };
        client.replace(&new.issue_for(Role::Admin, "me", Some(expired)).expect("issue"));
        assert!(!shakes_hands(&client, &server).await);
    }
}
