//! Logs and metrics, the same for every process.

mod exposition;

use std::io::{ErrorKind, IsTerminal};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
pub use prometheus_client::registry::Registry;
use thiserror::Error;
use tokio::sync::Semaphore;
use tracing_subscriber::EnvFilter;

pub use self::exposition::{Exposition, Labels, on_scrape};
use crate::net::{self, Listener, Stream};
use crate::pki::Validity;
use crate::pki::{Role, peer_identity};
use crate::tls::{Certificates, Protocol, TlsError};

/// Connections to the metrics port at a time; a scraper needs one.
const SCRAPES_MAX: usize = 16;
/// Longer scrapes are aborted, so that slow clients cannot occupy the slots.
const SCRAPE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The filter without `CURVE_LOG`. At `info`, openraft logs every message of every group.
const FILTER_DEFAULT: &str = "info,openraft=warn";

/// Logs go to stderr: JSON lines, or readable text on a terminal. `CURVE_LOG` filters.
///
/// Every long-running process starts with this call, so it also raises the descriptor limit.
pub fn init_logging() {
    let filter =
        EnvFilter::try_from_env("CURVE_LOG").unwrap_or_else(|_| EnvFilter::new(FILTER_DEFAULT));
    let stderr = || crate::terminal::LogLines(std::io::stderr());
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    let builder = builder.with_ansi(false);
    // A second call in one process keeps the first setting.
    let _ = if std::io::stderr().is_terminal() {
        builder.try_init()
    } else {
        builder.json().flatten_event(true).try_init()
    };
    crate::descriptors::raise_limit();
}

/// Why metrics cannot be served.
#[derive(Debug, Error)]
pub enum MetricsError {
    #[error("listen for metrics at {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("serve metrics")]
    Serve(#[source] TlsError),
}

/// A metrics port for processes where it is optional or uses a separate identity. It is bound
/// before the process takes over any volume, so that a bad address cannot interrupt I/O.
pub struct MetricsPort {
    listener: Listener,
    identity: Certificates,
}

impl MetricsPort {
    pub async fn bind(address: SocketAddr, identity: Certificates) -> Result<Self, MetricsError> {
        let listener = net::bind(address).await;
        let listener = listener.map_err(|source| MetricsError::Listen { address, source })?;
        Ok(Self { listener, identity })
    }

    pub async fn optional(
        address: Option<SocketAddr>,
        identity: &Certificates,
    ) -> Result<Option<Self>, MetricsError> {
        let Some(address) = address else { return Ok(None) };
        Self::bind(address, identity.clone()).await.map(Some)
    }

    /// Serves `registry` if there is a port. Returns only on failure.
    pub async fn serve(port: Option<Self>, registry: Registry) -> Result<(), MetricsError> {
        let Some(Self { listener, identity }) = port else {
            return std::future::pending().await;
        };
        serve_metrics(listener, &identity, registry).await.map_err(MetricsError::Serve)
    }
}

/// Serves `GET /metrics` over HTTPS to all roles of the cluster but tenants, until dropped.
pub async fn serve_metrics(
    listener: Listener,
    identity: &Certificates,
    registry: Registry,
) -> Result<(), TlsError> {
    serve_metrics_and_json(listener, identity, registry, Box::new(|_| None)).await
}

/// Returns the JSON document at a path, if there is one.
pub type Documents = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

struct Site {
    registry: Registry,
    documents: Documents,
}

pub async fn serve_metrics_and_json(
    listener: Listener,
    identity: &Certificates,
    mut registry: Registry,
    documents: Documents,
) -> Result<(), TlsError> {
    identity.check()?;
    let own = identity.clone();
    on_scrape(&mut registry, move |out| describe_certificate(out, &own));
    let site = Arc::new(Site { registry, documents });
    let slots = Arc::new(Semaphore::new(SCRAPES_MAX));
    loop {
        let slot = slots.clone().acquire_owned().await.expect("never closed");
        let (stream, address) = listener.accept().await;
        let (identity, site) = (identity.clone(), site.clone());
        tokio::spawn(async move {
            let _slot = slot;
            let scrape = serve_scrape(stream, address, identity, site);
            let _ = tokio::time::timeout(SCRAPE_TIMEOUT, scrape).await;
        });
    }
}

fn describe_certificate(out: &mut Exposition<'_>, certificates: &Certificates) -> std::fmt::Result {
    let identity = certificates.current();
    let Some(own) = Validity::of(&identity.cert_pem) else { return Ok(()) };
    let end = |validity: Validity| validity.issued + validity.lifetime;
    let authorities = identity.ca_pem.split_inclusive("-----END CERTIFICATE-----");
    let last_authority = authorities.filter_map(Validity::of).map(end).max();
    let expiry = last_authority.map_or(end(own), |last| last.min(end(own)));
    out.gauge(
        "curve_certificate_expiry_timestamp_seconds",
        "When this port's certificate expires, or its CA if that is earlier.",
        expiry.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
    )?;
    out.gauge(
        "curve_certificate_lifetime_seconds",
        "The time for which this port's certificate was issued.",
        own.lifetime.as_secs(),
    )
}

async fn serve_scrape(
    stream: Stream,
    address: SocketAddr,
    identity: Certificates,
    site: Arc<Site>,
) {
    let stream = match identity.accept(stream, Protocol::Http1).await {
        Ok(stream) => stream,
        // Kubernetes TCP probes connect and close every few seconds.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return,
        Err(error) => {
            tracing::warn!(%address, %error, "TLS handshake on the metrics port failed");
            return;
        }
    };
    // Metrics name the volumes of all tenants.
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if certificate
        .is_some_and(|der| matches!(peer_identity(der), Ok((Role::Tenant | Role::Gateway, _))))
    {
        return;
    }
    let service = service_fn(move |request: Request<Incoming>| {
        let response = answer(&request, &site);
        async move { Ok::<_, std::convert::Infallible>(response) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%address, %error, "metrics connection failed");
    }
}

fn answer(request: &Request<Incoming>, site: &Site) -> Response<Full<Bytes>> {
    let reply = |status, content_type, text: String| {
        Response::builder()
            .status(status)
            .header("content-type", content_type)
            .body(Full::new(Bytes::from(text)))
            .expect("static parts are valid")
    };
    let path = if request.method() == Method::GET { request.uri().path() } else { "" };
    if path != "/metrics" {
        return match (site.documents)(path) {
            Some(json) => reply(StatusCode::OK, "application/json", json),
            None => reply(StatusCode::NOT_FOUND, "text/plain", "try GET /metrics\n".to_owned()),
        };
    }
    let mut text = String::new();
    match prometheus_client::encoding::text::encode(&mut text, &site.registry) {
        Ok(()) => reply(StatusCode::OK, OPEN_METRICS, text),
        Err(error) => reply(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
    }
}
