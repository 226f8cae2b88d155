//! The plain objects below a prefix, which imports read and exports write.
//!
//! `object_store` only signs these requests. Its own client cannot address every key, fails a whole
//! listing over one such key, and lists neither versions nor the parts of an upload.

mod destination;
mod listing;
mod source;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto;
use curve_types::Backoff;
use curve_wire::with_causes;
use futures::TryStreamExt;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{HeaderMap, Method, StatusCode};
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpRequestBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use reqwest::redirect::Policy;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

pub use self::destination::{Destination, Mark};
pub use self::listing::{Listed, Listing, Page};
pub use self::source::ImportedBlock;
use crate::connection::{Connector, Environment, client_options};
use crate::error::REASON_LEN_MAX;
use crate::settings::{Credentials, Settings, bad_certificates};
use crate::transport::Transport;
use crate::{BucketError, BucketMetrics};

/// Concurrent requests. At 100 ms each, they fetch over a thousand small objects per second.
const REQUESTS_MAX: usize = 128;
/// More than a block, and than a listing of the longest keys.
const BODY_LEN_MAX: usize = 16 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// What the signature of a request encodes in a query, and in a path.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

/// A client of a bucket. Keys are relative to its prefix.
pub struct Prefix {
    bucket: String,
    url: String,
    /// Empty, or with a final slash.
    prefix: String,
    region: String,
    /// `None` for a public bucket.
    credentials: Option<AwsCredentialProvider>,
    client: HttpClient,
    retry_timeout: Duration,
    requests: Semaphore,
    metrics: Arc<BucketMetrics>,
}

#[derive(Default)]
struct Request<'a> {
    method: Method,
    /// `None` addresses the bucket.
    key: Option<&'a [u8]>,
    query: Vec<(&'static str, &'a [u8])>,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorBody {
    code: String,
    message: String,
}

fn unquoted(e_tag: &str) -> String {
    e_tag.trim_start_matches("W/").trim_matches('"').to_owned()
}

impl Response {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn e_tag(&self) -> String {
        unquoted(self.header(ETAG.as_str()))
    }

    /// The S3 error, if it is one. The completion of an upload can fail after status 200.
    fn error(&self, method: &Method) -> Option<ErrorBody> {
        if self.status.is_success() && method != Method::POST {
            return None;
        }
        let error: ErrorBody = quick_xml::de::from_reader(&self.body[..]).unwrap_or_default();
        (!self.status.is_success() || !error.code.is_empty()).then_some(error)
    }
}

impl Prefix {
    /// Whether a URL can address a key. That of any other key would lead to another object.
    pub fn can_address(key: &[u8]) -> bool {
        key.split(|byte| *byte == b'/').all(|name| !matches!(name, b"" | b"." | b".."))
    }

    /// Does not contact the server. Failing requests are retried for `retry_timeout`.
    pub fn open(
        at: &proto::Bucket,
        retry_timeout: Duration,
        metrics: Arc<BucketMetrics>,
    ) -> Result<Self, BucketError> {
        let settings = Settings::of_new(at)?;
        let failed = |error| match settings.certificates.is_empty() {
            true => BucketError::Request { bucket: settings.name.clone(), error },
            false => bad_certificates(),
        };
        let environment = Environment { metrics: metrics.clone(), ..Environment::of_process() };
        let connector = Connector::new(&settings, &environment, retry_timeout).map_err(failed)?;
        // A tenant's server must not lead the cluster's processes to other addresses.
        let client = Transport::new(&settings.certificates)
            .and_then(|transport| transport.connect(&client_options(&settings), Policy::none()))
            .map_err(failed)?;
        let Settings { name, url, region, prefix, credentials, .. } = settings;
        let is_public = matches!(credentials, Credentials::Anonymous);
        Ok(Self {
            bucket: name,
            url,
            prefix: if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") },
            region,
            credentials: (!is_public).then_some(connector.credentials),
            client,
            retry_timeout,
            requests: Semaphore::new(REQUESTS_MAX),
            metrics,
        })
    }

    pub fn full_key(&self, key: &[u8]) -> Vec<u8> {
        [self.prefix.as_bytes(), key].concat()
    }

    /// The full key of an object, for messages.
    pub fn key_text(&self, key: &[u8]) -> String {
        String::from_utf8_lossy(&self.full_key(key)).into_owned()
    }

