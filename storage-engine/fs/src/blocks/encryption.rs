//! The data key of an encrypted file system, and the ciphertext of its blocks and inline data.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use curve_api::proto::Slice;
use curve_client::{BlockError, DataKey, MdsClient, Session};
use curve_crypto::{Context, UnitCipher};
use tokio::sync::OnceCell;

use crate::error::{FsError, malformed};

/// Mounts fetch the key when they attach. Other clients do so when they first need it, so that
/// garbage collection and quotas do not depend on the master key.
pub struct Encryption {
    mds: MdsClient,
    is_on: bool,
    /// The session with the metaservers, which is opened after the block store.
    session: OnceLock<Session>,
    cipher: OnceCell<Arc<UnitCipher>>,
}

impl Encryption {
    pub fn new(mds: MdsClient, is_on: bool) -> Self {
        Self { mds, is_on, session: OnceLock::new(), cipher: OnceCell::new() }
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn set_session(&self, session: &Session) {
        self.session.get_or_init(|| session.clone());
    }

    /// Asks the MDS each time, because a rotation changes the wrapped key. `None` if the file system
    /// is not encrypted.
    pub async fn data_key(&self) -> Result<Option<DataKey>, FsError> {
        if !self.is_on {
            return Ok(None);
        }
        let session = self.session.get().ok_or_else(malformed)?;
        Ok(Some(Box::pin(self.mds.data_key(session)).await?))
    }

    /// `None` if the file system is not encrypted.
    pub async fn cipher(&self) -> Result<Option<&Arc<UnitCipher>>, FsError> {
        if !self.is_on {
            return Ok(None);
        }
        let fetch = || async {
            let DataKey { key, .. } = self.data_key().await?.ok_or_else(malformed)?;
            Ok(Arc::new(UnitCipher::new(&key)))
        };
        self.cipher.get_or_try_init(fetch).await.map(Some)
    }

    /// The slice that stores `data` inline at the file offset `at`.
    pub async fn inline_slice(&self, at: u64, data: Bytes) -> Result<Slice, FsError> {
        Ok(match self.cipher().await? {
            Some(cipher) => Slice::encrypted(at, cipher.encrypt(Context::Inline, &data).into()),
            None => Slice::inline(at, data),
        })
    }

    /// The file data of an inline slice. Plain text is not authentic in an encrypted file system.
    pub async fn inline_data(&self, slice: &Slice) -> Result<Bytes, FsError> {
        match self.cipher().await? {
            Some(cipher) => decrypt(cipher, Context::Inline, &slice.source_range(), &slice.data),
            None if slice.is_encrypted() => Err(BlockError::Damaged.into()),
            None => Ok(slice.data.clone()),
        }
    }
}

/// Decrypts a range from the units that contain it.
pub fn decrypt(
    cipher: &UnitCipher,
    context: Context<'_>,
    range: &Range<usize>,
    units: &[u8],
) -> Result<Bytes, FsError> {
    let (plain, within) = cipher.decrypt_range(context, range, units).ok_or(BlockError::Damaged)?;
    Ok(Bytes::from(plain).slice(within))
}
