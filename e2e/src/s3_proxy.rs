//! A fault-injecting proxy in front of an S3 server. It simulates unreliable networks, proxies and
//! overloaded servers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{self, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::{StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{ETAG, HeaderValue, RANGE};
use hyper::http::{request, response};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, client, server};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::random::Random;

const DELAY: Duration = Duration::from_secs(1);
/// Pause that lets the preceding part of a response be flushed.
const SENT: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// Responds with a 5xx status without forwarding the request.
    Refused,
    Late,
    /// Forwards the request and drops the response.
    Unanswered,
    /// Flips a bit of the request body.
    DamagedUpload,
    WrongTag,
    /// Closes the connection in the middle of the response body.
    Truncated,
    /// Flips a bit of the response body.
    DamagedDownload,
}

const ANY: [Fault; 3] = [Fault::Refused, Fault::Late, Fault::Unanswered];
const UPLOAD: [Fault; 2] = [Fault::DamagedUpload, Fault::WrongTag];
const DOWNLOAD: [Fault; 2] = [Fault::Truncated, Fault::DamagedDownload];
/// Every so many requests of one kind get a fault that has not occurred yet, so that a short test
/// meets all of them.
const FIRST_FAULT_PERIOD: u64 = 3;

pub struct S3Proxy {
    address: SocketAddr,
    way: Arc<Way>,
    /// Dropping the runtime stops the proxy.
    _runtime: Runtime,
}

