//! The S3 server of `--s3 embedded`, which stores the objects of one bucket as files. It implements
//! only the operations that `curve-bucket` uses: PutObject, GetObject, DeleteObject and
//! ListObjectsV2.
//!
//! `s3s` was rejected: it adds a minute to each cold build, and `s3s-fs` replies before syncing and
//! hashes the whole object for every ranged read.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use curve_client::BucketConfig;
use hmac::{Hmac, KeyInit, Mac};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, header};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;

/// The largest object is the index of a backup, with up to 100 MiB for each TiB of data.
const OBJECT_LEN_MAX: usize = 256 << 20;
/// A key is the name of a file.
const KEY_LEN_MAX: usize = 255;
/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type HttpResponse = Response<Full<Bytes>>;

/// An S3 error response.
struct S3Error {
    status: u16,
    code: &'static str,
    message: String,
}

fn s3_error(status: u16, code: &'static str, message: impl Into<String>) -> S3Error {
    S3Error { status, code, message: message.into() }
}

impl From<io::Error> for S3Error {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::NotFound {
            return s3_error(404, "NoSuchKey", "there is no such object");
        }
        tracing::warn!(%error, "S3 request failed");
        s3_error(500, "InternalError", error.to_string())
    }
}

pub struct S3Server {
    bucket: BucketConfig,
    objects: PathBuf,
    /// Uploads in progress. Cleared at startup.
    uploads: PathBuf,
    /// Held from the test of an upload's condition until the object is replaced.
    replacing: Mutex<()>,
}

impl S3Server {
    pub fn open(dir: &Path, bucket: BucketConfig) -> io::Result<Self> {
        let (objects, uploads) = (dir.join("objects"), dir.join("uploads"));
        match fs::remove_dir_all(&uploads) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::create_dir_all(&objects)?;
        fs::create_dir(&uploads)?;
        dir.ancestors().take(2).try_for_each(sync_dir)?;
        Ok(Self { bucket, objects, uploads, replacing: Mutex::default() })
    }

    /// Serves until the future is dropped.
    pub async fn serve(self, listener: TcpListener) {
        let server = Arc::new(self);
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(server.clone().serve_connection(stream))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let service = service_fn(|request| {
            let server = self.clone();
            async move { Ok::<_, Infallible>(server.answer(request).await) }
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        if let Err(error) = connection.await {
            tracing::debug!(%error, "S3 connection failed");
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> HttpResponse {
        let (head, body) = request.into_parts();
        let answered = match Limited::new(body, OBJECT_LEN_MAX).collect().await {
            Ok(body) => {
                let handle = move || self.handle(&head, &body.to_bytes());
                spawn_blocking(handle).await.expect("it does not panic")
            }
            Err(error) => Err(s3_error(400, "IncompleteBody", error.to_string())),
        };
        answered.unwrap_or_else(|S3Error { status, code, message }| {
            let text = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            let answer = Response::builder().status(status).body(text.into());
            answer.expect("a valid status")
        })
    }

    fn handle(&self, head: &Parts, body: &[u8]) -> Result<HttpResponse, S3Error> {
        self.check_signature(head)?;
        let path = head.uri.path().trim_start_matches('/');
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        if bucket != self.bucket.name {
            return Err(s3_error(404, "NoSuchBucket", "there is no such bucket"));
        }
        match head.method {
            Method::GET if key.is_empty() => self.list(head.uri.query().unwrap_or_default()),
            Method::GET => get(&self.file(key)?, text(head, "range")),
            Method::PUT => self.put(&self.file(key)?, head, body),
            Method::DELETE => self.delete(&self.file(key)?),
            _ => Err(s3_error(501, "NotImplemented", "this method is not supported")),
        }
    }

    /// Verifies an AWS Signature Version 4. The request is already canonical, because keys contain
    /// no characters that need encoding. The timestamp is not checked, and neither is the body
    /// hash, because blocks carry their own checksums.
    fn check_signature(&self, head: &Parts) -> Result<(), S3Error> {
        let authorization = text(head, "authorization");
        let field = |name: &str| {
            let mut fields = authorization.split([' ', ',']);
            fields.find_map(|field| field.strip_prefix(name)).unwrap_or_default()
        };
        let (access_key, scope) = field("Credential=").split_once('/').unwrap_or_default();
        let expected = signature(head, field("SignedHeaders="), scope, &self.bucket.secret_key);
        if access_key != self.bucket.access_key || field("Signature=") != expected {
            return Err(s3_error(403, "SignatureDoesNotMatch", "wrong access key or secret key"));
        }
        Ok(())
    }

    /// All objects are stored flat in one directory, so a key cannot escape it.
    fn file(&self, key: &str) -> Result<PathBuf, S3Error> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '-' | '_' | '.');
        if key.is_empty() || !key.chars().all(is_plain) {
            let expected = "keys may contain only letters, digits, '/', '-', '_' and '.'";
            return Err(s3_error(400, "InvalidArgument", expected));
        }
        if key.len() > KEY_LEN_MAX {
            let expected = format!("keys may have at most {KEY_LEN_MAX} bytes");
            return Err(s3_error(400, "KeyTooLongError", expected));
        }
        Ok(self.objects.join(key.replace('/', "+")))
    }

    /// Atomic, and durable before the response is sent.
    fn put(&self, file: &Path, head: &Parts, body: &[u8]) -> Result<HttpResponse, S3Error> {
        let mut new = NamedTempFile::new_in(&self.uploads)?;
        new.write_all(body)?;
        new.as_file().sync_all()?;
        let replacing = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        let present = fs::metadata(file).ok().map(|found| e_tag(&found));
        let expected = text(head, "if-match");
        if (text(head, "if-none-match") == "*" && present.is_some())
            || (!expected.is_empty() && present.as_deref() != Some(expected))
        {
            return Err(s3_error(412, "PreconditionFailed", "the object has changed"));
        }
        let new = new.persist(file).map_err(|error| error.error)?;
        drop(replacing);
        sync_dir(&self.objects)?;
        let answer = Response::builder().header(header::ETAG, e_tag(&new.metadata()?));
        Ok(answer.body(Full::default()).expect("valid headers"))
    }

    fn delete(&self, file: &Path) -> Result<HttpResponse, S3Error> {
        match fs::remove_file(file) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => sync_dir(&self.objects)?,
        }
        Ok(Response::builder().status(204).body(Full::default()).expect("a valid status"))
    }

    /// Returns all keys in one response, without pagination. The only delimiter is `/`.
    fn list(&self, query: &str) -> Result<HttpResponse, S3Error> {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix="));
        let prefix = prefix.unwrap_or_default().replace("%2F", "+");
        let is_delimited = query.split('&').any(|pair| pair == "delimiter=%2F");
        let mut directories = BTreeSet::new();
        let mut list = "<ListBucketResult>".to_owned();
        for entry in fs::read_dir(&self.objects)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            let Some(rest) = name.strip_prefix(&prefix) else { continue };
            if is_delimited && let Some((directory, _)) = rest.split_once('+') {
                directories.insert(format!("{prefix}{directory}+").replace('+', "/"));
                continue;
            }
            let found = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                found => found?,
            };
            let (key, size, modified) = (name.replace('+', "/"), found.len(), modified(&found)?);
            let _ = write!(
                list,
                "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{modified}</LastModified></Contents>"
            );
        }
        for directory in directories {
            let _ = write!(list, "<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>");
        }
        Ok(Response::new((list + "</ListBucketResult>").into()))
    }
}

