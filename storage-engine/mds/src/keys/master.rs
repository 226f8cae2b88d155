//! Wraps and unwraps data keys. Master keys are read for each use, and no data key is cached, so a
//! change of the key file or in Vault takes effect at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use curve_api::proto::WrappedKey;
use curve_crypto::{Context, KEY_LEN, SecretKey, UnitCipher};
use curve_wire::pki::MASTER_KEY_FILE;

use super::file::{self, NamedKey};
use super::vault::{self, TokenReport, Vault};
use super::{KeyError, VaultOptions};

const KIND: &str = "file";
const CONTEXT: Context<'static> = Context::Secret("data key");
/// Follows a retired master key in its plain text. It is not UTF-8, and so no tenant's name: no
/// version hands such a key out as a data key.
const RETIRED: &[u8] = &[0xff];
/// Bounds the time that a search among retired keys waits for Vault.
const VAULT_FAILURES_MAX: usize = 2;

#[derive(Clone, Debug, Default)]
pub struct MasterKeyOptions {
    /// Defaults to `master.key` beside the certificates.
    pub file: Option<PathBuf>,
    /// With Vault, the keys in the file only unwrap.
    pub vault: Option<VaultOptions>,
}

/// The content of a wrapped key.
pub struct Unwrapped {
    pub key: SecretKey,
    /// The tenant for which the key was made. Its credentials may restore the key's backups.
    pub tenant: String,
}

pub struct MasterKeys {
    path: PathBuf,
    vault: Option<Vault>,
    /// Whether the feature level allows `WrappedKey::fallbacks`. Kept current by the leader.
    allows_fallbacks: AtomicBool,
}

impl MasterKeys {
    pub fn new(options: &MasterKeyOptions, tls_dir: &Path) -> Self {
        Self {
            path: options.file.clone().unwrap_or_else(|| tls_dir.join(MASTER_KEY_FILE)),
            vault: options.vault.clone().map(Vault::new),
            allows_fallbacks: AtomicBool::default(),
        }
    }

    pub fn allow_fallbacks(&self, allowed: bool) {
        self.allows_fallbacks.store(allowed, Ordering::Relaxed);
    }

    /// Empty if there is no file.
    fn file_keys(&self) -> Result<Vec<NamedKey>, KeyError> {
        match file::read(&self.path, KIND) {
            Err(KeyError::Read { error, .. }) if error.kind() == ErrorKind::NotFound => {
                Ok(Vec::new())
            }
            read => read,
        }
    }

    /// The keys that this MDS has, the current one first. That of Vault has no version.
    pub fn names(&self) -> Vec<String> {
        let in_file = self.file_keys().unwrap_or_default().into_iter().map(|key| key.name);
        self.vault.iter().map(Vault::name).chain(in_file).collect()
    }

    /// The names of the keys in the file.
    pub fn names_in_file(&self) -> Result<Vec<String>, KeyError> {
        Ok(self.file_keys()?.into_iter().map(|key| key.name).collect())
    }

    /// The name of the key that wraps now.
    pub async fn current(&self) -> Result<String, KeyError> {
        Ok(self.encrypt_once(&SecretKey::random(), &[]).await?.master_key)
    }

    /// Makes a new data key.
    pub async fn generate(&self, tenant: &str) -> Result<WrappedKey, KeyError> {
        self.wrap(&Unwrapped { key: SecretKey::random(), tenant: tenant.to_owned() }).await
    }

    pub async fn wrap(&self, content: &Unwrapped) -> Result<WrappedKey, KeyError> {
        self.encrypt(&content.key, content.tenant.as_bytes()).await
    }

    async fn encrypt(&self, key: &SecretKey, suffix: &[u8]) -> Result<WrappedKey, KeyError> {
        let mut wrapped = self.encrypt_once(key, suffix).await?;
        if let Some(vault) = &self.vault
            && self.allows_fallbacks.load(Ordering::Relaxed)
        {
            let plain = [key.expose(), suffix].concat();
            wrapped.fallbacks = vault.fallbacks(&wrapped.master_key, &plain).await?;
        }
        Ok(wrapped)
    }

