//! Stores the copies of a file system's metadata beside its blocks; see `FORMAT.md`.
//!
//! A copy is a header that names an index, which names segments. The header is written last and
//! deleted first, so a copy that is listed is complete.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{self, CopyObject, MetadataCopy};
use curve_crypto::UnitCipher;
use curve_types::VolumeId;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::{Bucket, BucketError, Objects, REQUESTS_MAX, envelope};

const HEADERS: &str = "metadata/copies";
/// Has the indexes too.
const SEGMENTS: &str = "metadata/segments";

/// The copies of one file system. Only its owner can change them.
pub struct Copies<'a> {
    bucket: &'a Bucket,
    objects: Objects,
}

fn header_key(number: u64) -> String {
    format!("{HEADERS}/{number}")
}

fn object_key(CopyObject { copy, sha256 }: &CopyObject) -> String {
    format!("{SEGMENTS}/{copy}-{}", hex::encode(sha256))
}

/// Inverse of `object_key`, for the last part of a key.
fn parse_object(name: &str) -> Option<CopyObject> {
    let (copy, digest) = name.split_once('-')?;
    Some(CopyObject { copy: copy.parse().ok()?, sha256: hex::decode(digest).ok()?.into() })
}

async fn numbers(objects: &Objects) -> Result<Vec<u64>, BucketError> {
    let found = objects.directory(HEADERS).list().await?;
    let numbers = BTreeSet::from_iter(found.iter().filter_map(|it| it.key.parse::<u64>().ok()));
    Ok(Vec::from_iter(numbers))
}

/// A corrupt header is returned with only its number and origin.
async fn header(
    objects: &Objects,
    origin: VolumeId,
    number: u64,
) -> Result<Option<MetadataCopy>, BucketError> {
    let origin = Bytes::from(origin.to_bytes().to_vec());
    match envelope::get::<MetadataCopy>(objects, &header_key(number), None).await {
        Ok(None) => Ok(None),
        Ok(Some(found)) if found.number == number && found.origin == origin => Ok(Some(found)),
        Ok(Some(_)) | Err(BucketError::Damaged { .. }) => {
            Ok(Some(MetadataCopy { number, origin, ..MetadataCopy::default() }))
        }
        Err(error) => Err(error),
    }
}

async fn headers(objects: &Objects, origin: VolumeId) -> Result<Vec<MetadataCopy>, BucketError> {
    let all = stream::iter(numbers(objects).await?).map(|number| header(objects, origin, number));
    let all: Vec<_> = all.buffered(REQUESTS_MAX).try_collect().await?;
    Ok(all.into_iter().flatten().collect())
}

/// The newest header that is not corrupt, or else the oldest.
async fn newest(objects: &Objects, origin: VolumeId) -> Result<Option<MetadataCopy>, BucketError> {
    let mut found = None;
    for number in numbers(objects).await?.into_iter().rev() {
        found = header(objects, origin, number).await?.or(found);
        if found.as_ref().is_some_and(|found| !found.is_corrupt()) {
            break;
        }
    }
    Ok(found)
}

/// Searches a bucket's prefix. Returns all copies of the file systems whose name or id is `source`,
/// oldest first, or the newest copy of each file system if `source` is empty.
pub async fn find_copies(
    at: &proto::Bucket,
    source: &str,
) -> Result<Vec<MetadataCopy>, BucketError> {
    let top = &Objects::open(at).await?;
    let directories = top.directories().await?;
    let origins = Vec::from_iter(directories.iter().filter_map(|name| name.parse().ok()));
    let search = |origin: VolumeId| async move {
        let objects = top.directory(&origin.to_string());
        match newest(&objects, origin).await? {
            Some(newest) if source.is_empty() => Ok(vec![newest]),
            Some(newest) if newest.is_of(source) => headers(&objects, origin).await,
            _ => Ok(Vec::new()),
        }
    };
    stream::iter(origins).map(search).buffered(REQUESTS_MAX).try_concat().await
}

impl<'a> Copies<'a> {
    pub(crate) fn new(bucket: &'a Bucket) -> Self {
        Self { bucket, objects: bucket.objects() }
    }

    async fn require_owner(&self) -> Result<(), BucketError> {
        let displaced = || BucketError::Displaced { root: self.bucket.root.clone() };
        self.bucket.is_owner().await?.then_some(()).ok_or_else(displaced)
    }

    pub(crate) async fn numbers(&self) -> Result<Vec<u64>, BucketError> {
        numbers(&self.objects).await
    }

    /// All headers, oldest first.
    pub async fn list(&self) -> Result<Vec<MetadataCopy>, BucketError> {
        headers(&self.objects, self.bucket.file_system).await
    }

    /// Fails unless the bucket still has this copy.
    pub async fn require(&self, copy: &MetadataCopy) -> Result<(), BucketError> {
        let found = header(&self.objects, self.bucket.file_system, copy.number).await?;
        let missing =
            || BucketError::Missing { object: self.objects.path(&header_key(copy.number)) };
        found.filter(|found| found.index == copy.index).map(drop).ok_or_else(missing)
    }

    /// Completes a copy. Sets the fields of the header that describe the objects, and returns it.
    pub async fn commit(&self, copy: MetadataCopy) -> Result<MetadataCopy, BucketError> {
        let Bucket { file_system, ownership, layout, .. } = self.bucket;
        let [origin, writer] =
            [*file_system, ownership.own()].map(|id| Bytes::from(id.to_bytes().to_vec()));
        let copy = MetadataCopy { origin, writer, layout: *layout as u32, ..copy };
        let sealed = envelope::seal(&copy).await;
        self.require_owner().await?;
        self.objects.put(&header_key(copy.number), sealed).await?;
        Ok(copy)
    }

    /// Deletes a header, and leaves its index and segments.
    pub async fn delete(&self, number: u64) -> Result<(), BucketError> {
        self.require_owner().await?;
        self.objects.delete(&header_key(number)).await
    }

    /// All indexes and segments.
    pub async fn list_objects(&self) -> Result<Vec<CopyObject>, BucketError> {
        let found = self.objects.directory(SEGMENTS).list().await?;
        Ok(found.iter().filter_map(|object| parse_object(&object.key)).collect())
    }

    /// Stores an index or a segment for a copy, unless an earlier attempt has.
    pub async fn put_object(
        &self,
        copy: u64,
        message: &impl Message,
        cipher: Option<Arc<UnitCipher>>,
        exists: impl Fn(&CopyObject) -> bool,
    ) -> Result<CopyObject, BucketError> {
        let sealed = envelope::seal(message).await;
        let objects = self.objects.with_cipher(cipher);
        let object = CopyObject { copy, sha256: envelope::digest(&objects, &sealed) };
        if !exists(&object) {
            self.require_owner().await?;
            objects.put(&object_key(&object), sealed).await?;
        }
        Ok(object)
    }

    pub async fn get_object<M: Message + Default + 'static>(
        &self,
        object: &CopyObject,
        cipher: Option<Arc<UnitCipher>>,
    ) -> Result<M, BucketError> {
        let (key, objects) = (object_key(object), self.objects.with_cipher(cipher));
        let found = envelope::get(&objects, &key, Some(&object.sha256)).await?;
        found.ok_or_else(|| BucketError::Missing { object: self.objects.path(&key) })
    }

    pub async fn delete_object(&self, object: &CopyObject) -> Result<(), BucketError> {
        self.require_owner().await?;
        self.objects.delete(&object_key(object)).await
    }
}
