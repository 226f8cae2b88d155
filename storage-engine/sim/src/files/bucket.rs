//! An S3 server in memory, below the client's retries. Its requests can be slow, fail before or
//! after they take effect, or take effect long after the client has given up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::proto;
use curve_testbed::{network, os};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, LAST_MODIFIED, RANGE};
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use jiff::Timestamp;
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::source::{self, Source};

pub const NAME: &str = "bucket";
/// Nothing connects to it: `curve_bucket::simulate` replaces the HTTP client.
pub const ENDPOINT: &str = "http://s3.invalid";

/// The bucket as the MDS stores it.
pub fn settings() -> proto::Bucket {
    proto::Bucket {
        name: NAME.into(),
        endpoint: ENDPOINT.into(),
        access_key: "key".into(),
        secret_key: "secret".into(),
        ..proto::Bucket::default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Well,
    Slow,
    Failing,
    Down,
}

#[derive(Clone, Debug)]
pub struct Bucket(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    rng: StdRng,
    health: Health,
    /// The data of each object, and when it was stored.
    objects: BTreeMap<String, (Bytes, Timestamp)>,
    /// Requests that their clients have given up, and when they take effect.
    late: Vec<(Duration, Request)>,
    late_count: u64,
    /// The keys that a late request has written.
    late_keys: BTreeSet<String>,
    wall_offset_secs: i64,
    /// A second bucket on the same server.
    source: Source,
}

#[derive(Debug)]
struct Request {
    method: Method,
    /// Its query, if it is for the source.
    source_query: Option<String>,
    key: String,
    /// The first and the last byte.
    range: Option<(usize, usize)>,
    body: Bytes,
}

impl Bucket {
    pub fn new(rng: StdRng) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng,
            health: Health::Well,
            objects: BTreeMap::new(),
            late: Vec::new(),
            late_count: 0,
            late_keys: BTreeSet::new(),
            wall_offset_secs: 0,
            source: Source::default(),
        })))
    }

    pub fn set_health(&self, health: Health) {
        self.0.lock().health = health;
    }

    /// Completes the late requests, and steps the server's clock.
    pub fn age(&self, by_secs: i64) {
        let mut state = self.0.lock();
        state.complete_late(Duration::MAX);
        state.wall_offset_secs += by_secs;
    }

    pub(crate) fn with_source<T>(&self, work: impl FnOnce(&mut Source) -> T) -> T {
        work(&mut self.0.lock().source)
    }

    pub fn keys(&self) -> Vec<String> {
        self.0.lock().objects.keys().cloned().collect()
    }

    /// A late upload can follow the deletion of its block, so only a scan finds that object.
    pub fn keys_without_late_upload(&self) -> Vec<String> {
        let state = self.0.lock();
        state.objects.keys().filter(|key| !state.late_keys.contains(*key)).cloned().collect()
    }

    pub fn late_requests(&self) -> u64 {
        self.0.lock().late_count
    }
}

fn respond(status: StatusCode) -> http::response::Builder {
    Response::builder().status(status).header(ETAG, "\"0\"")
}

pub fn refuse(status: StatusCode, code: &str) -> http::Result<HttpResponse> {
    let body = format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>");
    respond(status).body(body.into())
}

impl State {
    fn complete_late(&mut self, now: Duration) {
        for (_, request) in Vec::from_iter(self.late.extract_if(.., |(due, _)| *due <= now)) {
            let _ = self.execute(request);
        }
    }

    fn execute(&mut self, request: Request) -> http::Result<HttpResponse> {
        if let Some(query) = &request.source_query {
            assert_eq!(request.method, Method::GET, "an import never changes its bucket");
            return self.source.get(&request.key, query, request.range);
        }
        match request.method {
            Method::PUT => {
                let secs =
                    os::WALL_BEGIN_S + self.wall_offset_secs + network::now().as_secs() as i64;
                let now = Timestamp::from_second(secs).expect("in this century");
                self.objects.insert(request.key, (request.body, now));
                respond(StatusCode::OK).body(Bytes::new().into())
            }
            Method::DELETE => {
                self.objects.remove(&request.key);
                respond(StatusCode::NO_CONTENT).body(Bytes::new().into())
            }
            _ if request.key.is_empty() => self.list(),
            _ => self.get(&request),
        }
    }

    fn get(&self, request: &Request) -> http::Result<HttpResponse> {
        let Some((data, stored)) = self.objects.get(&request.key) else {
            return refuse(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let date = stored.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let (response, body) = match request.range {
            None => (respond(StatusCode::OK), data.clone()),
            Some((first, _)) if first >= data.len() => {
                return refuse(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange");
            }
            Some((first, last)) => {
                let last = last.min(data.len() - 1);
                let range = format!("bytes {first}-{last}/{}", data.len());
                let response = respond(StatusCode::PARTIAL_CONTENT).header(CONTENT_RANGE, range);
                (response, data.slice(first..=last))
            }
        };
        response.header(LAST_MODIFIED, date).header(CONTENT_LENGTH, body.len()).body(body.into())
    }

    /// The bucket has one file system, so the prefix does not matter.
    fn list(&self) -> http::Result<HttpResponse> {
        let entries = self.objects.iter().map(|(key, (data, stored))| {
            let size = data.len();
            format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size>\
                 <LastModified>{stored}</LastModified></Contents>"
            )
        });
        let body = format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries));
        respond(StatusCode::OK).body(body.into())
    }

    fn latency(&mut self) -> Duration {
        let ms_max = if self.health == Health::Slow { 8000 } else { 10 };
        Duration::from_millis(self.rng.random_range(1..ms_max))
    }

    fn handle(&mut self, request: Request) -> Result<HttpResponse, HttpError> {
        let now = network::now();
        self.complete_late(now);
        let broken = |kind| Err(HttpError::new(kind, io::Error::other("simulated")));
        let response = match (self.health, self.rng.random_range(0..4)) {
            (Health::Down, _) => return broken(HttpErrorKind::Connect),
            (Health::Failing, 0) => refuse(StatusCode::SERVICE_UNAVAILABLE, "SlowDown"),
            (Health::Failing, 1) => {
                let _ = self.execute(request);
                refuse(StatusCode::INTERNAL_SERVER_ERROR, "InternalError")
            }
            (Health::Failing, 2) => {
                let due = now + Duration::from_millis(self.rng.random_range(0..90_000));
                if request.method == Method::PUT {
                    self.late_keys.insert(request.key.clone());
                }
                self.late.push((due, request));
                self.late_count += 1;
                return broken(HttpErrorKind::Interrupted);
            }
            _ => self.execute(request),
        };
        Ok(response.expect("the headers are valid"))
    }
}

#[async_trait]
impl HttpService for Bucket {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().trim_start_matches('/');
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let query = head.uri.query().unwrap_or_default();
        let range = head.headers.get(RANGE).and_then(|range| {
            let (first, last) = range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
            Some((first.parse().ok()?, last.parse().ok()?))
        });
        let request = Request {
            source_query: (bucket == source::NAME).then(|| query.to_owned()),
            key: key.to_owned(),
            method: head.method,
            range,
            body: body.collect().await?.to_bytes(),
        };
        let latency = self.0.lock().latency();
        sleep(latency / 2).await;
        let response = self.0.lock().handle(request);
        sleep(latency / 2).await;
        response
    }
}
