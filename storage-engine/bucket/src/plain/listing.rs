//! ListObjectsV2 and ListObjectVersions, for keys of any shape.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::{Prefix, Request, unquoted};
use crate::BucketError;

/// Which keys to list.
#[derive(Clone, Default)]
pub struct Listing {
    /// What they start with.
    pub under: Bytes,
    /// The key after which to start.
    pub after: Bytes,
    /// Keys with a further slash are listed as directories.
    pub is_one_level: bool,
    /// The objects come with their version ids. See [`Prefix::lists_versions`].
    pub with_versions: bool,
    /// Asks for pages of one key.
    pub is_probe: bool,
}

/// The current version of an object.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Listed {
    pub key: Bytes,
    pub size: u64,
    pub modified: Timestamp,
    /// Without quotes. Both may be empty.
    pub e_tag: String,
    pub version: String,
}

#[derive(Default)]
pub struct Page {
    pub objects: Vec<Listed>,
    /// Their keys, which end with a slash.
    pub directories: Vec<Bytes>,
}

/// The reply to either request.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Reply {
    /// Required, so that no other document passes for an empty listing.
    is_truncated: bool,
    #[serde(default)]
    contents: Vec<Entry>,
    #[serde(default)]
    version: Vec<Entry>,
    #[serde(default)]
    common_prefixes: Vec<CommonPrefix>,
    encoding_type: Option<String>,
    next_continuation_token: Option<String>,
    next_key_marker: Option<String>,
    next_version_id_marker: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    last_modified: String,
    #[serde(default, rename = "ETag")]
    e_tag: String,
    #[serde(default)]
    version_id: String,
    is_latest: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CommonPrefix {
    prefix: String,
}

/// Only a bucket that has ever had versioning has a status.
#[derive(Deserialize)]
struct Versioning {
    #[serde(rename = "Status")]
    _status: String,
}

/// The parameters that select a page.
type Position = Vec<(&'static str, Vec<u8>)>;

impl Reply {
    /// Not every server encodes keys when it is asked to.
    fn decode(&self, key: &str) -> Vec<u8> {
        match self.encoding_type.as_deref() {
            Some("url") => percent_decode_str(&key.replace('+', " ")).collect(),
            _ => key.into(),
        }
    }

    fn next(&self) -> Position {
        let text = |value: &Option<String>| value.clone().unwrap_or_default().into_bytes();
        let key = self.decode(self.next_key_marker.as_deref().unwrap_or_default());
        let mut position = vec![
            ("continuation-token", text(&self.next_continuation_token)),
            ("key-marker", key),
            ("version-id-marker", text(&self.next_version_id_marker)),
        ];
        position.retain(|(_, value)| !value.is_empty());
        position
    }
}

impl Prefix {
    /// The pages of a listing, in the order of the keys. Some may be empty.
    pub fn list(&self, listing: Listing) -> BoxStream<'_, Result<Page, BucketError>> {
        let name = if listing.with_versions { "key-marker" } else { "start-after" };
        let first = (!listing.after.is_empty()).then(|| (name, self.full_key(&listing.after)));
        let page = move |(mut listing, position): (Listing, Option<Position>)| async move {
            let Some(position) = position else { return Ok(None) };
            let reply = self.fetch(&listing, &position).await?;
            let next = reply.is_truncated.then(|| reply.next());
            if next.as_ref().is_some_and(|next| next.is_empty() || *next == position) {
                return Err(self.unexpected("the server does not continue a listing"));
            }
            let page = self.page(&listing, &reply);
            // Some servers begin a page with the last object of the previous one.
            listing.after = page.objects.last().map_or(listing.after, |last| last.key.clone());
            Ok(Some((page, (listing, next))))
        };
        stream::try_unfold((listing, Some(Vec::from_iter(first))), page).boxed()
    }

    /// The first object whose key starts with `under`.
    pub async fn first(&self, under: Bytes) -> Result<Option<Listed>, BucketError> {
        let mut pages = self.list(Listing { under, is_probe: true, ..Listing::default() });
        while let Some(page) = pages.try_next().await? {
            if let Some(first) = page.objects.into_iter().next() {
                return Ok(Some(first));
            }
        }
        Ok(None)
    }

    /// Whether the bucket may have versions, and the credentials allow their listing. Some servers take
    /// much longer for that listing.
    pub async fn lists_versions(&self) -> Result<bool, BucketError> {
        let request = Request { query: vec![("versioning", b"")], ..Request::default() };
        match self.send(&request).await {
            // This request needs a permission of its own.
            Err(error) if error.is_denied() => {}
            Err(BucketError::Refused { .. }) => return Ok(false),
            Ok(reply) if self.parse::<Versioning>(&reply).is_err() => return Ok(false),
            reply => drop(reply?),
        }
        let listing = Listing { with_versions: true, is_probe: true, ..Listing::default() };
        match self.fetch(&listing, &Position::new()).await {
            Err(BucketError::Refused { .. }) => Ok(false),
            // A server that ignores the parameter lists plain objects.
            reply => reply.map(|it| {
                !it.version.is_empty() || it.next_key_marker.is_some_and(|key| !key.is_empty())
            }),
        }
    }

    async fn fetch(&self, listing: &Listing, position: &Position) -> Result<Reply, BucketError> {
        let prefix = self.full_key(&listing.under);
        let kind =
            if listing.with_versions { ("versions", &b""[..]) } else { ("list-type", &b"2"[..]) };
        let mut query = vec![kind, ("encoding-type", b"url"), ("prefix", &prefix)];
        query.extend(listing.is_one_level.then_some(("delimiter", &b"/"[..])));
        query.extend(listing.is_probe.then_some(("max-keys", &b"1"[..])));
        query.extend(position.iter().map(|(name, value)| (*name, &value[..])));
        self.parse(&self.send(&Request { query, ..Request::default() }).await?)
    }

    fn page(&self, listing: &Listing, reply: &Reply) -> Page {
        let relative = |key: &str| {
            let key = reply.decode(key);
            let key = key.strip_prefix(self.prefix.as_bytes());
            key.filter(|key| key.starts_with(&listing.under)).map(Bytes::copy_from_slice)
        };
        let listed = |entry: &Entry| {
            Some(Listed {
                key: relative(&entry.key)
                    .filter(|key| listing.after.is_empty() || *key != listing.after)?,
                size: entry.size,
                modified: entry.last_modified.parse().unwrap_or_default(),
                e_tag: unquoted(&entry.e_tag),
                version: entry.version_id.clone(),
            })
        };
        let latest = reply.version.iter().filter(|entry| entry.is_latest != Some(false));
        Page {
            objects: reply.contents.iter().chain(latest).filter_map(listed).collect(),
            directories: reply
                .common_prefixes
                .iter()
                .filter_map(|it| relative(&it.prefix))
                .collect(),
        }
    }
}
