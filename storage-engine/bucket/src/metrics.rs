//! Counts S3 requests below the client's retries, so that a failing server shows before IO fails.

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use http::{Method, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use reqwest::redirect::Policy;

use crate::listing::{is_listing, without_invalid_keys};
use crate::transport::Transport;

/// Seconds, from a reply out of memory to one that waited for an election.
const LATENCY_BOUNDS: [f64; 9] = [0.000_1, 0.000_5, 0.002_5, 0.01, 0.025, 0.1, 0.5, 2.5, 30.0];

/// The metrics of one kind of request.
#[derive(Debug)]
pub struct RequestMetrics {
    pub count: Counter,
    pub errors: Counter,
    pub latency: Histogram,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            count: Counter::default(),
            errors: Counter::default(),
            latency: Histogram::new(LATENCY_BOUNDS),
        }
    }
}

impl RequestMetrics {
    pub fn record(&self, began: Instant, has_failed: bool) {
        self.count.inc();
        self.errors.inc_by(has_failed.into());
        self.latency.observe(began.elapsed().as_secs_f64());
    }
}

#[derive(Debug, Default)]
pub struct BucketMetrics {
    pub get: RequestMetrics,
    pub put: RequestMetrics,
    /// Deletions, and requests for credentials to an STS endpoint.
    pub other: RequestMetrics,
    pub cache_hit_bytes: Counter,
    pub cache_miss_bytes: Counter,
    pub shared_hit_bytes: Counter,
    pub shared_miss_bytes: Counter,
}

#[derive(Debug)]
pub struct CountingConnector {
    pub transport: Transport,
    pub metrics: Arc<BucketMetrics>,
}

impl HttpConnector for CountingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.transport.connect(options, Policy::default())?;
        Ok(HttpClient::new(CountingClient { client, metrics: self.metrics.clone() }))
    }
}

#[derive(Debug)]
struct CountingClient {
    client: HttpClient,
    metrics: Arc<BucketMetrics>,
}

#[async_trait]
impl HttpService for CountingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (metrics, may_be_absent) = match *request.method() {
            Method::GET => (&self.metrics.get, false),
            Method::PUT => (&self.metrics.put, false),
            _ => (&self.metrics.other, true),
        };
        let (began, is_listing) = (Instant::now(), is_listing(&request));
        let mut response = self.client.execute(request).await;
        let status = response.as_ref().map(HttpResponse::status);
        let is_ok = |status: StatusCode| {
            status.is_success() || may_be_absent && status == StatusCode::NOT_FOUND
        };
        metrics.record(began, !status.is_ok_and(is_ok));
        // `object_store` would retry it for minutes, like any other server error.
        if let Ok(response) = &mut response
            && response.status() == StatusCode::NOT_IMPLEMENTED
        {
            *response.status_mut() = StatusCode::BAD_REQUEST;
        }
        match response {
            Ok(response) if is_listing => without_invalid_keys(response).await,
            response => response,
        }
    }
}
