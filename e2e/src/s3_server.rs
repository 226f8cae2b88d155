//! Third-party S3 servers that store buckets as directories and objects as files.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::conda;
use xtask::paths::Paths;
use xtask::progress::step;
use xtask::tools::Tools;

use crate::playground::{Playground, Running};
use crate::wait;

/// Credentials for tests that do not test authentication.
pub const KEYS: [&str; 2] = ["curve", "first secret"];
const S3_FUNCTION: &str = r#"
    s3() {
        curl -fsS --path-as-is --aws-sigv4 aws:amz:us-east-1:s3 "$ENDPOINT/$1" "${@:2}" \
            -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'
    }
    put() { printf %s "$2" | s3 "$1" -X PUT -H 'content-type: text/plain' --data-binary @-; }
"#;

/// The environment variables that pass credentials to the CLI.
pub fn env([access, secret]: [&str; 2]) -> [(&str, &str); 2] {
    [("AWS_ACCESS_KEY_ID", access), ("AWS_SECRET_ACCESS_KEY", secret)]
}

/// Creates a file system in the bucket of the same name.
pub fn create_file_system(playground: &Playground, name: &str, endpoint: &str) -> Result<()> {
    let create = ["fs", "create", name, "--bucket", name, "--endpoint", endpoint];
    playground.curve_with(&env(KEYS), &create).map(drop)
}

pub struct S3Server {
    /// Stops the server on drop.
    _process: Running,
    buckets: PathBuf,
    pub address: String,
}

impl S3Server {
    /// Serves `dir` with the given access key and secret key.
    pub fn start(dir: &Path, address: &str, keys: [&str; 2]) -> Result<Self> {
        Self::start_with(dir, address, keys, &["posix"])
    }

    /// Like `start`, but denies all writes.
    pub fn start_read_only(dir: &Path, address: &str, keys: [&str; 2]) -> Result<Self> {
        Self::start_with(dir, address, keys, &["--readonly", "posix"])
    }

    /// Like `start`, but its buckets can keep versions.
    pub fn start_with_versions(dir: &Path, address: &str, keys: [&str; 2]) -> Result<Self> {
        let versions = dir.join("versions");
        fs::create_dir_all(&versions)?;
        Self::start_with(
            dir,
            address,
            keys,
            &["posix", "--versioning-dir", &versions.to_string_lossy()],
        )
    }

    fn start_with(dir: &Path, address: &str, keys: [&str; 2], options: &[&str]) -> Result<Self> {
        let [access, secret] = keys;
        let paths = Paths::from_env()?;
        let tools = step("the S3 server", |step| Tools::ensure(&paths, step, &["versitygw"]));
        let mut server = Command::new(tools?.dir("versitygw").join("versitygw"));
        server.args(["--access", access, "--secret", secret, "--port", address]);
        server.arg("--quiet").args(options);
        Self::run(server, dir, address)
    }

    /// Like `start`, but runs MinIO, which stores each object as several files.
    pub fn start_minio(dir: &Path, address: &str, [access, secret]: [&str; 2]) -> Result<Self> {
        let programs = conda::MINIO.install(&Paths::from_env()?)?;
        let mut server = Command::new(programs.join("minio"));
        server
            .envs([("MINIO_ROOT_USER", access), ("MINIO_ROOT_PASSWORD", secret)])
            // The web console would open another port on all addresses.
            .env("MINIO_BROWSER", "off")
            .args(["server", "--quiet", "--address", address, "--certs-dir"])
            .arg(dir.join("certs"));
        Self::run(server, dir, address)
    }

    /// Appends the bucket directory as the last argument of `server`.
    fn run(mut server: Command, dir: &Path, address: &str) -> Result<Self> {
        let buckets = dir.join("buckets");
        fs::create_dir_all(&buckets)?;
        let log = File::options().create(true).append(true).open(dir.join("s3.log"))?;
        let process = Running::start(server.arg(&buckets).stdout(log))?;
        wait::until("the S3 server", || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        })?;
        Ok(Self { _process: process, buckets, address: address.to_owned() })
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The start of a Bash script that uses `KEYS`. `s3 PATH OPTIONS…` sends a request with curl.
    pub fn shell(&self) -> String {
        let keys = env(KEYS).map(|(name, value)| format!("export {name}='{value}'\n")).concat();
        format!("{keys}ENDPOINT={}{S3_FUNCTION}", self.endpoint())
    }

    pub fn make_bucket(&self, name: &str) -> Result<()> {
        Ok(fs::create_dir(self.buckets.join(name))?)
    }

    /// The files that store a bucket's objects.
    pub fn objects(&self, bucket: &str) -> Result<Vec<PathBuf>> {
        let (mut found, mut dirs) = (Vec::new(), vec![self.buckets.join(bucket)]);
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir)? {
                let path = entry?.path();
                if path.is_dir() { dirs.push(path) } else { found.push(path) }
            }
        }
        Ok(found)
    }

    /// Waits until the bucket is empty.
    pub fn wait_empty(&self, bucket: &str) -> Result<()> {
        wait::until("the bucket to be empty", || match self.objects(bucket) {
            Ok(left) if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        })
    }
}