/// `range` is empty or `bytes=FIRST-LAST`; LAST may be past the end of the object.
fn get(file: &Path, range: &str) -> Result<HttpResponse, S3Error> {
    let file = File::open(file)?;
    let found = file.metadata()?;
    let len = found.len();
    let modified = DateTimePrinter::new().timestamp_to_rfc9110_string(&modified(&found)?);
    let answer = Response::builder()
        .header(header::LAST_MODIFIED, modified.map_err(io::Error::other)?)
        .header(header::ETAG, e_tag(&found));
    if range.is_empty() {
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0)?;
        return Ok(answer.body(bytes.into()).expect("valid headers"));
    }
    let range = range.strip_prefix("bytes=").and_then(|range| range.split_once('-'));
    let range = range.and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
    let range = range.map(|(first, last): (u64, u64)| (first, last.min(len.saturating_sub(1))));
    let Some((first, last)) = range.filter(|(first, last)| first <= last && *first < len) else {
        return Err(s3_error(416, "InvalidRange", "the requested range is not satisfiable"));
    };
    let mut bytes = vec![0; (last - first + 1) as usize];
    file.read_exact_at(&mut bytes, first)?;
    let answer =
        answer.status(206).header(header::CONTENT_RANGE, format!("bytes {first}-{last}/{len}"));
    Ok(answer.body(bytes.into()).expect("valid headers"))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn modified(found: &Metadata) -> io::Result<Timestamp> {
    Timestamp::try_from(found.modified()?).map_err(io::Error::other)
}

/// Differs for every upload.
fn e_tag(found: &Metadata) -> String {
    format!("\"{:x}-{:x}-{:x}\"", found.ino(), found.mtime(), found.mtime_nsec())
}