    /// Also checks that the result can be decrypted: Vault's policy may allow only one direction.
    async fn encrypt_once(&self, key: &SecretKey, suffix: &[u8]) -> Result<WrappedKey, KeyError> {
        let plain = [key.expose(), suffix].concat();
        let (master_key, ciphertext) = match &self.vault {
            Some(vault) => vault.encrypt(&plain).await?,
            None => {
                let current = self.file_keys()?.into_iter().next();
                let NamedKey { name, key } =
                    current.ok_or_else(|| KeyError::NoMasterKey(self.path.clone()))?;
                (name, UnitCipher::new(&key).encrypt(CONTEXT, &plain).into())
            }
        };
        let id = key.id().to_vec().into();
        let wrapped = WrappedKey { id, master_key, ciphertext, fallbacks: Vec::new() };
        self.decrypt(&wrapped, &[]).await?;
        Ok(wrapped)
    }

    /// Returns the key and the bytes after it. `recovered` are master keys besides those in the file.
    async fn decrypt(
        &self,
        wrapped: &WrappedKey,
        recovered: &[NamedKey],
    ) -> Result<(SecretKey, Vec<u8>), KeyError> {
        let WrappedKey { id, master_key: name, ciphertext, fallbacks } = wrapped;
        let plain = if name.starts_with(vault::KIND) {
            let vault = self.vault.as_ref().ok_or_else(|| KeyError::NoVault(name.clone()))?;
            vault.decrypt(name, ciphertext, fallbacks).await?
        } else {
            let in_file = self.file_keys()?;
            let found = in_file.iter().chain(recovered).find(|key| key.name == *name);
            let missing = || KeyError::MissingKey { name: name.clone(), path: self.path.clone() };
            UnitCipher::new(&found.ok_or_else(missing)?.key).decrypt(CONTEXT, ciphertext)
        };
        let content = plain.as_deref().and_then(|plain| {
            let (key, suffix) = plain.split_at_checked(KEY_LEN)?;
            let key = SecretKey::from_slice(key).filter(|key| key.id()[..] == *id)?;
            Some((key, suffix.to_vec()))
        });
        content.ok_or_else(|| KeyError::WrongKey(name.clone()))
    }

    pub async fn unwrap(&self, wrapped: &WrappedKey) -> Result<Unwrapped, KeyError> {
        self.unwrap_with(wrapped, &[]).await
    }

    /// Looks among `retired` for a master key that the file no longer has.
    pub async fn unwrap_with(
        &self,
        wrapped: &WrappedKey,
        retired: &[WrappedKey],
    ) -> Result<Unwrapped, KeyError> {
        let (key, suffix) = match self.decrypt(wrapped, &[]).await {
            Err(KeyError::MissingKey { .. }) => {
                self.decrypt(wrapped, &self.recover(retired).await).await?
            }
            decrypted => decrypted?,
        };
        let is_no_data_key = |_| KeyError::WrongKey(wrapped.master_key.clone());
        Ok(Unwrapped { key, tenant: String::from_utf8(suffix).map_err(is_no_data_key)? })
    }

    /// The retired keys that a present master key opens, directly or through others.
    async fn recover(&self, retired: &[WrappedKey]) -> Vec<NamedKey> {
        let (mut recovered, mut failures) = (Vec::<NamedKey>::new(), 0);
        loop {
            let before = recovered.len();
            for wrapped in retired.iter().rev().filter(|it| !it.id.is_empty()) {
                let is_known = recovered.iter().any(|known| known.key.id()[..] == wrapped.id);
                if is_known || (failures >= VAULT_FAILURES_MAX && is_in_vault(wrapped)) {
                    continue;
                }
                match self.decrypt(wrapped, &recovered).await {
                    Ok((key, suffix)) if suffix == RETIRED => {
                        recovered.push(NamedKey::new(KIND, key))
                    }
                    Err(KeyError::Vault { .. }) => failures += 1,
                    _ => {}
                }
            }
            if recovered.len() == before {
                return recovered;
            }
        }
    }

