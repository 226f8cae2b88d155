//! Debian's docker-registry, with a password and a private certificate authority.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use curve_e2e::playground::Running;
use curve_e2e::wait;
use xtask::command;

pub const USER: &str = "tester";
pub const PASSWORD: &str = "open sesame";
/// The output of `htpasswd -Bbn USER PASSWORD`.
const HTPASSWD: &str = "tester:$2y$05$VT2eh9Hvk94pj3ZrytbQU.mmH2joic9EONHjBGmhDTsifzJmReyka\n";
/// The Debian package's own service may be listening on 5000.
const PORT: u16 = 5443;

pub struct Registry {
    /// `ADDRESS:PORT`.
    pub host: String,
    /// Self-signed, so it is also the authority.
    pub certificate: PathBuf,
    _server: Running,
}

impl Registry {
    /// Keeps its files in `dir`.
    pub fn start(address: &str, dir: &Path) -> Result<Self> {
        let host = format!("{address}:{PORT}");
        let mut openssl = Command::new("openssl");
        openssl.current_dir(dir).args(["req", "-x509", "-newkey", "rsa:2048", "-noenc"]);
        openssl.args(["-keyout", "registry.key", "-out", "registry.crt", "-subj", "/CN=registry"]);
        command::output(openssl.args(["-addext", &format!("subjectAltName=IP:{address}")]))?;
        fs::write(dir.join("htpasswd"), HTPASSWD)?;
        let configuration = format!(
            "version: 0.1
storage: {{filesystem: {{rootdirectory: {}/blobs}}}}
auth: {{htpasswd: {{realm: test, path: htpasswd}}}}
http: {{addr: '{host}', tls: {{certificate: registry.crt, key: registry.key}}}}
",
            dir.display()
        );
        fs::write(dir.join("registry.yaml"), configuration)?;
        let log = File::create(dir.join("registry.log"))?;
        let mut serve = Command::new("docker-registry");
        serve.current_dir(dir).args(["serve", "registry.yaml"]);
        let server = Running::start(serve.stdout(log.try_clone()?).stderr(log))?;
        wait::until("the registry to listen", || {
            TcpStream::connect(&host).map_err(|error| error.to_string())
        })?;
        Ok(Self { host, certificate: dir.join("registry.crt"), _server: server })
    }

    /// Logs in as a user would, and stores the login in `auth_file`.
    pub fn log_in(&self, auth_file: &Path) -> Result<()> {
        let mut login = Command::new("skopeo");
        login.args(["login", "--username", USER, "--password", PASSWORD, &self.host]);
        login.env("SSL_CERT_FILE", &self.certificate).env("REGISTRY_AUTH_FILE", auth_file);
        command::output(&mut login).map(drop)
    }
}
