//! Servers on loopback: one that plays S3, STS and the instance metadata service, and a proxy.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use reqwest::Url;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The only bucket.
const BUCKET: &str = "files";
/// The host name of the server for virtual-hosted requests.
pub const DOMAIN: &str = "s3.localhost";
const FAR_FUTURE: &str = "2200-01-01T00:00:00Z";

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Bytes>,
    /// The permission that the policy lacks.
    pub denied: Option<&'static str>,
    /// The access key and session token that S3 accepts, if not the static key.
    pub session: Option<(String, String)>,
    /// Whether temporary credentials are due for renewal as soon as they are issued.
    pub is_short_lived: bool,
    /// The role and token of each request to STS.
    pub assumed: Vec<(String, String)>,
    pub metadata_requests: usize,
    /// The `Host` header of the last request to S3.
    pub host: String,
    /// Whether the bucket has default Object Lock retention.
    pub is_locked: bool,
    /// Whether all objects are in an archive storage class.
    pub is_archived: bool,
    /// Whether conditional uploads are refused. Otherwise their conditions are ignored.
    pub refuses_conditions: bool,
    /// Whether the condition of every conditional upload is false.
    pub fails_conditions: bool,
}

pub struct Server {
    pub address: SocketAddr,
    pub url: String,
    /// The CA's certificate; empty without TLS.
    pub ca: String,
    pub state: Arc<Mutex<State>>,
}

impl Server {
    pub async fn start() -> Self {
        Self::listen(None, String::new()).await
    }

    pub async fn start_with_tls() -> Self {
        curve_wire::tls::install_crypto_provider();
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "private CA");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().expect("key")).expect("CA");
        let key = KeyPair::generate().expect("key");
        let names = ["127.0.0.1".to_owned(), format!("*.{DOMAIN}")];
        let leaf = CertificateParams::new(names).expect("names").signed_by(&key, &ca);
        let chain = vec![leaf.expect("certificate").der().clone()];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let config = ServerConfig::builder_with_provider(curve_wire::tls::crypto_provider());
        let config = config
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(chain, key);
        Self::listen(Some(Arc::new(config.expect("TLS")).into()), ca.pem()).await
    }

    /// Its certificate is its own CA.
    pub async fn start_self_signed() -> Self {
        curve_wire::tls::install_crypto_provider();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("key");
        let own = params.self_signed(&key).expect("certificate");
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let config = ServerConfig::builder_with_provider(curve_wire::tls::crypto_provider());
        let config =
            config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
        let config = config.with_single_cert(vec![own.der().clone()], key).expect("TLS");
        Self::listen(Some(Arc::new(config).into()), own.pem()).await
    }

    async fn listen(tls: Option<TlsAcceptor>, ca: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let (address, state) = (listener.local_addr().expect("address"), Arc::default());
        let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                match &tls {
                    None => drop(tokio::spawn(serve(stream, state))),
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            tokio::spawn(serve(stream, state));
                        }
                    }
                }
            }
        });
        Self { address, url, ca, state }
    }

    pub fn keys(&self) -> Vec<String> {
        self.state.lock().objects.keys().cloned().collect()
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: Arc<Mutex<State>>) {
    let service = service_fn(|request: Request<Incoming>| {
        let state = state.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.expect("body").to_bytes();
            Ok::<_, Infallible>(state.lock().answer(&head, body))
        }
    });
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

fn reply(status: u16, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let head = Response::builder().status(status).header("etag", "1");
    let head = head.header("last-modified", "Wed, 01 Jan 2020 00:00:00 GMT");
    head.body(Full::new(body.into())).expect("response")
}

fn refusal(status: u16, code: &str) -> Response<Full<Bytes>> {
    reply(status, format!("<Error><Code>{code}</Code><Message>No.</Message></Error>"))
}

fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn parameter(head: &Parts, name: &str) -> Option<String> {
    let url = Url::parse(&format!("http://127.0.0.1/?{}", head.uri.query()?)).ok()?;
    url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

impl State {
    fn answer(&mut self, head: &Parts, body: Bytes) -> Response<Full<Bytes>> {
        if let Some(token) = parameter(head, "WebIdentityToken") {
            return self.assume_role(parameter(head, "RoleArn").expect("a role"), token);
        }
        match head.uri.path().strip_prefix("/latest/") {
            Some(path) => self.metadata(path),
            None => self.s3(head, body),
        }
    }

    fn assume_role(&mut self, role: String, token: String) -> Response<Full<Bytes>> {
        if token == "untrusted" {
            return refusal(400, "InvalidIdentityToken");
        }
        let (key, session) = (format!("key-for-{token}"), format!("session-for-{token}"));
        let expires = if self.is_short_lived { "2020-01-01T00:00:00Z" } else { FAR_FUTURE };
        let body = format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>{key}</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>\
             <SessionToken>{session}</SessionToken><Expiration>{expires}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        );
        self.assumed.push((role, token));
        self.session = Some((key, session));
        reply(200, body)
    }

    fn metadata(&mut self, path: &str) -> Response<Full<Bytes>> {
        self.metadata_requests += 1;
        if !path.ends_with("security-credentials/node") {
            return reply(200, "node");
        }
        self.session = Some(("node-key".into(), "node-session".into()));
        let keys = r#""AccessKeyId":"node-key","SecretAccessKey":"s","Token":"node-session""#;
        reply(200, format!(r#"{{{keys},"Expiration":"{FAR_FUTURE}"}}"#))
    }

    fn s3(&mut self, head: &Parts, body: Bytes) -> Response<Full<Bytes>> {
        self.host = header(head, "host").to_owned();
        let (key, token) = self.session.clone().unwrap_or(("access".into(), String::new()));
        if header(head, "x-amz-security-token") != token {
            return refusal(400, "ExpiredToken");
        }
        if !header(head, "authorization").contains(&format!("Credential={key}/")) {
            return refusal(403, "InvalidAccessKeyId");
        }
        let path = head.uri.path()[1..].replace("%20", " ");
        let (bucket, key) = match self.host.split_once(&format!(".{DOMAIN}")) {
            Some((bucket, _)) => (bucket, path.as_str()),
            None => path.split_once('/').unwrap_or((&path, "")),
        };
        let permission = match head.method {
            _ if bucket != BUCKET => return refusal(404, "NoSuchBucket"),
            Method::GET if key.is_empty() => "s3:ListBucket",
            Method::GET => "s3:GetObject",
            Method::PUT => "s3:PutObject",
            _ => "s3:DeleteObject",
        };
        match permission {
            _ if self.denied == Some(permission) => return refusal(403, "AccessDenied"),
            "s3:ListBucket" => return self.list(&parameter(head, "prefix").unwrap_or_default()),
            "s3:GetObject" if self.is_archived => return refusal(403, "InvalidObjectState"),
            "s3:PutObject"
                if self.is_locked && header(head, "x-amz-checksum-sha256").is_empty() =>
            {
                let message = "<Message>Content-MD5 OR x-amz-checksum- is required</Message>";
                return reply(400, format!("<Error><Code>InvalidRequest</Code>{message}</Error>"));
            }
            "s3:PutObject"
                if self.refuses_conditions && head.headers.contains_key("if-none-match") =>
            {
                return refusal(501, "NotImplemented");
            }
            "s3:PutObject"
                if self.fails_conditions && head.headers.contains_key("if-none-match") =>
            {
                return refusal(412, "PreconditionFailed");
            }
            "s3:GetObject" if head.headers.contains_key("range") => return self.get(key),
            "s3:GetObject" => {
                let found = self.objects.get(key).map(|object| reply(200, object.clone()));
                return found.unwrap_or_else(|| refusal(404, "NoSuchKey"));
            }
            "s3:PutObject" => self.objects.insert(key.to_owned(), body),
            _ => self.objects.remove(key),
        };
        reply(200, "")
    }

    /// Returns the whole object: those of the tests are shorter than any requested range.
    fn get(&self, key: &str) -> Response<Full<Bytes>> {
        let Some(object) = self.objects.get(key) else { return refusal(404, "NoSuchKey") };
        let mut response = reply(206, object.clone());
        let range = format!("bytes 0-{}/{}", object.len() - 1, object.len());
        response.headers_mut().insert("content-range", range.parse().expect("header"));
        response
    }

    fn list(&self, prefix: &str) -> Response<Full<Bytes>> {
        let mut list = String::new();
        for (key, object) in self.objects.iter().filter(|(key, _)| key.starts_with(prefix)) {
            let (size, time) = (object.len(), "<LastModified>2020-01-01T00:00:00Z</LastModified>");
            let _ = write!(list, "<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>");
        }
        reply(200, format!("<ListBucketResult>{list}</ListBucketResult>"))
    }
}

/// An HTTP proxy that connects every client to one server, whatever host it asks for.
pub struct Proxy {
    pub address: SocketAddr,
    /// The head of the first request of each connection.
    pub requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    pub async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let (address, requests) = (listener.local_addr().expect("address"), Arc::default());
        let seen = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, server, Arc::clone(&seen)));
            }
        });
        Self { address, requests }
    }
}

async fn relay(
    mut client: TcpStream,
    server: SocketAddr,
    seen: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await?.into());
    }
    seen.lock().push(head.clone());
    let mut server = TcpStream::connect(server).await?;
    if head.starts_with("CONNECT") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    } else {
        server.write_all(head.as_bytes()).await?;
    }
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