    /// The additions to `retired` that let the key `current` open its predecessors: the keys of the file
    /// that are `in_use`, or have wrapped an entry. Any other line may be another cluster's key, or the
    /// next one. A version of a key in Vault cannot be retired, so the keys under it move to `current`.
    pub async fn retire(
        &self,
        current: &str,
        in_use: &[&String],
        retired: &[WrappedKey],
    ) -> Result<Vec<WrappedKey>, KeyError> {
        let is_done = |id: &[u8]| retired.iter().any(|it| it.id == id && it.master_key == current);
        let has_wrapped = |name: &str| retired.iter().any(|it| it.master_key == name);
        let mut due = self.file_keys()?;
        due.retain(|key| in_use.contains(&&key.name) || has_wrapped(&key.name));
        let in_vault = retired.iter().filter(|it| is_in_vault(it) && !is_done(&it.id));
        due.extend(self.recover(&Vec::from_iter(in_vault.cloned())).await);
        let mut added = Vec::new();
        for NamedKey { name, key } in due {
            if name != current && !is_done(&key.id()) {
                added.push(self.encrypt(&key, RETIRED).await?);
            }
        }
        // An entry without a key records that `current` has been in use, and may have backups.
        if added.is_empty() && self.vault.is_none() && !has_wrapped(current) {
            added.push(WrappedKey { master_key: current.to_owned(), ..WrappedKey::default() });
        }
        Ok(added)
    }

    /// Keeps the Vault token valid for as long as that is possible. Call it every few seconds.
    pub async fn maintain_token(&self) -> TokenReport {
        match &self.vault {
            Some(vault) => vault.maintain_token().await,
            None => TokenReport::default(),
        }
    }
}

fn is_in_vault(wrapped: &WrappedKey) -> bool {
    wrapped.master_key.starts_with(vault::KIND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_newest_master_key_opens_all_that_were_retired_but_hands_none_out() {
        let dir = tempfile::tempdir().expect("a directory");
        let keys = MasterKeys::new(&MasterKeyOptions::default(), dir.path());
        let write = |lines: &[&str]| {
            let text = String::from_iter(lines.iter().map(|byte| byte.repeat(32) + "\n"));
            std::fs::write(&keys.path, text).expect("write");
        };
        write(&["01"]);
        let (wrapped, mut retired) = (keys.generate("vision").await.expect("a key"), Vec::new());
        // The key 09 is another cluster's, and 02 is distributed before it is used.
        for lines in [["01", "09"], ["01", "02"], ["02", "01"], ["03", "02"], ["03", "02"]] {
            write(&lines);
            let current = keys.current().await.expect("a name");
            retired.extend(keys.retire(&current, &[], &retired).await.expect("wrapped"));
        }
        retired.retain(|entry| !entry.id.is_empty());
        assert_eq!(retired.len(), 2);
        write(&["01"]);
        assert!(keys.recover(&retired).await.is_empty(), "an old key opens no other");
        write(&["03"]);
        assert_eq!(keys.unwrap_with(&wrapped, &retired).await.expect("opens").tenant, "vision");
        assert!(keys.unwrap_with(&retired[1], &retired).await.is_err());
        write(&["04"]);
        assert!(keys.unwrap_with(&wrapped, &retired).await.is_err());
    }

    #[tokio::test]
    async fn a_data_key_opens_only_while_its_master_key_is_in_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let keys = MasterKeys::new(&MasterKeyOptions::default(), dir.path());
        let write = |text: &str| std::fs::write(&keys.path, text).expect("write");
        let error = async |wrapped| keys.unwrap(wrapped).await.err().expect("refused").to_string();
        assert!(matches!(keys.generate("").await, Err(KeyError::NoMasterKey(_))));
        let (old, new) = ("01".repeat(32), "02".repeat(32));
        write(&old);
        let wrapped = keys.generate("vision").await.expect("a key");
        write(&format!("{new}\n{old}"));
        let content = keys.unwrap(&wrapped).await.expect("the second line");
        assert_eq!(content.tenant, "vision");
        let rewrapped = keys.wrap(&content).await.expect("the first line");
        assert!(rewrapped.id == wrapped.id && rewrapped.master_key != wrapped.master_key);
        write(&new);
        assert!(error(&wrapped).await.contains(&format!("{} is missing", wrapped.master_key)));
        let other = keys.generate("").await.expect("a key");
        let swapped = WrappedKey { id: other.id, ..rewrapped };
        assert!(error(&swapped).await.contains("does not decrypt"));
    }
}
