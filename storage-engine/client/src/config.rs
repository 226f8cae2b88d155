//! `client.toml`: the MDS endpoints of a cluster and the client's TLS credentials.

use std::path::{Path, PathBuf};

use curve_api::proto;
use curve_wire::pki::PkiError;
use curve_wire::tls::Certificates;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// How to reach one cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// `HOST:PORT` of every MDS, in any order.
    pub mds: Vec<String>,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key`. A relative path is resolved against the
    /// configuration file's directory on load.
    pub tls_dir: PathBuf,
    /// Default bucket for the data of new file systems.
    pub bucket: Option<BucketConfig>,
}

/// An S3 bucket and its credentials.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    pub name: String,
    /// `http(s)://HOST[:PORT]`
    pub endpoint: String,
    pub access_key: String,
    pub secret_key: String,
}

impl BucketConfig {
    /// The bucket restricted to the key prefix `prefix`.
    pub fn at(&self, prefix: &str) -> proto::Bucket {
        let Self { name, endpoint, access_key, secret_key } = self.clone();
        let prefix = prefix.to_owned();
        proto::Bucket { name, endpoint, prefix, access_key, secret_key, ..Default::default() }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("read {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("parse {path}: expected `mds = [\"host:port\", …]` and `tls_dir = \"path\"`")]
    Parse { path: PathBuf, source: toml::de::Error },
    #[error("{path}: `mds` is empty, name at least one \"host:port\"")]
    NoMds { path: PathBuf },
    #[error("{path}: `mds` has {endpoint:?}, expected \"host:port\"")]
    Endpoint { path: PathBuf, endpoint: String },
    #[error("load TLS certificates from {tls_dir}")]
    Identity { tls_dir: PathBuf, source: PkiError },
}

impl ClientConfig {
    /// Reads and checks a `client.toml`.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = curve_wire::input::read_text(path)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::parse(&text, path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = toml::from_str(text)
            .map_err(|source| ConfigError::Parse { path: path.to_owned(), source })?;
        if config.mds.is_empty() {
            return Err(ConfigError::NoMds { path: path.to_owned() });
        }
        if let Some(endpoint) = config.mds.iter().find(|endpoint| !is_host_port(endpoint)) {
            let endpoint = endpoint.clone();
            return Err(ConfigError::Endpoint { path: path.to_owned(), endpoint });
        }
        if let Some(parent) = path.parent() {
            config.tls_dir = parent.join(&config.tls_dir);
        }
        Ok(config)
    }

    /// The certificates in `tls_dir`.
    pub fn certificates(&self) -> Result<Certificates, ConfigError> {
        Certificates::load(&self.tls_dir)
            .map_err(|source| ConfigError::Identity { tls_dir: self.tls_dir.clone(), source })
    }
}

fn is_host_port(text: &str) -> bool {
    text.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_tls_dir_lies_beside_the_file() {
        let text = "mds = [\"a:1\", \"[::1]:7100\"]\ntls_dir = \".\"";
        let config = ClientConfig::parse(text, Path::new("/etc/curve/client.toml")).expect("valid");
        assert_eq!(config.tls_dir, Path::new("/etc/curve/."));
        let text = "mds = [\"a:1\"]\ntls_dir = \"/tls\"";
        let config = ClientConfig::parse(text, Path::new("/etc/curve/client.toml")).expect("valid");
        assert_eq!(config.tls_dir, Path::new("/tls"));
        assert_eq!(config.bucket, None);
    }

    #[test]
    fn a_bucket_is_read_as_it_was_written() {
        let bucket = BucketConfig {
            name: "files".into(),
            endpoint: "http://127.0.0.1:9000".into(),
            access_key: "curve".into(),
            secret_key: "a \"secret\"".into(),
        };
        let (mds, tls_dir) = (vec!["a:1".to_owned()], "/tls".into());
        let config = ClientConfig { mds, tls_dir, bucket: Some(bucket) };
        let text = toml::to_string(&config).expect("encode");
        assert_eq!(ClientConfig::parse(&text, Path::new("c.toml")).expect("valid"), config);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let cases = [
            ("mds = []\ntls_dir = \"/t\"", "`mds` is empty"),
            ("mds = [\"nohost\"]\ntls_dir = \"/t\"", "\"nohost\""),
            ("mds = [\"a:1\"]", "expected `mds"),
            ("mds = [\"a:1\"]\ntls_dir = \"/t\"\nother = 1", "expected `mds"),
        ];
        for (text, expected) in cases {
            let error = ClientConfig::parse(text, Path::new("c.toml")).expect_err(text).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
