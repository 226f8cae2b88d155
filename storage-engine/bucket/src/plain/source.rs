//! Reads imported objects. A read returns the version that was listed, or fails.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::{self, Slice, SourceObject};
use curve_types::{CHUNK_SIZE, VolumeId};
use futures::TryStreamExt;
use http::StatusCode;
use jiff::fmt::rfc2822::DateTimeParser;
use prost::Message;
use sha2::{Digest, Sha256};

use super::{Listed, Listing, Prefix, Request, Response};
use crate::seal::{Part, Seal, UNIT};
use crate::{BucketError, BucketMetrics, DiskCache};

/// A user waits for the check, which must end before the operator gives up on the MDS.
const CHECK_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

impl Listed {
    pub fn source(&self, import: u64) -> SourceObject {
        let Self { key, size, modified, e_tag, version } = self.clone();
        let modified_secs = if e_tag.is_empty() { modified.as_second() } else { 0 };
        SourceObject { import, key, size, e_tag, version, modified_secs }
    }
}

/// Up to 4 MiB of an imported object.
pub struct ImportedBlock {
    pub source: SourceObject,
    number: u64,
    /// Its bytes in the object.
    range: Range<u64>,
    /// Depends on the version of the object, so that no cache can return another one.
    seal: Seal,
}

impl ImportedBlock {
    /// The block of an imported slice. `None` if the slice is malformed.
    pub fn of(slice: &Slice) -> Option<Self> {
        let source = SourceObject::decode(slice.source.clone()).ok()?;
        let start = slice.at.checked_sub(slice.offset.into())?;
        let range = start..source.size.min(start.saturating_add(CHUNK_SIZE));
        let digest = Sha256::new().chain_update(&slice.source).chain_update(start.to_le_bytes());
        let seal = Seal(VolumeId::from_bytes(*digest.finalize().first_chunk()?));
        (slice.end() <= range.end).then_some(Self { source, number: slice.block, range, seal })
    }

    pub fn size(&self) -> u32 {
        (self.range.end - self.range.start) as u32
    }

    /// Reads a range of it through the caches. `download` gets a range of the object.
    pub async fn read<E, F, D>(
        &self,
        (offset, len): (u32, u32),
        caches: (Option<&Arc<DiskCache>>, &BucketMetrics),
        shared: impl FnOnce(Range<u64>) -> F,
        download: impl FnOnce(Range<u64>) -> D,
    ) -> Result<Bytes, E>
    where
        F: Future<Output = Option<Bytes>>,
        D: Future<Output = Result<Bytes, E>>,
    {
        let part = Part::new(self.number, offset, len);
        let download = async {
            let [start, end] = [part.units.start, part.units.end]
                .map(|unit| self.range.end.min(self.range.start + (unit * UNIT) as u64));
            let data = download(start..end).await?;
            // Only the disk cache needs the checksums.
            let sealed = caches.0.map(|_| self.sealed(part.units.start, &data)).unwrap_or_default();
            Ok((data.slice(part.within_units()), sealed))
        };
        self.seal.read(&part, caches, shared, download).await
    }

    /// Downloads all of it, and adds the checksums with which the shared cache stores it.
    pub async fn fetch<E, D: Future<Output = Result<Bytes, E>>>(
        &self,
        download: impl FnOnce(Range<u64>) -> D,
    ) -> Result<Bytes, E> {
        Ok(self.sealed(0, &download(self.range.clone()).await?))
    }

    fn sealed(&self, first_unit: usize, data: &Bytes) -> Bytes {
        Vec::from_iter(self.seal.units(self.number, first_unit, data)).concat().into()
    }
}

impl Response {
    /// Checks the version again, because not every server obeys `If-Match`.
    fn is_of(&self, object: &SourceObject) -> bool {
        let size = match self.header("content-range").rsplit_once('/') {
            Some((_, size)) => size,
            None => self.header("content-length"),
        };
        let modified = || DateTimeParser::new().parse_timestamp(self.header("last-modified"));
        let is_same = match &*object.e_tag {
            "" => modified().is_ok_and(|at| at.as_second() == object.modified_secs),
            e_tag => self.e_tag() == e_tag,
        };
        is_same && size.parse() == Ok(object.size)
    }

