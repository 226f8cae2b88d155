//! The HTTP client below `object_store`, whose own client accepts no other certificate verifier.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_wire::https::{ClientConfig, Trusted};
use object_store::client::{HttpClient, HttpService};
use object_store::{ClientConfigKey, ClientOptions, Error};
use rand::seq::SliceRandom;
use reqwest::Proxy;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;

/// Enough for one block at full concurrency over 10 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The default of `object_store`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const USER_AGENT: &str = concat!("curve/", env!("CARGO_PKG_VERSION"));

static SIMULATED: OnceLock<HttpClient> = OnceLock::new();

/// Sends all S3 requests of this process to `server` instead of the network. Only the first call
/// has an effect.
pub fn simulate(server: impl HttpService + 'static) {
    SIMULATED.get_or_init(|| HttpClient::new(server));
}

#[derive(Debug)]
pub enum Transport {
    Network(Arc<ClientConfig>),
    Simulated(HttpClient),
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "S3", source: error.into() }
}

impl Transport {
    pub fn new(trusted: &Trusted) -> Result<Self, Error> {
        Ok(match SIMULATED.get() {
            Some(client) => Self::Simulated(client.clone()),
            None => Self::Network(Arc::new(trusted.with_system_roots().map_err(failed)?)),
        })
    }

    /// Of the options, only the proxy and `allow_http` apply.
    pub fn connect(&self, options: &ClientOptions, redirects: Policy) -> Result<HttpClient, Error> {
        let tls = match self {
            Self::Network(tls) => ClientConfig::clone(tls),
            Self::Simulated(client) => return Ok(client.clone()),
        };
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(allows_http.as_deref() != Some("true"))
            .redirect(redirects)
            .user_agent(USER_AGENT)
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            .dns_resolver(Shuffled)
            // Decompression would change the sizes of objects.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate();
        // Otherwise reqwest follows HTTP_PROXY, HTTPS_PROXY and NO_PROXY.
        if let Some(proxy) = options.get_config_value(&ClientConfigKey::ProxyUrl) {
            builder = builder.proxy(Proxy::all(proxy).map_err(failed)?);
        }
        builder.build().map(HttpClient::new).map_err(failed)
    }
}

/// Spreads the connections over all addresses of a name.
struct Shuffled;

impl Resolve for Shuffled {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut found = Vec::from_iter(tokio::net::lookup_host((name.as_str(), 0)).await?);
            found.shuffle(&mut rand::rng());
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}