/// Returns a header's value, or an empty string.
fn text<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html>
fn signature(head: &Parts, signed_headers: &str, scope: &str, secret_key: &str) -> String {
    let headers = signed_headers.split(';').map(|name| format!("{name}:{}\n", text(head, name)));
    let mut query: Vec<&str> = head.uri.query().unwrap_or_default().split('&').collect();
    query.sort_unstable();
    let request = [
        head.method.as_str(),
        head.uri.path(),
        &query.join("&"),
        &headers.collect::<String>(),
        signed_headers,
        text(head, "x-amz-content-sha256"),
    ];
    let request = hex::encode(Sha256::digest(request.join("\n")));
    let signed = ["AWS4-HMAC-SHA256", text(head, "x-amz-date"), scope, &request].join("\n");
    let key = format!("AWS4{secret_key}").into_bytes();
    let key = scope.split('/').fold(key, |key, word| hmac(&key, word));
    hex::encode(hmac(&key, &signed))
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("any key length is valid");
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use curve_bucket::{Bucket, Objects};
    use curve_types::VolumeId;
    use tempfile::TempDir;

    use super::*;

    /// Starts a server on `dir`.
    async fn serve(dir: &TempDir) -> BucketConfig {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = listener.local_addr().expect("its address");
        let bucket = BucketConfig {
            name: "files".into(),
            endpoint: format!("http://{address}"),
            access_key: "curve".into(),
            secret_key: "secret".into(),
        };
        let server = S3Server::open(&dir.path().join("s3"), bucket.clone()).expect("open");
        tokio::spawn(server.serve(listener));
        bucket
    }

    #[tokio::test]
    async fn blocks_outlast_the_server() {
        let (dir, id) = (TempDir::new().expect("directory"), VolumeId::random());
        let (other_id, data) = (VolumeId::random(), Bytes::from(vec![7; 300_000]));
        let at = serve(&dir).await.at("a/b.c");
        let open = |at, id| Bucket::open(at, id).expect("open");
        for block in 1..=3 {
            open(&at, id).put(block, data.clone()).await.expect("put");
        }
        open(&at, other_id).put(4, data.clone()).await.expect("put");

        let at = serve(&dir).await.at("a/b.c");
        let (bucket, other) = (open(&at, id), open(&at, other_id));
        for (offset, len) in [(0, 300_000), (1, 1), (299_999, 1), (65_535, 2)] {
            let got = bucket.get(1, offset, len, None).await.expect("get");
            assert_eq!(got, data[..len as usize]);
        }
        bucket.put(1, data.slice(1..)).await.expect("put another");
        bucket.delete(2).await.expect("delete");
        bucket.delete(2).await.expect("done if absent");
        let left = bucket.list_leaked(Duration::ZERO, |_| false).await.expect("list");
        assert_eq!(left.into_keys().collect::<Vec<_>>(), [1, 3]);
        bucket.delete_all().await.expect("delete all");
        let absent = bucket.get(1, 0, 1, None).await.expect_err("deleted").to_string();
        assert!(absent.contains("NoSuchKey"), "{absent}");
        assert_eq!(other.get(4, 0, 300_000, None).await.expect("another's"), data);
    }

    #[tokio::test]
    async fn backups_can_read_whole_objects_and_list_directories() {
        let dir = TempDir::new().expect("directory");
        let objects = Objects::open(&serve(&dir).await.at("a")).await.expect("open");
        for (key, len) in [("b/c/1", 0), ("b/c/2", 9 << 20), ("b/d/1", 1), ("bb/1", 1), ("e", 1)] {
            let data = Bytes::from(vec![7; len]);
            objects.put(key, data.clone()).await.expect("put");
            assert!(objects.get(key, |_| true).await.expect("get") == Some(data), "{key}");
        }
        assert_eq!(objects.directories().await.expect("list"), ["b", "bb"]);
        assert_eq!(objects.directory("b").directories().await.expect("list"), ["c", "d"]);
        assert_eq!(objects.directory("b").list().await.expect("list").len(), 3);
        let refused = objects.put(&"x".repeat(300), Bytes::new()).await.expect_err("too long");
        assert!(refused.to_string().contains("KeyTooLongError"), "{refused}");
    }

    #[tokio::test]
    async fn each_misconfiguration_has_its_own_error_code() {
        // In memory, because syncs of a busy disk can outlast the timeouts of the check.
        let dir = TempDir::new_in("/dev/shm").expect("directory");
        let good = serve(&dir).await;
        Bucket::check(&good.at(""), "one").await.expect("usable");
        let wrong = |change: fn(&mut BucketConfig)| {
            let mut wrong = good.clone();
            change(&mut wrong);
            wrong.at("")
        };
        let cases = [
            (good.at("a b"), "InvalidArgument"),
            (wrong(|at| at.name = "other".into()), "NoSuchBucket"),
            (wrong(|at| at.access_key = "other".into()), "SignatureDoesNotMatch"),
            (wrong(|at| at.secret_key = "other".into()), "SignatureDoesNotMatch"),
        ];
        for (at, expected) in cases {
            let error = Bucket::check(&at, "one").await.expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
