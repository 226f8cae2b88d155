//! A client of the transit engine of Vault or OpenBao.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use curve_wire::with_causes;
use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use reqwest::{Certificate, Client, StatusCode, Url, redirect};
use serde_json::{Value, json};

use super::KeyError;

/// Starts the name of a master key, and Vault's ciphertext.
pub const KIND: &str = "vault:";
/// Three requests must fit into a client's call.
const TIMEOUT: Duration = Duration::from_secs(4);
const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Clone, Debug)]
pub struct VaultOptions {
    /// `http(s)://HOST[:PORT]`
    pub address: String,
    /// The path at which the transit engine is mounted.
    pub mount: String,
    pub key: String,
    pub namespace: Option<String>,
    /// Read for each request, as is `ca_file`.
    pub token_file: PathBuf,
    pub ca_file: Option<PathBuf>,
}

pub struct Vault {
    options: VaultOptions,
    /// With the certificates that it was built with.
    client: Mutex<Option<(Vec<u8>, Client)>>,
}

fn read(path: &Path) -> Result<Vec<u8>, KeyError> {
    super::file::read_bytes(path).map_err(|error| KeyError::Read { path: path.to_owned(), error })
}

/// A key's name can come from a bucket, and must not lead to another of Vault's paths.
fn check_key_name(name: &str) -> Result<&str, KeyError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.chars().all(is_allowed) && name.contains(|c| c != '.') {
        return Ok(name);
    }
    let expected = "letters, digits, '-', '_' or '.'";
    Err(KeyError::Setting { field: "the Vault key", value: name.to_owned(), expected })
}

impl Vault {
    pub fn new(mut options: VaultOptions) -> Self {
        for text in [&mut options.address, &mut options.mount, &mut options.key] {
            *text = text.trim().trim_matches('/').to_owned();
        }
        Self { options, client: Mutex::default() }
    }

    pub fn name(&self) -> String {
        format!("{KIND}{}", self.options.key)
    }

    /// Returns the name of the key with its version, and the ciphertext.
    pub async fn encrypt(&self, plain: &[u8]) -> Result<(String, Vec<u8>), KeyError> {
        let path = format!("{}/encrypt/{}", self.options.mount, check_key_name(&self.options.key)?);
        let reply = self.post(&path, json!({"plaintext": BASE64_STANDARD.encode(plain)})).await?;
        let ciphertext = reply["data"]["ciphertext"].as_str().unwrap_or_default();
        let parts = ciphertext.strip_prefix(KIND).and_then(|rest| rest.split_once(':'));
        let (version, _) = parts.ok_or_else(|| self.failed("the reply has no ciphertext"))?;
        Ok((format!("{}:{version}", self.name()), ciphertext.into()))
    }

    /// `name` is the one that `encrypt` has returned. `None` if the reply has no plain text.
    pub async fn decrypt(
        &self,
        name: &str,
        ciphertext: &[u8],
    ) -> Result<Option<Vec<u8>>, KeyError> {
        let key = check_key_name(name.split(':').nth(1).unwrap_or_default())?;
        let path = format!("{}/decrypt/{key}", self.options.mount);
        let reply = self.post(&path, json!({"ciphertext": String::from_utf8_lossy(ciphertext)}));
        let reply = reply.await?;
        Ok(reply["data"]["plaintext"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok()))
    }

    pub async fn renew_token(&self) -> Result<(), KeyError> {
        self.post("auth/token/renew-self", json!({})).await.map(drop)
    }

    fn failed(&self, problem: &str) -> KeyError {
        let words = Vec::from_iter(problem.split_whitespace()).join(" ");
        let problem = words.chars().take(MESSAGE_CHARS_MAX).collect();
        KeyError::Vault { address: self.options.address.clone(), problem }
    }

    fn url(&self, path: &str) -> Result<Url, KeyError> {
        let address = &self.options.address;
        let url = Url::parse(&format!("{address}/v1/{path}")).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https") && !address.contains('@'))
            .ok_or_else(|| KeyError::Setting {
                field: "the Vault address",
                value: address.rsplit('@').next().unwrap_or_default().to_owned(),
                expected: "http(s)://HOST[:PORT], without a user or password",
            })
    }

    fn client(&self) -> Result<Client, KeyError> {
        let pem = self.options.ca_file.as_deref().map(read).transpose()?.unwrap_or_default();
        let mut cached = self.client.lock();
        if let Some((_, client)) = cached.as_ref().filter(|(built_with, _)| *built_with == pem) {
            return Ok(client.clone());
        }
        curve_wire::tls::install_crypto_provider();
        // A redirect or a proxy would receive the token.
        let mut builder =
            Client::builder().timeout(TIMEOUT).redirect(redirect::Policy::none()).no_proxy();
        if self.options.ca_file.is_some() {
            let found = Certificate::from_pem_bundle(&pem).ok().filter(|all| !all.is_empty());
            let invalid = || self.failed("its CA file has no certificate in PEM format");
            builder = builder.tls_certs_only(found.ok_or_else(invalid)?);
        }
        let client = builder.build().map_err(|error| self.failed(&with_causes(&error)))?;
        Ok(cached.insert((pem, client)).1.clone())
    }

    fn token(&self) -> Result<HeaderValue, KeyError> {
        let text = String::from_utf8_lossy(&read(&self.options.token_file)?).into_owned();
        let token = HeaderValue::from_str(text.trim_start_matches('\u{feff}').trim());
        let mut token = token.map_err(|_| self.failed("its token file has more than a token"))?;
        token.set_sensitive(true);
        Ok(token)
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value, KeyError> {
        let url = self.url(path)?;
        let mut request = self.client()?.post(url).header("X-Vault-Token", self.token()?);
        if let Some(namespace) = &self.options.namespace {
            request = request.header("X-Vault-Namespace", namespace.trim());
        }
        let exchange = async {
            let response = request.body(body.to_string()).send().await?;
            Ok::<_, reqwest::Error>((response.status(), response.bytes().await?))
        };
        let (status, body) =
            exchange.await.map_err(|error| self.failed(&with_causes(&error.without_url())))?;
        let reply: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status == StatusCode::OK {
            return Ok(reply);
        }
        let errors = reply["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        Err(self.failed(&format!("{path}: {status}: {}", Vec::from_iter(errors).join("; "))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_bad_address_or_key_name_is_refused_before_any_request() {
        let vault = |address: &str| {
            Vault::new(VaultOptions {
                address: address.to_owned(),
                mount: "/transit/".to_owned(),
                key: "curve".to_owned(),
                namespace: None,
                token_file: PathBuf::new(),
                ca_file: None,
            })
        };
        let url = vault(" https://vault:8200/ ").url("a/b").expect("valid");
        assert_eq!(url.as_str(), "https://vault:8200/v1/a/b");
        for address in ["vault:8200", "", "https://root:hunter2@vault"] {
            let error = vault(address).url("a").expect_err(address).to_string();
            assert!(error.contains("expected http(s)://") && !error.contains("hunter2"), "{error}");
        }
        for name in ["vault:../../sys/seal:v1", "vault:..:v1", "vault:"] {
            let error = vault("").decrypt(name, b"").await.expect_err(name);
            assert!(error.to_string().starts_with("the Vault key is"), "{error}");
        }
    }
}
