//! HTTP requests to Vault. One address can lead to several servers, of which some are sealed or on
//! standby, so a failed request is repeated on a new connection.

use std::path::{Path, PathBuf};
use std::time::Duration;

use curve_wire::https::{ClientConfig, Trusted};
use curve_wire::with_causes;
use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use reqwest::{Client, Method, StatusCode, Url, redirect};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::keys::{KeyError, file};

/// For a request with its retries and a login. Three must fit into a client's call.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Leaves time to try another server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// If two of three servers are sealed, fewer than one request in 100 misses the third.
const ATTEMPTS_MAX: usize = 12;
const RETRY_PAUSE: Duration = Duration::from_millis(40);
const MESSAGE_CHARS_MAX: usize = 300;

pub struct Server {
    address: String,
    namespace: Option<String>,
    ca_file: Option<PathBuf>,
    connections: Mutex<Option<Connections>>,
}

struct Connections {
    /// The content of the CA file that `tls` was built from.
    pem: Vec<u8>,
    tls: ClientConfig,
    /// Has the idle connections. Dropped after a failure.
    client: Option<Client>,
}

pub struct Request<'a> {
    pub path: &'a str,
    pub token: Option<&'a HeaderValue>,
    /// `None` for a GET.
    pub body: Option<&'a Value>,
    pub deadline: Instant,
}

/// The deadline of a request that begins now.
pub fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

pub fn read(path: &Path) -> Result<Vec<u8>, KeyError> {
    file::read_bytes(path).map_err(|error| KeyError::Read { path: path.to_owned(), error })
}

/// Vault answers so for a version of a key that it lacks or has disabled, and for a wrong ciphertext.
pub fn is_invalid_request(error: &KeyError) -> bool {
    matches!(error, KeyError::Vault { status: Some(StatusCode::BAD_REQUEST), .. })
}

/// The token is invalid, or its policy does not allow the request.
pub fn is_denied(error: &KeyError) -> bool {
    matches!(error, KeyError::Vault { status: Some(StatusCode::FORBIDDEN), .. })
}

/// Whether another server, or a later attempt, may succeed. A standby redirects if it cannot forward,
/// and answers 412 if it lags. A sealed server answers 503.
pub fn is_transient(error: &KeyError) -> bool {
    let KeyError::Vault { status, .. } = error else { return false };
    status.is_none_or(|it| it.is_server_error() || matches!(it.as_u16(), 307 | 412 | 429))
}

impl Server {
    pub fn new(address: String, namespace: Option<String>, ca_file: Option<PathBuf>) -> Self {
        Self { address, namespace, ca_file, connections: Mutex::default() }
    }

    pub fn failed(&self, problem: &str) -> KeyError {
        self.error(None, problem)
    }

    fn error(&self, status: Option<StatusCode>, problem: &str) -> KeyError {
        let words = Vec::from_iter(problem.split_whitespace()).join(" ");
        let problem = words.chars().take(MESSAGE_CHARS_MAX).collect();
        KeyError::Vault { address: self.address.clone(), status, problem }
    }

    pub fn url(&self, path: &str) -> Result<Url, KeyError> {
        let address = &self.address;
        let url = Url::parse(&format!("{address}/v1/{path}")).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https") && !address.contains('@'))
            .ok_or_else(|| KeyError::Setting {
                field: "the Vault address",
                value: address.rsplit('@').next().unwrap_or_default().to_owned(),
                expected: "http(s)://HOST[:PORT], without a user or password",
            })
    }

    fn tls(&self, pem: &[u8]) -> Result<ClientConfig, KeyError> {
        let invalid = || self.failed("its CA file has no certificate in PEM format");
        let config = match self.ca_file {
            Some(_) => Trusted::from_pem(pem).ok_or_else(invalid)?.alone(),
            None => Trusted::default().with_system_roots(),
        };
        config.map_err(|error| self.failed(&with_causes(&error)))
    }

    fn client(&self) -> Result<Client, KeyError> {
        let pem = self.ca_file.as_deref().map(read).transpose()?.unwrap_or_default();
        let mut cached = self.connections.lock();
        let connections = match cached.take().filter(|it| it.pem == pem) {
            Some(current) => cached.insert(current),
            None => cached.insert(Connections { tls: self.tls(&pem)?, pem, client: None }),
        };
        if let Some(client) = &connections.client {
            return Ok(client.clone());
        }
        let builder = Client::builder()
            .tls_backend_preconfigured(connections.tls.clone())
            .connect_timeout(CONNECT_TIMEOUT)
            // A redirect or a proxy would receive the token.
            .redirect(redirect::Policy::none())
            .no_proxy();
        let client = builder.build().map_err(|error| self.failed(&with_causes(&error)))?;
        Ok(connections.client.insert(client).clone())
    }

    /// Only for requests that may be repeated.
    pub async fn send(&self, request: Request<'_>) -> Result<Value, KeyError> {
        let (url, mut more) = (self.url(request.path)?, 1..ATTEMPTS_MAX);
        loop {
            let client = self.client()?;
            let reply = timeout_at(request.deadline, self.send_once(&client, &url, &request)).await;
            let error = match reply.unwrap_or_else(|_| Err(self.failed("the request timed out"))) {
                Err(error) if is_transient(&error) => error,
                done => return done,
            };
            if let Some(connections) = &mut *self.connections.lock() {
                connections.client = None;
            }
            if more.next().is_none() || Instant::now() + RETRY_PAUSE >= request.deadline {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn send_once(
        &self,
        client: &Client,
        url: &Url,
        &Request { path, token, body, .. }: &Request<'_>,
    ) -> Result<Value, KeyError> {
        let mut request = match body {
            Some(body) => client.request(Method::POST, url.clone()).body(body.to_string()),
            None => client.request(Method::GET, url.clone()),
        };
        if let Some(token) = token {
            request = request.header("X-Vault-Token", token);
        }
        if let Some(namespace) = &self.namespace {
            request = request.header("X-Vault-Namespace", namespace.trim());
        }
        let exchange = async {
            let response = request.send().await?;
            Ok::<_, reqwest::Error>((response.status(), response.bytes().await?))
        };
        let (status, body) =
            exchange.await.map_err(|error| self.failed(&with_causes(&error.without_url())))?;
        let reply: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status == StatusCode::OK {
            return Ok(reply);
        }
        let errors = reply["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let problem = format!("{path}: {status}: {}", Vec::from_iter(errors).join("; "));
        Err(self.error(Some(status), &problem))
    }
}
