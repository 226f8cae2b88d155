//! The client against a mock of Vault on loopback. A long playground test uses the real server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::*;
use crate::keys::{MasterKeyOptions, MasterKeys};

const LEASE_SECS: u64 = 100;

struct State {
    /// The only token that is valid, and the only ServiceAccount token.
    token: String,
    jwt: &'static str,
    logins: usize,
    /// The versions of the transit key that may be used.
    versions: std::ops::RangeInclusive<u64>,
    /// Each of the next connections leads to a server that always answers with its status.
    bad_servers: Vec<u16>,
    fails_renewals: bool,
}

impl State {
    fn answer(&mut self, path: &str, token: &str, body: &Value) -> (u16, Value) {
        let refusal = |status| (status, json!({"errors": ["refused"]}));
        let text = |field: &str| body[field].as_str().unwrap_or_default();
        match path {
            "/v1/auth/k8s/login" if text("jwt") == self.jwt && text("role") == "curve" => {
                self.logins += 1;
                self.token = format!("login-{}", self.logins);
                (200, json!({"auth": {"client_token": self.token, "lease_duration": LEASE_SECS}}))
            }
            _ if token != self.token => refusal(403),
            "/v1/transit/encrypt/curve" => {
                let version = body["key_version"].as_u64().unwrap_or(*self.versions.end());
                let ciphertext = format!("vault:v{version}:{}", text("plaintext"));
                match self.versions.contains(&version) {
                    true => (200, json!({"data": {"ciphertext": ciphertext}})),
                    false => refusal(400),
                }
            }
            "/v1/transit/decrypt/curve" => {
                let (version, plain) = text("ciphertext")[7..].split_once(':').expect("a version");
                match self.versions.contains(&version.parse().expect("a number")) {
                    true => (200, json!({"data": {"plaintext": plain}})),
                    false => refusal(400),
                }
            }
            "/v1/auth/token/renew-self" if self.fails_renewals => refusal(503),
            "/v1/auth/token/renew-self" => {
                (200, json!({"auth": {"lease_duration": 3600, "orphan": token == "orphan"}}))
            }
            _ => refusal(403),
        }
    }
}

struct Mock {
    state: Arc<Mutex<State>>,
    options: VaultOptions,
    dir: TempDir,
}

impl Mock {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let dir = TempDir::new().expect("a directory");
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        let options = VaultOptions { token_file: dir.path().join("token"), ..options(&address) };
        let (token, bad_servers) = ("first".to_owned(), Vec::new());
        let state = State {
            token,
            jwt: "first",
            logins: 0,
            versions: 1..=1,
            bad_servers,
            fails_renewals: false,
        };
        let mock = Self { state: Arc::new(Mutex::new(state)), options, dir };
        mock.write_token("first\n");
        tokio::spawn(serve(listener, mock.state.clone()));
        mock
    }

    fn write_token(&self, token: &str) {
        std::fs::write(&self.options.token_file, token).expect("write");
    }
}

