//! The bucket that the admin imports. Its listings have short pages, so that faults hit their middle.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::header::{CONTENT_RANGE, ETAG};
use http::{Response, StatusCode};
use object_store::client::HttpResponse;

use super::bucket::refuse;

pub const NAME: &str = "source";
const PAGE_LEN: usize = 4;

#[derive(Debug, Default)]
pub struct Source {
    /// Replaced and deleted objects stay readable by their version ids.
    pub has_versions: bool,
    /// The position of each object's data in `versions`, which is also its version id and ETag.
    pub objects: BTreeMap<String, usize>,
    pub versions: Vec<Bytes>,
}

impl Source {
    /// `range` is the first and the last byte. It ignores `If-Match`, as some servers do.
    pub fn get(
        &self,
        key: &str,
        query: &str,
        range: Option<(usize, usize)>,
    ) -> http::Result<HttpResponse> {
        let query = query.replace("%2F", "/");
        let query = BTreeMap::from_iter(query.split('&').filter_map(|pair| pair.split_once('=')));
        if query.contains_key("versioning") {
            return refuse(StatusCode::FORBIDDEN, "AccessDenied");
        }
        let Some((first, last)) = range else { return self.list(&query) };
        let asked = query.get("versionId").and_then(|id| id.parse().ok());
        let Some(version) = asked.or(self.objects.get(key).copied()) else {
            return refuse(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let data = &self.versions[version];
        if first >= data.len() {
            return refuse(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange");
        }
        let last = last.min(data.len() - 1);
        Response::builder()
            .status(StatusCode::PARTIAL_CONTENT)
            .header(ETAG, format!("\"{version}\""))
            .header(CONTENT_RANGE, format!("bytes {first}-{last}/{}", data.len()))
            .body(data.slice(first..=last).into())
    }

    fn list(&self, query: &BTreeMap<&str, &str>) -> http::Result<HttpResponse> {
        let (element, marker) = match query.contains_key("versions") {
            true if self.has_versions => ("Version", "NextKeyMarker"),
            true => return refuse(StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
            false => ("Contents", "NextContinuationToken"),
        };
        let prefix = query.get("prefix").copied().unwrap_or_default();
        let markers = ["continuation-token", "start-after", "key-marker"];
        let after = markers.iter().find_map(|name| query.get(name).copied()).unwrap_or_default();
        let level = |key: &String| match key.strip_prefix(prefix)?.find('/') {
            Some(at) if query.contains_key("delimiter") => {
                Some(key[..=prefix.len() + at].to_owned())
            }
            _ => Some(key.clone()),
        };
        let keys = self.objects.keys().filter_map(level).filter(|key| key.as_str() > after);
        let keys = BTreeSet::from_iter(keys);
        let mut body = format!("<Result><IsTruncated>{}</IsTruncated>", keys.len() > PAGE_LEN);
        let page = Vec::from_iter(keys.iter().take(PAGE_LEN));
        for (key, version) in page.iter().filter_map(|key| self.objects.get_key_value(*key)) {
            let size = self.versions[*version].len();
            let id = if self.has_versions { version.to_string() } else { String::new() };
            body += &format!(
                "<{element}><Key>{key}</Key><Size>{size}</Size><ETag>{version}</ETag>\
                 <VersionId>{id}</VersionId></{element}>"
            );
        }
        for key in page.iter().filter(|key| key.ends_with('/')) {
            body += &format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
        }
        let last = page.last().map_or("", |key| key.as_str());
        Response::builder().body(format!("{body}<{marker}>{last}</{marker}></Result>").into())
    }
}
