//! Writes the objects of an export. Only this type can change a bucket below a `Prefix`.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::Method;
use md5::{Digest, Md5};
use serde::Deserialize;

use super::{Prefix, Request, if_present, unquoted};
use crate::BucketError;

const EXPORT: &str = "x-amz-meta-curve-export";
const VERSION: &str = "x-amz-meta-curve-version";

pub struct Destination(pub Prefix);

/// The user metadata of an exported object. Both fields are empty for any other object.
#[derive(Clone, PartialEq, Debug)]
pub struct Mark {
    /// Identifies the export that has written it.
    pub export: String,
    /// Identifies the state of its file.
    pub version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Begun {
    upload_id: String,
}

/// Required, because a server may end the response early.
#[derive(Deserialize)]
struct Completed {
    #[serde(rename = "ETag")]
    _e_tag: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Parts {
    is_truncated: bool,
    #[serde(default)]
    part: Vec<Part>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Part {
    part_number: u32,
    #[serde(rename = "ETag")]
    e_tag: String,
}

impl Mark {
    fn headers(&self) -> Vec<(&'static str, String)> {
        vec![(EXPORT, self.export.clone()), (VERSION, self.version.clone())]
    }
}

fn of_upload<'a>(method: Method, key: &'a [u8], upload: &'a str) -> Request<'a> {
    let query = vec![("uploadId", upload.as_bytes())];
    Request { method, key: Some(key), query, ..Request::default() }
}

impl Destination {
    /// The mark of an object, if it exists.
    pub async fn head(&self, key: &[u8]) -> Result<Option<Mark>, BucketError> {
        let request = Request { method: Method::HEAD, key: Some(key), ..Request::default() };
        Ok(if_present(self.0.send(&request).await)?.map(|found| {
            let [export, version] = [EXPORT, VERSION].map(|name| found.header(name).to_owned());
            Mark { export, version }
        }))
    }

    pub async fn put(&self, key: &[u8], mark: &Mark, body: Bytes) -> Result<(), BucketError> {
        let headers = mark.headers();
        self.upload(Request {
            method: Method::PUT,
            key: Some(key),
            headers,
            body,
            ..Request::default()
        })
        .await
        .map(drop)
    }

    /// Returns the ETag. The server verifies Content-MD5, and a bucket with Object Lock requires it.
    async fn upload(&self, mut request: Request<'_>) -> Result<String, BucketError> {
        request.headers.push(("content-md5", BASE64_STANDARD.encode(Md5::digest(&request.body))));
        Ok(self.0.send(&request).await?.e_tag())
    }

    /// Succeeds if the object is absent.
    pub async fn delete(&self, key: &[u8]) -> Result<(), BucketError> {
        let request = Request { method: Method::DELETE, key: Some(key), ..Request::default() };
        if_present(self.0.send(&request).await).map(drop)
    }

    /// Starts a multipart upload, and returns its id.
    pub async fn begin(&self, key: &[u8], mark: &Mark) -> Result<String, BucketError> {
        let (query, headers) = (vec![("uploads", &b""[..])], mark.headers());
        let request =
            Request { method: Method::POST, key: Some(key), query, headers, ..Request::default() };
        Ok(self.0.parse::<Begun>(&self.0.send(&request).await?)?.upload_id)
    }

    /// The ETags of an upload's parts by their numbers. `None` if it is gone, or may not be listed.
    pub async fn parts(
        &self,
        key: &[u8],
        upload: &str,
    ) -> Result<Option<BTreeMap<u32, String>>, BucketError> {
        let mut all = BTreeMap::new();
        loop {
            let last = all.keys().next_back().copied().unwrap_or(0);
            let marker = u32::to_string(&last);
            let mut request = of_upload(Method::GET, key, upload);
            request.query.push(("part-number-marker", marker.as_bytes()));
            let page: Parts = match self.0.send(&request).await {
                Err(BucketError::Refused { .. }) => return Ok(None),
                response => self.0.parse(&response?)?,
            };
            all.extend(page.part.into_iter().map(|it| (it.part_number, unquoted(&it.e_tag))));
            if !page.is_truncated || all.keys().next_back().is_none_or(|now| *now == last) {
                return Ok(Some(all));
            }
        }
    }

    pub async fn put_part(
        &self,
        key: &[u8],
        (upload, number): (&str, u32),
        body: Bytes,
    ) -> Result<String, BucketError> {
        let number = number.to_string();
        let mut request = Request { body, ..of_upload(Method::PUT, key, upload) };
        request.query.push(("partNumber", number.as_bytes()));
        self.upload(request).await
    }

    pub async fn complete(
        &self,
        key: &[u8],
        upload: &str,
        parts: &BTreeMap<u32, String>,
    ) -> Result<(), BucketError> {
        let parts = parts.iter().map(|(number, e_tag)| {
            let e_tag = quick_xml::escape::escape(e_tag);
            format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{e_tag}\"</ETag></Part>")
        });
        let parts = String::from_iter(parts);
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into();
        let request = Request { body, ..of_upload(Method::POST, key, upload) };
        self.0.parse::<Completed>(&self.0.send(&request).await?).map(drop)
    }

    /// Succeeds if the upload is gone.
    pub async fn abort(&self, key: &[u8], upload: &str) -> Result<(), BucketError> {
        if_present(self.0.send(&of_upload(Method::DELETE, key, upload)).await).map(drop)
    }
}