async fn serve(listener: TcpListener, state: Arc<Mutex<State>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let (state, bad_status) = (state.clone(), state.lock().bad_servers.pop());
        let service = service_fn(move |request: Request<Incoming>| {
            let state = state.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.expect("a body").to_bytes();
                let body = serde_json::from_slice(&body).unwrap_or_default();
                let token = head.headers.get("x-vault-token").and_then(|it| it.to_str().ok());
                let (status, reply) = match bad_status {
                    Some(status) => (status, Value::Null),
                    None => state.lock().answer(head.uri.path(), token.unwrap_or(""), &body),
                };
                let reply = Full::new(Bytes::from(reply.to_string()));
                Ok::<_, Infallible>(Response::builder().status(status).body(reply).expect("valid"))
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn options(address: &str) -> VaultOptions {
    VaultOptions {
        address: address.to_owned(),
        mount: "/transit/".to_owned(),
        key: "curve".to_owned(),
        namespace: None,
        token_file: PathBuf::new(),
        kubernetes: None,
        ca_file: None,
    }
}

#[tokio::test]
async fn a_bad_address_or_key_name_is_refused_before_any_request() {
    let vault = |address| Vault::new(options(address));
    let url = vault(" https://vault:8200/ ").server.url("a/b").expect("valid");
    assert_eq!(url.as_str(), "https://vault:8200/v1/a/b");
    for address in ["vault:8200", "", "https://root:hunter2@vault"] {
        let error = vault(address).server.url("a").expect_err(address).to_string();
        assert!(error.contains("expected http(s)://") && !error.contains("hunter2"), "{error}");
    }
    for name in ["vault:../../sys/seal:v1", "vault:..:v1", "vault:"] {
        let error = vault("").decrypt(name, b"", &[]).await.expect_err(name);
        assert!(error.to_string().starts_with("the Vault key is"), "{error}");
    }
}

#[tokio::test]
async fn a_request_leaves_a_sealed_or_standby_server_for_another() {
    let mock = Mock::start().await;
    mock.state.lock().bad_servers = vec![503, 307, 412, 429, 500];
    Vault::new(mock.options.clone()).encrypt(b"key").await.expect("the sixth connection");
}

#[tokio::test]
async fn a_new_token_in_the_file_is_examined_at_once() {
    let mock = Mock::start().await;
    let vault = Vault::new(mock.options.clone());
    let warning = async || vault.maintain_token().await.warning.unwrap_or_default();
    assert!(warning().await.contains("ends with the token that has created it"));
    mock.write_token("orphan");
    assert!(warning().await.contains("cannot be renewed"));
    mock.state.lock().token = "orphan".to_owned();
    assert_eq!(vault.maintain_token().await, TokenReport::default());
}

#[tokio::test]
async fn renewals_that_fail_raise_an_alarm_only_after_a_period() {
    let mock = Mock::start().await;
    let vault = Vault::new(mock.options.clone());
    mock.write_token("orphan");
    mock.state.lock().token = "orphan".to_owned();
    assert_eq!(vault.maintain_token().await, TokenReport::default());
    mock.state.lock().fails_renewals = true;
    for has_warning in [false, true] {
        vault.login.age_session(Duration::from_secs(60));
        assert_eq!(vault.maintain_token().await.warning.is_some(), has_warning);
    }
}

#[tokio::test]
async fn a_kubernetes_login_is_shared_and_repeated_before_its_token_ends() {
    let mock = Mock::start().await;
    let kubernetes = Some(KubernetesLogin { role: "curve".into(), mount: "auth/k8s/".into() });
    let vault = Vault::new(VaultOptions { kubernetes, ..mock.options.clone() });
    let (logins, age) = (|| mock.state.lock().logins, |secs| Duration::from_secs(secs));
    try_join_all([b"a", b"b", b"c"].map(|key| vault.encrypt(key))).await.expect("encrypted");
    assert_eq!((vault.maintain_token().await, logins()), (TokenReport::default(), 1));

    mock.state.lock().token = "revoked".to_owned();
    vault.encrypt(b"a").await.expect_err("a denial right after a login causes no other");
    vault.login.age_session(age(30));
    vault.encrypt(b"a").await.expect("a new token");
    assert_eq!(logins(), 2);

    mock.state.lock().jwt = "second";
    vault.login.age_session(age(LEASE_SECS / 2));
    let report = vault.maintain_token().await;
    assert!(report.problem.is_some() && report.remaining.is_some(), "{report:?}");
    vault.encrypt(b"a").await.expect("the token is still valid");
    mock.write_token("second");
    assert_eq!((vault.maintain_token().await, logins()), (TokenReport::default(), 3));
}

#[tokio::test]
async fn a_data_key_opens_after_vault_has_lost_its_newest_versions() {
    let mock = Mock::start().await;
    let options = MasterKeyOptions { file: None, vault: Some(mock.options.clone()) };
    let keys = MasterKeys::new(&options, mock.dir.path());
    let set_versions = |versions| mock.state.lock().versions = versions;
    set_versions(1..=4);
    assert!(keys.generate("").await.expect("a key").fallbacks.is_empty(), "below level 3");
    keys.allow_fallbacks(true);
    let wrapped = keys.generate("vision").await.expect("a key");
    for newest in [3, 2] {
        set_versions(1..=newest);
        assert_eq!(keys.unwrap(&wrapped).await.expect("a fallback").tenant, "vision");
    }
    set_versions(1..=1);
    assert!(keys.unwrap(&wrapped).await.is_err());
    set_versions(3..=4);
    assert_eq!(keys.generate("").await.expect("a key").fallbacks.len(), 1);
}

#[test]
fn the_fallbacks_that_level_3_has_stored_are_read() {
    let stored = b"\x0a\x01\x07\x12\x0evault:curve:v2\x1a\x0avault:v2:b\x22\x0avault:v1:a";
    let wrapped: curve_api::proto::WrappedKey = prost::Message::decode(&stored[..]).expect("valid");
    assert_eq!(wrapped.fallbacks, ["vault:v1:a"]);
}
