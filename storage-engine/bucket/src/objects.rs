//! Whole objects by key, for backups and metadata copies. The caller verifies what it reads.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use curve_api::proto;
use curve_crypto::{Context, UnitCipher};
use curve_types::ciphertext;
use futures::{Stream, TryStreamExt};
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use sha2::{Digest, Sha256};

use crate::connection::{Connector, Environment};
use crate::error::{is_archived, lacks_conditions};
use crate::settings::Settings;
use crate::uploads::Uploader;
use crate::{BucketError, RETRY_TIMEOUT, TRIES_MAX};

/// How long the first request is retried. A failure then is more likely a typo than an outage.
const FIRST_CONTACT: Duration = Duration::from_secs(5);

/// A directory of a bucket. Keys are relative to it.
#[derive(Clone)]
pub struct Objects {
    bucket: String,
    store: Arc<dyn ObjectStore>,
    uploader: Uploader,
    root: Path,
    cipher: Option<Arc<UnitCipher>>,
}

pub struct Object {
    pub key: String,
    pub len: u64,
    /// By the server's clock.
    pub modified: SystemTime,
    pub e_tag: Option<String>,
}

impl Objects {
    /// Fails within seconds if the server is unreachable or refuses a listing.
    pub async fn open(at: &proto::Bucket) -> Result<Self, BucketError> {
        let (settings, environment) = (Settings::of_new(at)?, Environment::of_process());
        let connect = |retry_timeout| {
            let connector = Connector::new(&settings, &environment, retry_timeout)?;
            let store = Arc::new(connector.connect(&settings.url)?);
            let checksumming = Arc::new(connector.connect_with_checksums(&settings.url)?);
            let uploader = Uploader::new(store.clone(), checksumming);
            Ok(Self::under(settings.name.clone(), store, uploader, settings.prefix.clone()))
        };
        let failed = |error| BucketError::Request { bucket: settings.name.clone(), error };
        connect(FIRST_CONTACT).map_err(failed)?.directories().await?;
        connect(RETRY_TIMEOUT).map_err(failed)
    }

    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        let uploader = Uploader::new(store.clone(), store.clone());
        Self::under(store.to_string(), store, uploader, Path::default())
    }

    pub(crate) fn under(
        bucket: String,
        store: Arc<dyn ObjectStore>,
        uploader: Uploader,
        root: Path,
    ) -> Self {
        Self { bucket, store, uploader, root, cipher: None }
    }

    pub fn directory(&self, key: &str) -> Self {
        Self { root: self.path(key), ..self.clone() }
    }

    /// The same directory, whose objects are encrypted with `cipher` if there is one. An object is
    /// bound to its relative key, so the directory can be copied to another prefix.
    pub fn with_cipher(&self, cipher: Option<Arc<UnitCipher>>) -> Self {
        Self { cipher, ..self.clone() }
    }

    /// The SHA-256 of an object's content, or its HMAC if the directory is encrypted.
    pub fn digest(&self, data: &[u8]) -> Bytes {
        match &self.cipher {
            Some(cipher) => cipher.digest(data).into(),
            None => Bytes::copy_from_slice(&Sha256::digest(data)),
        }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.cipher.is_some()
    }

    fn decrypt(&self, key: &str, stored: Bytes) -> Option<Bytes> {
        let Some(cipher) = &self.cipher else { return Some(stored) };
        cipher.decrypt(Context::Object(key), &stored).map(Bytes::from)
    }

    /// The full key of an object.
    pub fn path(&self, key: &str) -> Path {
        key.split('/').fold(self.root.clone(), Path::join)
    }

    pub async fn put(&self, key: &str, data: Bytes) -> Result<(), BucketError> {
        self.upload(key, data, PutMode::Overwrite).await.map_err(|error| self.failed(error))
    }

    /// Like `put` on a server that ignores `condition`, or that has no conditional uploads.
    pub(crate) async fn put_if(
        &self,
        key: &str,
        data: Bytes,
        condition: PutMode,
    ) -> Result<(), BucketError> {
        let is_conditional = condition != PutMode::Overwrite;
        match self.upload(key, data.clone(), condition).await {
            Err(error) if is_conditional && lacks_conditions(&error) => self.put(key, data).await,
            done => done.map_err(|error| self.failed(error)),
        }
    }

    async fn upload(&self, key: &str, data: Bytes, mode: PutMode) -> Result<(), Error> {
        let data = match &self.cipher {
            Some(cipher) => cipher.encrypt(Context::Object(key), &data).into(),
            None => data,
        };
        self.uploader.put(&self.path(key), data.into(), mode).await
    }

    /// `None` if the object is absent. Downloads it again if it is not `valid`.
    pub async fn get(
        &self,
        key: &str,
        valid: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Bytes>, BucketError> {
        Ok(self.get_for_update(key, valid).await?.map(|(data, _)| data))
    }

    /// Like `get`, with the condition under which `put_if` replaces exactly this content.
    pub(crate) async fn get_for_update(
        &self,
        key: &str,
        valid: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<(Bytes, PutMode)>, BucketError> {
        let object = self.path(key);
        for _ in 0..TRIES_MAX {
            let found = async {
                let found = self.store.get(&object).await?;
                let condition = match found.meta.e_tag.clone() {
                    None => PutMode::Overwrite,
                    e_tag => PutMode::Update(UpdateVersion { e_tag, version: None }),
                };
                Ok((self.decrypt(key, found.bytes().await?), condition))
            };
            match found.await {
                Ok((Some(data), condition)) if valid(&data) => return Ok(Some((data, condition))),
                Ok(_) => {}
                Err(Error::NotFound { .. }) => return Ok(None),
                Err(error) if is_archived(&error) => return Err(BucketError::Archived { object }),
                Err(error) => return Err(self.failed(error)),
            }
        }
        Err(BucketError::Damaged { object })
    }

    /// `None` if the object is absent. Returns fewer bytes if it ends before the range does.
    /// Ciphertext that is not authentic reads as zeroes.
    pub async fn get_range(
        &self,
        key: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, BucketError> {
        let Some(cipher) = &self.cipher else { return self.get_stored_range(key, range).await };
        let range = range.start as usize..range.end as usize;
        let span = ciphertext::span(&range);
        let units = self.get_stored_range(key, span.start as u64..span.end as u64).await?;
        Ok(units.map(|units| cipher.salvage_range(Context::Object(key), &range, &units).into()))
    }

    async fn get_stored_range(
        &self,
        key: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, BucketError> {
        let object = self.path(key);
        match self.store.get_range(&object, range.clone()).await {
            Ok(data) => Ok(Some(data)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) if is_archived(&error) => Err(BucketError::Archived { object }),
            // Servers differ in how they refuse a range that starts after the end.
            Err(error) => match self.store.head(&object).await {
                Ok(found) if found.size <= range.start => Ok(Some(Bytes::new())),
                _ => Err(self.failed(error)),
            },
        }
    }

    /// Succeeds if the object is absent.
    pub async fn delete(&self, key: &str) -> Result<(), BucketError> {
        match self.store.delete(&self.path(key)).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// All objects, at any depth.
    pub async fn list(&self) -> Result<Vec<Object>, BucketError> {
        self.scan().try_collect().await
    }

    /// As `list`, with one page of the listing in memory at a time.
    pub fn scan(&self) -> impl Stream<Item = Result<Object, BucketError>> {
        let describe = |found: ObjectMeta| Object {
            key: self.relative(&found.location),
            len: found.size,
            modified: found.last_modified.into(),
            e_tag: found.e_tag,
        };
        let found = self.store.list(Some(&self.root)).map_ok(describe);
        found.map_err(|error| self.failed(error))
    }

    /// The immediate subdirectories.
    pub async fn directories(&self) -> Result<Vec<String>, BucketError> {
        let found = self.store.list_with_delimiter(Some(&self.root)).await;
        let found = found.map_err(|error| self.failed(error))?;
        Ok(found.common_prefixes.iter().map(|path| self.relative(path)).collect())
    }

    fn relative(&self, path: &Path) -> String {
        let key = path.as_ref().strip_prefix(self.root.as_ref()).unwrap_or(path.as_ref());
        key.trim_start_matches('/').to_owned()
    }

    fn failed(&self, error: Error) -> BucketError {
        BucketError::Request { bucket: self.bucket.clone(), error }
    }
}