    fn has_range(&self, range: &Range<u64>) -> bool {
        let starts_there = match self.status {
            StatusCode::PARTIAL_CONTENT => {
                self.header("content-range").starts_with(&format!("bytes {}-", range.start))
            }
            _ => range.start == 0,
        };
        starts_there && self.body.len() as u64 == range.end - range.start
    }
}

impl Prefix {
    /// Reads a range of an object, which must not be empty. The version id is used only once the
    /// object has been replaced, because it needs a permission of its own.
    pub async fn read(
        &self,
        object: &SourceObject,
        range: Range<u64>,
    ) -> Result<Bytes, BucketError> {
        let mut found = self.read_version(object, &range, None).await?;
        if found.is_none() && !object.version.is_empty() {
            found = match self.read_version(object, &range, Some(&object.version)).await {
                Err(BucketError::Refused { .. }) => None,
                found => found?,
            };
        }
        let key = || self.key_text(&object.key);
        found.ok_or_else(|| BucketError::Changed { bucket: self.bucket.clone(), key: key() })
    }

    /// `None` if the key has another object, or none.
    async fn read_version(
        &self,
        object: &SourceObject,
        range: &Range<u64>,
        version: Option<&str>,
    ) -> Result<Option<Bytes>, BucketError> {
        let mut headers = vec![("range", format!("bytes={}-{}", range.start, range.end - 1))];
        headers.extend(
            (!object.e_tag.is_empty()).then(|| ("if-match", format!("\"{}\"", object.e_tag))),
        );
        let query = Vec::from_iter(version.map(|version| ("versionId", version.as_bytes())));
        let request = Request { key: Some(&object.key), query, headers, ..Request::default() };
        match self.send(&request).await {
            Err(BucketError::Refused { status: 404 | 412 | 416, .. }) => Ok(None),
            Err(BucketError::Refused { code, .. }) if code == "InvalidObjectState" => {
                Err(BucketError::Archived { object: self.key_text(&object.key).into() })
            }
            Err(error) => Err(error),
            Ok(response) if !response.is_of(object) => Ok(None),
            Ok(response) if response.has_range(range) => Ok(Some(response.body)),
            Ok(_) => Err(self.unexpected("the server does not obey range requests")),
        }
    }

    /// Checks that a bucket has objects below its prefix, and that they can be listed and read.
    pub async fn check_source(at: &proto::Bucket) -> Result<(), BucketError> {
        let source = Self::open(at, CHECK_RETRY_TIMEOUT, Arc::default())?;
        let steps = tokio::time::timeout(CHECK_TIMEOUT, source.list_and_read()).await;
        // A slow listing is no fault. The pass reports a server that never answers.
        let Ok(Err(problem)) = steps else { return Ok(()) };
        Err(BucketError::Check {
            bucket: source.bucket,
            url: source.url,
            problem,
            is_denied: false,
        })
    }

    async fn list_and_read(&self) -> Result<(), String> {
        let failed = |action: &str, permission: &str, error: BucketError| {
            let advice = match (error.is_denied(), &self.credentials) {
                (false, _) => String::new(),
                (true, None) => "; the bucket is not public, so it needs credentials".to_owned(),
                (true, Some(_)) => format!("; check the keys and their permission {permission}"),
            };
            let cause = match error {
                BucketError::Refused { reason, .. } | BucketError::Unavailable { reason, .. } => {
                    reason
                }
                other => other.to_string(),
            };
            format!("cannot {action} objects under prefix {:?}: {cause}{advice}", self.prefix)
        };
        let mut pages = self
            .list(Listing::default())
            .try_filter(|it| std::future::ready(!it.objects.is_empty()));
        let page = pages.try_next().await.map_err(|it| failed("list", "s3:ListBucket", it))?;
        let page =
            page.ok_or_else(|| format!("there are no objects under prefix {:?}", self.prefix))?;
        let Some(first) = page.objects.iter().find(|it| it.size > 0 && Self::can_address(&it.key))
        else {
            return Ok(());
        };
        match self.read(&first.source(0), 0..1).await {
            Err(error) if error.is_denied() || !error.is_unreadable() => {
                Err(failed("read", "s3:GetObject", error))
            }
            _ => Ok(()),
        }
    }
}
