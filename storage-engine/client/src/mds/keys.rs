//! MDS calls for the data keys of encrypted volumes, file systems and backups.

use curve_api::proto::mds_keys_client::MdsKeysClient;
use curve_api::proto::{self, GetDataKeyRequest, UnwrapKeyRequest, WrappedKey};
use curve_crypto::SecretKey;

use super::volumes::id_bytes;
use super::{MdsClient, MdsError, MdsErrorKind};
use crate::{BlockError, Session};

/// A data key, and the form in which it may be stored.
#[derive(Clone, Debug)]
pub struct DataKey {
    pub key: SecretKey,
    pub wrapped: WrappedKey,
    /// The cluster's earlier master keys, wrapped. Only from [`MdsClient::backup_key`].
    pub retired: Vec<WrappedKey>,
}

impl DataKey {
    fn of_reply(step: &'static str, reply: proto::DataKey) -> Result<Self, MdsError> {
        let wrapped = reply.wrapped.unwrap_or_default();
        let key = SecretKey::from_slice(&reply.key).filter(|key| key.id()[..] == wrapped.id);
        let key = key.ok_or_else(|| MdsError::malformed(step, "the key does not match its id"))?;
        Ok(Self { key, wrapped, retired: reply.retired })
    }
}

impl MdsClient {
    /// The data key of a session's volume or file system. A missing master key counts as an outage,
    /// so that a resumed attachment waits for it instead of losing its writes.
    pub async fn data_key(&self, session: &Session) -> Result<DataKey, BlockError> {
        self.key_of(session, false).await
    }

    /// The same key, wrapped for the tenant that owns the volume now.
    pub async fn backup_key(&self, session: &Session) -> Result<DataKey, BlockError> {
        self.key_of(session, true).await
    }

    async fn key_of(&self, session: &Session, for_backup: bool) -> Result<DataKey, BlockError> {
        const STEP: &str = "get the data key";
        let request = GetDataKeyRequest {
            for_backup,
            volume_id: id_bytes(session.volume),
            session: session.id.0,
            cluster_id: session.cluster.to_bytes().to_vec().into(),
            ticket: session.key_ticket().unwrap_or_default().into(),
        };
        let reply = self.call_fencing(STEP, request, |channel, request| async move {
            MdsKeysClient::new(channel).get_data_key(request).await
        });
        let key = reply.await.and_then(|reply| DataKey::of_reply(STEP, reply));
        key.map_err(|error| match error.kind {
            MdsErrorKind::NotFound => BlockError::Fenced,
            MdsErrorKind::PermissionDenied => BlockError::Refused { why: error.to_string() },
            _ => BlockError::Unavailable { last: error.to_string() },
        })
    }

    /// Decrypts the data key of a backup. `retired` are the earlier master keys in its bucket.
    pub async fn unwrap_key(
        &self,
        wrapped: WrappedKey,
        retired: Vec<WrappedKey>,
    ) -> Result<DataKey, MdsError> {
        const STEP: &str = "unwrap the data key";
        let WrappedKey { id, master_key, ciphertext, fallbacks } = wrapped;
        let request = UnwrapKeyRequest { id, master_key, ciphertext, retired, fallbacks };
        let reply = self.call_fencing(STEP, request, |channel, request| async move {
            MdsKeysClient::new(channel).unwrap_key(request).await
        });
        DataKey::of_reply(STEP, reply.await?)
    }
}