impl S3Proxy {
    /// `server` is a socket address. Injects a fault into one in `share` requests.
    pub fn start(server: &str, share: u64, seed: u64) -> Result<Self> {
        let runtime = Runtime::new()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        let none = [&ANY[..], &UPLOAD, &DOWNLOAD].concat().into_iter().map(|fault| (fault, 0));
        let chance = Mutex::new(Chance {
            random: Random(seed),
            counts: none.collect(),
            requests: BTreeMap::new(),
            damaged: BTreeSet::new(),
        });
        let way = Arc::new(Way { server: server.to_owned(), share, chance });
        runtime.spawn(serve(listener, way.clone()));
        Ok(Self { address, way, _runtime: runtime })
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Fails unless every kind of fault was injected at least once.
    pub fn ensure_harmful(&self) -> Result<()> {
        let chance = self.way.chance.lock().unwrap_or_else(PoisonError::into_inner);
        ensure!(chance.counts.values().all(|count| *count > 0), "{:?}", chance.counts);
        Ok(())
    }
}

async fn serve(listener: TcpListener, way: Arc<Way>) {
    while let Ok((stream, _)) = listener.accept().await {
        let way = way.clone();
        let service = service_fn(move |request| way.clone().pass(request));
        let connection = server::conn::http1::Builder::new();
        tokio::spawn(connection.serve_connection(TokioIo::new(stream), service));
    }
}

/// State shared by all proxied connections.
struct Way {
    server: String,
    share: u64,
    chance: Mutex<Chance>,
}

struct Chance {
    random: Random,
    /// How often each fault was injected.
    counts: BTreeMap<Fault, u64>,
    /// Requests so far, by the faults that only their kind can meet.
    requests: BTreeMap<&'static [Fault], u64>,
    /// The objects whose download was damaged. That happens once each, because a read fails after
    /// three damaged downloads in a row.
    damaged: BTreeSet<String>,
}

impl Way {
    /// Returning an error closes the connection.
    async fn pass(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<UnsyncBoxBody<Bytes, io::Error>>> {
        let (head, body) = request.into_parts();
        let (mut sent, fault) = (body.collect().await?.to_bytes(), self.next_fault(&head));
        match fault {
            Some(Fault::Refused) => {
                let status = [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::SERVICE_UNAVAILABLE];
                let mut refusal = Response::new(parts(vec![]));
                *refusal.status_mut() = status[self.below(2)];
                return Ok(refusal);
            }
            Some(Fault::Late) => tokio::time::sleep(DELAY).await,
            Some(Fault::DamagedUpload) => sent = self.damage(&sent),
            _ => {}
        }
        let (mut head, mut answer) = self.ask(Request::from_parts(head, Full::new(sent))).await?;
        match fault {
            Some(Fault::Unanswered) => bail!("injected fault: response dropped"),
            Some(Fault::WrongTag) => {
                head.headers.insert(ETAG, HeaderValue::from_static("\"wrong\""));
            }
            Some(Fault::Truncated) => {
                let half = answer.slice(..answer.len() / 2);
                let end = Err(io::ErrorKind::ConnectionAborted.into());
                return Ok(Response::from_parts(head, parts(vec![Ok(half), end])));
            }
            Some(Fault::DamagedDownload) => answer = self.damage(&answer),
            _ => {}
        }
        Ok(Response::from_parts(head, parts(vec![Ok(answer)])))
    }

    /// Forwards the headers unchanged, because the signature also covers `Host`.
    async fn ask(&self, request: Request<Full<Bytes>>) -> Result<(response::Parts, Bytes)> {
        let stream = TokioIo::new(TcpStream::connect(&self.server).await?);
        let (mut server, connection) = client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        let (head, body) = server.send_request(request).await?.into_parts();
        Ok((head, body.collect().await?.to_bytes()))
    }

    /// Decides whether to inject a fault, and picks the least used one that applies to the request.
    fn next_fault(&self, request: &request::Parts) -> Option<Fault> {
        // Object listings have no checksums, so only ranged reads are corrupted.
        let is_download = request.headers.contains_key(RANGE);
        let more = match request.method {
            Method::PUT => &UPLOAD[..],
            Method::GET if is_download => &DOWNLOAD,
            _ => &[],
        };
        let mut chance = self.chance.lock().unwrap_or_else(PoisonError::into_inner);
        let Chance { random, counts, requests, damaged } = &mut *chance;
        let number = requests.entry(more).or_default();
        *number += 1;
        let unused = more.iter().chain(&ANY).find(|fault| counts[*fault] == 0);
        let fault = match unused {
            Some(fault) if number.is_multiple_of(FIRST_FAULT_PERIOD) => *fault,
            _ if random.below(self.share) > 0 => return None,
            _ => *ANY.iter().chain(more).min_by_key(|fault| counts[*fault])?,
        };
        if fault == Fault::DamagedDownload && !damaged.insert(request.uri.path().to_owned()) {
            return None;
        }
        *counts.entry(fault).or_default() += 1;
        Some(fault)
    }

    fn damage(&self, bytes: &[u8]) -> Bytes {
        let mut damaged = bytes.to_vec();
        damaged[self.below(bytes.len())] ^= 1;
        damaged.into()
    }

    fn below(&self, end: usize) -> usize {
        let mut chance = self.chance.lock().unwrap_or_else(PoisonError::into_inner);
        chance.random.below(end as u64) as usize
    }
}

/// A streamed body. An error closes the connection after the preceding parts were sent.
fn parts(parts: Vec<io::Result<Bytes>>) -> UnsyncBoxBody<Bytes, io::Error> {
    let frames = stream::iter(parts).then(|part| async move {
        tokio::time::sleep(SENT).await;
        part.map(Frame::data)
    });
    StreamBody::new(frames).boxed_unsync()
}

/// Starts a proxy that moves the date of each request a century ahead, and returns its endpoint. It
/// listens on another port of the server's IP address, so the same clients can reach it.
pub fn with_wrong_clock(server: &'static str) -> Result<String> {
    const DATE: &[u8] = b"x-amz-date: 20";
    let forward = move |mut client: net::TcpStream| -> io::Result<()> {
        let (mut server, mut buffer) = (net::TcpStream::connect(server)?, [0; 8192]);
        let (mut answers, mut back) = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut answers, &mut back));
        while let len @ 1.. = client.read(&mut buffer)? {
            if let Some(at) = buffer[..len].windows(DATE.len()).position(|found| found == DATE) {
                buffer[at + DATE.len() - 1] = b'1';
            }
            server.write_all(&buffer[..len])?;
        }
        Ok(())
    };
    let listener = net::TcpListener::bind((server.parse::<SocketAddr>()?.ip(), 0))?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || forward(client));
        }
    });
    Ok(endpoint)
}
