//! Uploads of whole objects, with the retries that `object_store` does not make.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use object_store::path::Path;
use object_store::{Error, ObjectStore, PutMode, PutPayload};

use crate::TRIES_MAX;
use crate::error::{is_transient, needs_checksum, reason};

/// Sends checksums only to a bucket that requires them, as one with default Object Lock retention
/// does, because not every server accepts them. Clones share that knowledge.
#[derive(Clone)]
pub struct Uploader {
    plain: Arc<dyn ObjectStore>,
    checksumming: Arc<dyn ObjectStore>,
    /// Set when the server first refuses an upload without a checksum.
    needs_checksums: Arc<AtomicBool>,
}

impl Uploader {
    pub fn new(plain: Arc<dyn ObjectStore>, checksumming: Arc<dyn ObjectStore>) -> Self {
        Self { plain, checksumming, needs_checksums: Arc::default() }
    }

    pub async fn put(&self, object: &Path, data: PutPayload, mode: PutMode) -> Result<(), Error> {
        let mut more = 1..TRIES_MAX;
        loop {
            let has_checksum = self.needs_checksums.load(Ordering::Relaxed);
            let store = if has_checksum { &self.checksumming } else { &self.plain };
            match store.put_opts(object, data.clone(), mode.clone().into()).await {
                Err(error) if !has_checksum && needs_checksum(&error) => {
                    self.needs_checksums.store(true, Ordering::Relaxed);
                }
                Err(error) if is_transient(&error) && more.next().is_some() => {
                    let reason = reason(&error);
                    tracing::warn!(%object, %reason, "upload failed in transit, retrying");
                }
                done => return done.map(drop),
            }
        }
    }
}
