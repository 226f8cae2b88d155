//! A client of the transit engine of Vault or OpenBao. `login` provides its tokens, `lifetime`
//! predicts the end of one from a file, and `server` sends the requests.

mod lifetime;
mod login;
mod server;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::future::try_join_all;
use serde_json::{Value, json};

pub use self::lifetime::TokenReport;
use self::login::Login;
use self::server::{Server, is_invalid_request};
use super::KeyError;

/// Starts the name of a master key, and Vault's ciphertext.
pub const KIND: &str = "vault:";
/// The earlier versions of the transit key that also wrap a data key. A Vault that is restored from
/// a snapshot lacks the versions that were made since.
const FALLBACKS_MAX: usize = 2;

#[derive(Clone, Debug)]
pub struct VaultOptions {
    /// `http(s)://HOST[:PORT]`
    pub address: String,
    /// The path at which the transit engine is mounted.
    pub mount: String,
    pub key: String,
    pub namespace: Option<String>,
    /// Read for each use, as is `ca_file`. With `kubernetes`, it has a ServiceAccount's token.
    pub token_file: PathBuf,
    pub kubernetes: Option<KubernetesLogin>,
    pub ca_file: Option<PathBuf>,
}

/// The settings of Vault's Kubernetes auth method.
#[derive(Clone, Debug)]
pub struct KubernetesLogin {
    pub role: String,
    /// The method's path below `auth/`.
    pub mount: String,
}

pub struct Vault {
    mount: String,
    key: String,
    server: Server,
    login: Login,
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
    pub fn new(options: VaultOptions) -> Self {
        let VaultOptions { address, mount, key, namespace, token_file, kubernetes, ca_file } =
            options;
        let trim = |text: &str| text.trim().trim_matches('/').to_owned();
        let kubernetes = kubernetes.map(|it| KubernetesLogin {
            role: trim(&it.role),
            mount: trim(&it.mount).trim_start_matches("auth/").to_owned(),
        });
        Self {
            mount: trim(&mount),
            key: trim(&key),
            server: Server::new(trim(&address), namespace, ca_file),
            login: Login::new(token_file, kubernetes),
        }
    }

    pub fn name(&self) -> String {
        format!("{KIND}{}", self.key)
    }

    /// Returns the name of the key with its newest version, and the ciphertext.
    pub async fn encrypt(&self, plain: &[u8]) -> Result<(String, Bytes), KeyError> {
        self.encrypt_with(json!({"plaintext": BASE64_STANDARD.encode(plain)})).await
    }

    /// The ciphertexts under the versions before that of `name`, newest first. Leaves out those that
    /// Vault's `min_encryption_version` or `min_decryption_version` excludes.
    pub async fn fallbacks(&self, name: &str, plain: &[u8]) -> Result<Vec<Bytes>, KeyError> {
        let newest = name.rsplit_once(":v").and_then(|(_, version)| version.parse().ok());
        let encrypt = |version: u32| async move {
            let body = json!({"plaintext": BASE64_STANDARD.encode(plain), "key_version": version});
            match self.encrypt_with(body).await {
                Err(error) if is_invalid_request(&error) => Ok(None),
                done => done.map(|(_, ciphertext)| Some(ciphertext)),
            }
        };
        let earlier = (1..newest.unwrap_or(1)).rev().take(FALLBACKS_MAX);
        Ok(try_join_all(earlier.map(encrypt)).await?.into_iter().flatten().collect())
    }

    async fn encrypt_with(&self, body: Value) -> Result<(String, Bytes), KeyError> {
        let path = format!("{}/encrypt/{}", self.mount, check_key_name(&self.key)?);
        let reply = self.login.post(&self.server, &path, &body).await?;
        let ciphertext = reply["data"]["ciphertext"].as_str().unwrap_or_default();
        let parts = ciphertext.strip_prefix(KIND).and_then(|rest| rest.split_once(':'));
        let (version, _) =
            parts.ok_or_else(|| self.server.failed("the reply has no ciphertext"))?;
        Ok((format!("{}:{version}", self.name()), ciphertext.to_owned().into()))
    }

    /// `name` is the one that `encrypt` has returned. `None` if the reply has no plain text.
    pub async fn decrypt(
        &self,
        name: &str,
        ciphertext: &[u8],
        fallbacks: &[Bytes],
    ) -> Result<Option<Vec<u8>>, KeyError> {
        let key = check_key_name(name.split(':').nth(1).unwrap_or_default())?;
        let path = format!("{}/decrypt/{key}", self.mount);
        let mut reply = self.post_ciphertext(&path, ciphertext).await;
        for fallback in fallbacks.iter().take(FALLBACKS_MAX) {
            if reply.as_ref().is_err_and(is_invalid_request) {
                reply = self.post_ciphertext(&path, fallback).await.or(reply);
            }
        }
        Ok(reply?["data"]["plaintext"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok()))
    }

    async fn post_ciphertext(&self, path: &str, ciphertext: &[u8]) -> Result<Value, KeyError> {
        let body = json!({"ciphertext": String::from_utf8_lossy(ciphertext)});
        self.login.post(&self.server, path, &body).await
    }

    /// Renews the token or logs in again, if that is due.
    pub async fn maintain_token(&self) -> TokenReport {
        self.login.maintain(&self.server).await
    }
}
