//! Wraps and unwraps data keys. Master keys are read for each use, and no data key is cached, so a
//! change of the key file or in Vault takes effect at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use curve_crypto::{Context, KEY_LEN, SecretKey, UnitCipher};
use curve_wire::pki::MASTER_KEY_FILE;
use curve_wire::proto::WrappedKey;

use super::file::{self, NamedKey};
use super::vault::{self, Vault};
use super::{KeyError, VaultOptions};

const KIND: &str = "file";
const CONTEXT: Context<'static> = Context::Secret("data key");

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
}

impl MasterKeys {
    pub fn new(options: &MasterKeyOptions, tls_dir: &Path) -> Self {
        Self {
            path: options.file.clone().unwrap_or_else(|| tls_dir.join(MASTER_KEY_FILE)),
            vault: options.vault.clone().map(Vault::new),
        }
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
        Ok(self.generate("").await?.master_key)
    }

    /// Makes a new data key.
    pub async fn generate(&self, tenant: &str) -> Result<WrappedKey, KeyError> {
        self.wrap(&Unwrapped { key: SecretKey::random(), tenant: tenant.to_owned() }).await
    }

    /// Also checks that the result can be unwrapped: Vault's policy may allow only one direction.
    pub async fn wrap(&self, content: &Unwrapped) -> Result<WrappedKey, KeyError> {
        let plain = [content.key.expose(), content.tenant.as_bytes()].concat();
        let (master_key, ciphertext) = match &self.vault {
            Some(vault) => vault.encrypt(&plain).await?,
            None => {
                let current = self.file_keys()?.into_iter().next();
                let NamedKey { name, key } =
                    current.ok_or_else(|| KeyError::NoMasterKey(self.path.clone()))?;
                (name, UnitCipher::new(&key).encrypt(CONTEXT, &plain))
            }
        };
        let id = content.key.id().to_vec().into();
        let wrapped = WrappedKey { id, master_key, ciphertext: ciphertext.into() };
        self.unwrap(&wrapped).await?;
        Ok(wrapped)
    }

    pub async fn unwrap(&self, wrapped: &WrappedKey) -> Result<Unwrapped, KeyError> {
        let WrappedKey { id, master_key: name, ciphertext } = wrapped;
        let plain = if name.starts_with(vault::KIND) {
            let vault = self.vault.as_ref().ok_or_else(|| KeyError::NoVault(name.clone()))?;
            vault.decrypt(name, ciphertext).await?
        } else {
            let found = self.file_keys()?.into_iter().find(|key| key.name == *name);
            let missing = || KeyError::MissingKey { name: name.clone(), path: self.path.clone() };
            UnitCipher::new(&found.ok_or_else(missing)?.key).decrypt(CONTEXT, ciphertext)
        };
        let content = plain.as_deref().and_then(|plain| {
            let (key, tenant) = plain.split_at_checked(KEY_LEN)?;
            let key = SecretKey::from_slice(key).filter(|key| key.id()[..] == *id)?;
            Some(Unwrapped { key, tenant: String::from_utf8(tenant.to_vec()).ok()? })
        });
        content.ok_or_else(|| KeyError::WrongKey(name.clone()))
    }

    /// Keeps a periodic Vault token valid.
    pub async fn renew_token(&self) {
        if let Some(vault) = &self.vault
            && let Err(error) = vault.renew_token().await
        {
            tracing::debug!(%error, "failed to renew the Vault token");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
