//! Real S3 servers. Their buckets are directories, and objects files in them.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use xtask::conda;
use xtask::paths::Paths;
use xtask::progress::step;
use xtask::tools::Tools;

use crate::playground::{Playground, Running};
use crate::wait;

/// For a server whose keys are not what is tested.
pub const KEYS: [&str; 2] = ["curve", "first secret"];
const LISTENING: Duration = Duration::from_secs(30);

/// An access key and its secret key, as the command line takes them.
pub fn env([access, secret]: [&str; 2]) -> [(&str, &str); 2] {
    [("AWS_ACCESS_KEY_ID", access), ("AWS_SECRET_ACCESS_KEY", secret)]
}

/// Makes a file system that has the name of its bucket.
pub fn create_file_system(playground: &Playground, name: &str, endpoint: &str) -> Result<()> {
    let create = ["fs", "create", name, "--bucket", name, "--endpoint", endpoint];
    playground.curve_with(&env(KEYS), &create).map(drop)
}

pub struct S3Server {
    /// Stops it when it goes away.
    _process: Running,
    buckets: PathBuf,
    pub address: String,
}

impl S3Server {
    /// Serves what is in `dir` to whoever has the access key and the secret key.
    pub fn start(dir: &Path, address: &str, keys: [&str; 2]) -> Result<Self> {
        Self::start_with(dir, address, keys, &[])
    }

    /// The same, but nobody has the permission to write.
    pub fn start_read_only(dir: &Path, address: &str, keys: [&str; 2]) -> Result<Self> {
        Self::start_with(dir, address, keys, &["--readonly"])
    }

    fn start_with(dir: &Path, address: &str, keys: [&str; 2], options: &[&str]) -> Result<Self> {
        let [access, secret] = keys;
        let paths = Paths::from_env()?;
        let tools = step("the S3 server", |step| Tools::ensure(&paths, step, &["versitygw"]));
        let mut server = Command::new(tools?.dir("versitygw").join("versitygw"));
        server.args(["--access", access, "--secret", secret, "--port", address]);
        server.args(options).args(["--quiet", "posix"]);
        Self::run(server, dir, address)
    }

    /// As `start`, by MinIO, which makes several files of an object.
    pub fn start_minio(dir: &Path, address: &str, [access, secret]: [&str; 2]) -> Result<Self> {
        let programs = conda::MINIO.install(&Paths::from_env()?)?;
        let mut server = Command::new(programs.join("minio"));
        server
            .envs([("MINIO_ROOT_USER", access), ("MINIO_ROOT_PASSWORD", secret)])
            // Would take another port, on all addresses.
            .env("MINIO_BROWSER", "off")
            .args(["server", "--quiet", "--address", address, "--certs-dir"])
            .arg(dir.join("certs"));
        Self::run(server, dir, address)
    }

    /// `server` takes the directory of its buckets last.
    fn run(mut server: Command, dir: &Path, address: &str) -> Result<Self> {
        let buckets = dir.join("buckets");
        fs::create_dir_all(&buckets)?;
        let log = File::options().create(true).append(true).open(dir.join("s3.log"))?;
        let process = Running::start(server.arg(&buckets).stdout(log))?;
        wait::until("the S3 server", LISTENING, || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        })?;
        Ok(Self { _process: process, buckets, address: address.to_owned() })
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn make_bucket(&self, name: &str) -> Result<()> {
        Ok(fs::create_dir(self.buckets.join(name))?)
    }

    /// Files of all objects of a bucket.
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

    /// Returns once the objects of a deleted file system are gone.
    pub fn wait_empty(&self, bucket: &str, timeout: Duration) -> Result<()> {
        wait::until("the bucket to be empty", timeout, || match self.objects(bucket) {
            Ok(left) if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        })
    }
}
