//! `--s3`: the bucket that stores a playground's file data, on the embedded or an external server.

use anyhow::{Context, Result};
use curve_bucket::Bucket;
use curve_client::BucketConfig;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::plan::{BadPlan, loopback};

const EMBEDDED: &str = "embedded";
const BUCKET: &str = "playground";

/// The server requested on the command line.
#[derive(Clone, Debug)]
pub enum RequestedS3 {
    Embedded,
    At(BucketConfig),
}

impl RequestedS3 {
    /// `keys` returns the access key and the secret key of an external server.
    pub fn parse(text: &str, keys: impl FnOnce() -> Result<[String; 2]>) -> Result<Self> {
        if text == EMBEDDED {
            return Ok(Self::Embedded);
        }
        let expected = "expected `embedded` or http(s)://HOST[:PORT][/BUCKET]";
        let bad = || BadPlan(format!("--s3 is {text:?}: {expected}"));
        let (endpoint, name) = split(text).ok_or_else(bad)?;
        let [access_key, secret_key] = keys()?;
        Ok(Self::At(BucketConfig { name, endpoint, access_key, secret_key }))
    }

    /// Checks that an external bucket is usable. The embedded server is not running yet.
    pub(crate) async fn check(&self) -> Result<()> {
        let Self::At(bucket) = self else { return Ok(()) };
        let checked = Bucket::check(&bucket.at(""), BUCKET).await;
        checked.with_context(|| format!("--s3 is {:?}", bucket.endpoint))
    }
}

/// Splits a URL into endpoint and bucket name.
fn split(url: &str) -> Option<(String, String)> {
    let (scheme, rest) = url.trim().split_once("://")?;
    let (scheme, rest) = (&*scheme.to_ascii_lowercase(), rest.trim_end_matches('/'));
    let (host, name) = rest.split_once('/').unwrap_or((rest, ""));
    let name = if name.is_empty() { BUCKET } else { name };
    let is_valid = matches!(scheme, "http" | "https") && !host.is_empty() && !name.contains('/');
    is_valid.then(|| (format!("{scheme}://{host}"), name.to_owned()))
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct S3 {
    /// Port of the embedded server; `None` for an external server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    pub bucket: BucketConfig,
}

impl S3 {
    /// Reconciles the directory's existing configuration (`has`) with the request. Only the keys
    /// may change, because existing file data does not move. `port` allocates an unused port.
    pub fn plan(
        has: Option<Self>,
        requested: &RequestedS3,
        port: &mut impl FnMut() -> Result<u16>,
    ) -> Result<Self> {
        let planned = match (&has, requested) {
            (Some(has), RequestedS3::Embedded) if has.port.is_some() => has.clone(),
            (_, RequestedS3::Embedded) => Self::embedded(port()?),
            (_, RequestedS3::At(bucket)) => Self { port: None, bucket: bucket.clone() },
        };
        match has {
            Some(has) if has.place() != planned.place() => {
                let (requested, has) = (planned.place(), has.place());
                let text =
                    format!("--s3 is {requested}, but this directory has {has}: it cannot change");
                Err(BadPlan(text).into())
            }
            _ => Ok(planned),
        }
    }

    fn embedded(port: u16) -> Self {
        let bucket = BucketConfig {
            name: BUCKET.to_owned(),
            endpoint: format!("http://{}", loopback(port)),
            access_key: BUCKET.to_owned(),
            secret_key: Uuid::new_v4().simple().to_string(),
        };
        Self { port: Some(port), bucket }
    }

    /// The location in `--s3` syntax.
    fn place(&self) -> String {
        match self.port {
            Some(_) => EMBEDDED.to_owned(),
            None => format!("{}/{}", self.bucket.endpoint, self.bucket.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_server_and_maybe_a_bucket() {
        let cases = [
            ("http://a:9000", Some(("http://a:9000", "playground"))),
            ("https://a/", Some(("https://a", "playground"))),
            ("https://a/files", Some(("https://a", "files"))),
            (" HTTPS://a/files/\n", Some(("https://a", "files"))),
            ("https://a/files/more", None),
            ("http://", None),
            ("a:9000", None),
            ("ftp://a", None),
        ];
        for (url, expected) in cases {
            let found = split(url);
            let found = found.as_ref().map(|(endpoint, name)| (endpoint.as_str(), name.as_str()));
            assert_eq!(found, expected, "{url}");
        }
        assert!(matches!(
            RequestedS3::parse("embedded", || unreachable!("no keys")),
            Ok(RequestedS3::Embedded)
        ));
    }

    #[test]
    fn a_directory_stays_with_its_bucket() {
        let bucket = |endpoint: &str, secret_key: &str| BucketConfig {
            name: "files".into(),
            endpoint: endpoint.into(),
            access_key: "curve".into(),
            secret_key: secret_key.into(),
        };
        let plan = |has: &S3, requested| S3::plan(Some(has.clone()), &requested, &mut || Ok(2));
        let own = S3::plan(None, &RequestedS3::Embedded, &mut || Ok(1)).expect("one of its own");
        assert_eq!(plan(&own, RequestedS3::Embedded).expect("the same"), own);

        let first = RequestedS3::At(bucket("http://a", "first"));
        let other = S3::plan(None, &first, &mut || Ok(1)).expect("another's");
        let rekeyed =
            plan(&other, RequestedS3::At(bucket("http://a", "second"))).expect("new keys");
        assert_eq!(rekeyed.bucket.secret_key, "second");

        let elsewhere = RequestedS3::At(bucket("http://b", "first"));
        for (has, requested) in
            [(&own, first), (&other, RequestedS3::Embedded), (&other, elsewhere)]
        {
            let refused = plan(has, requested).expect_err("refused").to_string();
            assert!(refused.contains("it cannot change"), "{refused}");
        }
    }
}