    /// Returns only a successful response.
    async fn send(&self, request: &Request<'_>) -> Result<Response, BucketError> {
        let (began, mut backoff) = (Instant::now(), Backoff::new(PAUSE_MIN, PAUSE_MAX));
        loop {
            let mut reason = match self.attempt(request).await {
                Err(reason) => reason,
                Ok(response) => {
                    let Some(ErrorBody { code, message }) = response.error(&request.method) else {
                        return Ok(response);
                    };
                    let reason = match &*code {
                        "" => format!("the server answered with status {}", response.status),
                        _ => format!("{message} ({code})"),
                    };
                    if !is_transient(response.status, &code) {
                        return Err(self.refusal(response.status, code, reason));
                    }
                    reason
                }
            };
            if began.elapsed() >= self.retry_timeout {
                reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
                return Err(BucketError::Unavailable { bucket: self.bucket.clone(), reason });
            }
            sleep(backoff.next_delay()).await;
        }
    }

    fn refusal(&self, status: StatusCode, code: String, mut reason: String) -> BucketError {
        reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
        BucketError::Refused { bucket: self.bucket.clone(), status: status.as_u16(), code, reason }
    }

    /// The error for a successful response that S3 would not give.
    fn unexpected(&self, reason: &str) -> BucketError {
        self.refusal(StatusCode::OK, String::new(), reason.to_owned())
    }

    fn parse<T: DeserializeOwned>(&self, response: &Response) -> Result<T, BucketError> {
        let parsed = quick_xml::de::from_reader(&response.body[..]);
        parsed.map_err(|_| self.unexpected("the response is not that of an S3 server"))
    }

    async fn attempt(&self, request: &Request<'_>) -> Result<Response, String> {
        let _slot = self.requests.acquire().await;
        let began = std::time::Instant::now();
        let response = self.exchange(request).await.map_err(|error| with_causes(&*error));
        let metrics = match request.method {
            Method::GET => &self.metrics.get,
            Method::PUT => &self.metrics.put,
            _ => &self.metrics.other,
        };
        metrics.record(began, !response.as_ref().is_ok_and(|it| it.status.is_success()));
        response
    }

    async fn exchange(
        &self,
        Request { method, key, query, headers, body }: &Request<'_>,
    ) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
        let mut url = self.url.clone();
        if let Some(key) = key {
            url = format!("{url}/{}", percent_encode(&self.full_key(key), IN_PATH));
        }
        for (position, (name, value)) in query.iter().enumerate() {
            let separator = if position == 0 { '?' } else { '&' };
            url = format!("{url}{separator}{name}={}", percent_encode(value, IN_QUERY));
        }
        let mut builder =
            http::Request::builder().method(method).uri(reqwest::Url::parse(&url)?.as_str());
        if [Method::PUT, Method::POST].contains(method) {
            builder = builder.header(CONTENT_LENGTH, body.len());
        }
        let builder = headers.iter().fold(builder, |all, (name, value)| all.header(*name, value));
        let mut request = builder.body(HttpRequestBody::from(body.clone()))?;
        if let Some(provider) = &self.credentials {
            let credential = provider.get_credential().await?;
            // An upload has a signed Content-MD5 instead.
            let signer = AwsAuthorizer::new(&credential, "s3", &self.region);
            signer.with_sign_payload(method != Method::PUT).try_authorize(&mut request, None)?;
        }
        let (head, body) = self.client.execute(request).await?.into_parts();
        let (mut pieces, mut len, mut stream) = (Vec::new(), 0, body.bytes_stream());
        // The callers refuse a truncated body.
        while len <= BODY_LEN_MAX
            && let Some(piece) = stream.try_next().await?
        {
            len += piece.len();
            pieces.push(piece);
        }
        Ok(Response { status: head.status, headers: head.headers, body: pieces.concat().into() })
    }
}

/// Whether a retry may succeed. Servers return 400 for an upload that is corrupted or stalls in transit.
fn is_transient(status: StatusCode, code: &str) -> bool {
    let is_failure = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
    is_failure
        || [StatusCode::OK, StatusCode::TOO_MANY_REQUESTS].contains(&status)
        || ["RequestTimeout", "BadDigest"].contains(&code)
}

/// `None` for a refusal with status 404.
fn if_present<T>(result: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
    match result {
        Err(BucketError::Refused { status: 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}
