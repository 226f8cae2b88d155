//! The requests for metadata copies, with the bucket's current keys.

use curve_api::proto::{CopyObject, MetadataCopy};
use curve_bucket::BucketError;
use curve_types::VolumeId;
use futures::{TryStreamExt, stream};
use prost::Message;

use crate::blocks::{BlockStore, Encryption, OpenBucket};
use crate::error::FsError;

const DELETE_CONCURRENCY: usize = 8;

#[derive(Clone, Copy)]
pub struct CopyStore<'a> {
    bucket: &'a OpenBucket,
    encryption: &'a Encryption,
}

impl<'a> CopyStore<'a> {
    pub async fn of(blocks: &'a BlockStore) -> Result<Self, FsError> {
        Ok(Self { bucket: blocks.bucket().await?, encryption: &blocks.encryption })
    }

    pub async fn list(self) -> Result<Vec<MetadataCopy>, FsError> {
        self.bucket.request(|bucket| async move { bucket.copies().list().await }).await
    }

    pub async fn require(self, copy: &MetadataCopy) -> Result<(), FsError> {
        self.bucket.request(|bucket| async move { bucket.copies().require(copy).await }).await
    }

    pub async fn has(self, copy: &MetadataCopy) -> Result<bool, FsError> {
        match self.require(copy).await {
            Err(FsError::Bucket(BucketError::Missing { .. })) => Ok(false),
            found => found.map(|()| true),
        }
    }

    pub async fn commit(self, copy: &MetadataCopy) -> Result<MetadataCopy, FsError> {
        let key = self.encryption.data_key().await?.map(|key| key.wrapped);
        let copy = &MetadataCopy { key, ..copy.clone() };
        self.bucket
            .request(|bucket| async move { bucket.copies().commit(copy.clone()).await })
            .await
    }

    pub async fn delete(self, number: u64) -> Result<(), FsError> {
        self.bucket.request(|bucket| async move { bucket.copies().delete(number).await }).await
    }

    pub async fn list_objects(self) -> Result<Vec<CopyObject>, FsError> {
        self.bucket.request(|bucket| async move { bucket.copies().list_objects().await }).await
    }

    pub async fn put(
        self,
        copy: u64,
        message: &impl Message,
        exists: impl Fn(&CopyObject) -> bool + Copy,
    ) -> Result<CopyObject, FsError> {
        let cipher = self.encryption.cipher().await?;
        self.bucket
            .request(|bucket| async move {
                bucket.copies().put_object(copy, message, cipher.cloned(), exists).await
            })
            .await
    }

    pub async fn get<M: Message + Default + 'static>(
        self,
        object: &CopyObject,
    ) -> Result<M, FsError> {
        let cipher = self.encryption.cipher().await?;
        self.bucket
            .request(
                |bucket| async move { bucket.copies().get_object(object, cipher.cloned()).await },
            )
            .await
    }

    /// `None` if the object is missing or corrupt.
    pub async fn get_if_intact<M: Message + Default + 'static>(
        self,
        object: &CopyObject,
    ) -> Result<Option<M>, FsError> {
        match self.get(object).await {
            Err(FsError::Bucket(
                error @ (BucketError::Missing { .. } | BucketError::Damaged { .. }),
            )) => {
                tracing::warn!(%error, "a metadata copy is damaged");
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    pub async fn delete_objects(self, objects: Vec<CopyObject>) -> Result<(), FsError> {
        let delete = |object: CopyObject| async move {
            let object = &object;
            self.bucket
                .request(|bucket| async move { bucket.copies().delete_object(object).await })
                .await
        };
        let all = stream::iter(objects.into_iter().map(Ok));
        all.try_for_each_concurrent(DELETE_CONCURRENCY, delete).await
    }

    /// Returns the first block number that the new owner may use.
    pub async fn take_over(self, from: VolumeId, unused: u64) -> Result<u64, FsError> {
        self.bucket.request(|bucket| async move { bucket.take_over(from, unused).await }).await
    }
}
