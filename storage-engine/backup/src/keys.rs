//! The keys of encrypted backups. A backup is encrypted with the data key of its source.
//!
//! Each manifest has the wrapped key. Every backup also rewrites one object with it, so that the
//! earlier backups of the source follow a rotation of the master key. For all other backups, it stores
//! the cluster's retired master keys, which another cluster opens with the present one.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{RetiredKeys, WrappedKey};
use curve_bucket::BucketError;
use curve_client::{DataKey, MdsErrorKind};
use curve_crypto::UnitCipher;
use parking_lot::Mutex;

use crate::format::{Format, is_intact, seal, sha256, unseal};
use crate::{Backup, BackupError, Manifest, Series};

/// The keys that this process has got, by their ids.
pub type Ciphers = Arc<Mutex<HashMap<Bytes, Arc<UnitCipher>>>>;

impl Series {
    /// Stores the key of a source that is about to be backed up. Returns it for the manifest.
    pub(crate) async fn store_key(&self, key: DataKey) -> Result<WrappedKey, BackupError> {
        let name = hex::encode(&key.wrapped.id);
        self.keys.put(&name, seal(Format::Encrypted, &key.wrapped)).await?;
        self.ciphers.lock().insert(key.wrapped.id.clone(), Arc::new(UnitCipher::new(&key.key)));
        if !key.retired.is_empty() {
            let sealed = seal(Format::Encrypted, &RetiredKeys { keys: key.retired });
            if let Err(error) = self.retired_keys.put(&hex::encode(sha256(&sealed)), sealed).await {
                (self.warn)(format!("other clusters will need the earlier master keys: {error}"));
            }
        }
        Ok(key.wrapped)
    }

    /// Whether an encrypted backup may be restored into a target that is not encrypted.
    pub fn with_decryption(self, may_decrypt: bool) -> Self {
        Self { may_decrypt, ..self }
    }

    /// `master_key` is that of the target, or empty.
    pub(crate) fn check_decryption(
        &self,
        manifest: &Manifest,
        master_key: &str,
    ) -> Result<(), String> {
        if manifest.key.is_none() || !master_key.is_empty() || self.may_decrypt {
            return Ok(());
        }
        let remedy =
            "choose an encrypted target, or set --decrypt (in a CurveRestore, spec.decrypt)";
        Err(format!("is not encrypted, but the backup is: {remedy}"))
    }

    /// The same series, for the data objects of one backup.
    pub(crate) async fn unlock(&self, manifest: &Manifest) -> Result<Self, BackupError> {
        let cipher = match &manifest.key {
            Some(key) => Some(self.cipher(key).await?),
            None => None,
        };
        Ok(Self { data: self.data.with_cipher(cipher), ..self.clone() })
    }

    /// Gives each encrypted backup of a listing the newest wrapping of its key.
    pub async fn refresh_keys(&self, backups: &mut [Backup]) -> Result<(), BackupError> {
        let mut newest = HashMap::<Bytes, WrappedKey>::new();
        for key in backups.iter_mut().filter_map(|backup| backup.manifest.key.as_mut()) {
            *key = match newest.get(&key.id) {
                Some(known) => known.clone(),
                None => self.newest_key(key).await?,
            };
            newest.insert(key.id.clone(), key.clone());
        }
        Ok(())
    }

    async fn newest_key(&self, own: &WrappedKey) -> Result<WrappedKey, BackupError> {
        let name = hex::encode(&own.id);
        let sealed = match self.keys.get(&name, is_intact).await {
            Err(error @ BucketError::Request { .. }) => return Err(error.into()),
            found => found.ok().flatten(),
        };
        let stored = sealed.and_then(|sealed| unseal::<WrappedKey>(&sealed, name).ok());
        Ok(stored.filter(|stored| stored.id == own.id).unwrap_or_else(|| own.clone()))
    }

    async fn cipher(&self, own: &WrappedKey) -> Result<Arc<UnitCipher>, BackupError> {
        if let Some(known) = self.ciphers.lock().get(&own.id) {
            return Ok(known.clone());
        }
        let newest = self.newest_key(own).await?;
        let mds = self.cluster.as_ref();
        let mds = mds.ok_or_else(|| BackupError::NeedsCluster(newest.master_key.clone()))?;
        let unwrapped = match mds.unwrap_key(newest.clone(), Vec::new()).await {
            Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                let retired = self.read_retired_keys().await.unwrap_or_default();
                match mds.unwrap_key(newest, retired.clone()).await {
                    Err(error) => mds.unwrap_key(own.clone(), retired).await.or(Err(error)),
                    unwrapped => unwrapped,
                }
            }
            unwrapped => unwrapped,
        };
        let cipher = Arc::new(UnitCipher::new(&unwrapped?.key));
        self.ciphers.lock().insert(own.id.clone(), cipher.clone());
        Ok(cipher)
    }

    /// Skips unreadable objects.
    pub(crate) async fn read_retired_keys(&self) -> Result<Vec<WrappedKey>, BucketError> {
        let mut all = Vec::new();
        for object in self.retired_keys.list().await? {
            let sealed = self.retired_keys.get(&object.key, is_intact).await.ok().flatten();
            let stored = sealed.and_then(|sealed| unseal::<RetiredKeys>(&sealed, object.key).ok());
            let mut keys = stored.unwrap_or_default().keys;
            keys.retain(|key| !all.contains(key));
            all.extend(keys);
        }
        Ok(all)
    }

    /// Deletes the stored keys that none of `backups` has.
    pub(crate) async fn delete_unused_keys(&self, backups: &[Backup]) -> Result<(), BackupError> {
        let keys = backups.iter().filter_map(|backup| backup.manifest.key.as_ref());
        let used = Vec::from_iter(keys.map(|key| hex::encode(&key.id)));
        for object in self.keys.list().await? {
            if hex::decode(&object.key).is_ok() && !used.contains(&object.key) {
                self.keys.delete(&object.key).await?;
            }
        }
        Ok(())
    }
}
