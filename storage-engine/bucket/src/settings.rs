//! Validates a bucket's settings. Pure.
//!
//! `object_store` panics on a malformed URL or header value, so it gets only validated settings.
//! Stored settings are held to looser rules than new ones, because their objects already exist.

use curve_api::proto::{self, BucketOptions, CredentialSource};
use curve_wire::https::Trusted;
use object_store::path::Path;
use reqwest::Url;

use crate::BucketError;
use crate::layout::Layout;

const DEFAULT_REGION: &str = "us-east-1";
/// S3 allows keys of 1,024 bytes, and Curve appends up to about 110.
const PREFIX_LEN_MAX: usize = 900;
/// The limit for URLs, names and keys. Every MDS and chunkserver stores them.
const TEXT_LEN_MAX: usize = 2048;
/// Several times the size of the session tokens of AWS and MinIO.
const TOKEN_LEN_MAX: usize = 16 << 10;
/// Room for about 30 certificates.
const CERTIFICATES_LEN_MAX: usize = 64 << 10;

/// Removes the white space that copying and pasting adds. Only for a new file system: the objects
/// of an existing one are stored under its untrimmed prefix.
pub fn trim_location(at: &mut proto::Bucket) {
    [&mut at.name, &mut at.endpoint, &mut at.region, &mut at.prefix].into_iter().for_each(trim);
}

/// Trims the credentials and options, and removes the options if all are defaults.
pub fn trim_access(at: &mut proto::Bucket) {
    [&mut at.access_key, &mut at.secret_key].into_iter().for_each(trim);
    if let Some(options) = &mut at.options {
        let BucketOptions { ca_certificates, proxy, session_token, role_arn, sts_endpoint, .. } =
            options;
        [ca_certificates, proxy, session_token, role_arn, sts_endpoint].into_iter().for_each(trim);
    }
    at.options.take_if(|options| *options == BucketOptions::default());
}

fn trim(text: &mut String) {
    *text = text.trim().to_owned();
}

pub struct Settings {
    pub name: String,
    /// Without a trailing slash.
    pub endpoint: String,
    /// The URL of the bucket, to which keys are appended.
    pub url: String,
    pub region: String,
    pub prefix: Path,
    pub layout: Layout,
    pub certificates: Trusted,
    pub proxy: Option<Url>,
    pub credentials: Credentials,
}

pub enum Credentials {
    Keys { access_key: String, secret_key: String, session_token: Option<String> },
    WebIdentity { role_arn: Option<String>, sts_endpoint: Url },
    InstanceMetadata,
    Anonymous,
}

impl Settings {
    /// The settings of a new file system.
    pub fn of_new(at: &proto::Bucket) -> Result<Self, BucketError> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:".contains(c);
        if !at.name.chars().all(is_plain) || !at.name.contains(char::is_alphanumeric) {
            let expected = "only the name of a bucket, made of letters, digits, '-', '.' and '_'";
            return Err(BucketError::setting("bucket", &at.name, expected));
        }
        if !at.region.chars().all(is_plain) {
            return Err(bad_region(&at.region));
        }
        if at.prefix.len() > PREFIX_LEN_MAX {
            return Err(BucketError::setting("prefix", &at.prefix, "at most 900 bytes"));
        }
        if at.endpoint.contains('@') {
            let expected = "http(s)://HOST[:PORT] without a user name or password";
            return Err(BucketError::HiddenSetting { field: "endpoint", expected });
        }
        let settings = Self::of_stored(at)?;
        let mut path = settings.endpoint.split('/').skip(3);
        if path.next() == Some(&at.name) {
            let expected = "http(s)://HOST[:PORT] without the name of the bucket";
            return Err(BucketError::setting("endpoint", &at.endpoint, expected));
        }
        Ok(settings)
    }

    /// Accepts every setting with which version 0.1.0 could write objects.
    pub fn of_stored(at: &proto::Bucket) -> Result<Self, BucketError> {
        let mut at = at.clone();
        trim_access(&mut at);
        let options = at.options.clone().unwrap_or_default();
        let region = Some(at.region.trim()).filter(|region| !region.is_empty());
        let region = region.unwrap_or(DEFAULT_REGION);
        if !is_header_value(region, TEXT_LEN_MAX) {
            return Err(bad_region(&at.region));
        }
        let endpoint = match at.endpoint.trim() {
            "" => amazon_url("s3", region)?,
            _ => parse_url(&at.endpoint).ok_or_else(|| {
                BucketError::setting("endpoint", &at.endpoint, "http(s)://HOST[:PORT]")
            })?,
        };
        let prefix = Path::parse(&at.prefix).map_err(|_| {
            let expected = "names separated by single slashes, without control characters, \
                            `.` or `..`";
            BucketError::setting("prefix", &at.prefix, expected)
        })?;
        Ok(Self {
            url: bucket_url(&endpoint, &at.name, options.virtual_hosted)?,
            endpoint: endpoint.as_str().trim_end_matches('/').to_owned(),
            region: region.to_owned(),
            prefix,
            layout: Layout::from_number(at.layout)?,
            certificates: certificates(&options.ca_certificates)?,
            proxy: proxy(&options.proxy)?,
            credentials: credentials(&at, options, region)?,
            name: at.name,
        })
    }
}

fn bad_region(region: &str) -> BucketError {
    BucketError::setting("region", region, "the name of a region, such as eu-west-1")
}

fn amazon_url(service: &str, region: &str) -> Result<Url, BucketError> {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    let url = parse_url(&format!("https://{service}.{region}.{domain}"));
    url.filter(|_| is_host_name(&region.to_ascii_lowercase())).ok_or_else(|| bad_region(region))
}

/// An HTTP URL to which a path can be appended. `object_store` parses it with both libraries.
pub fn parse_url(text: &str) -> Option<Url> {
    let text = text.trim();
    let (scheme, rest) = text.split_once("://")?;
    let is_http = ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    // `Url` would silently drop or reinterpret these.
    let is_odd = |c: char| c.is_whitespace() || c.is_control() || "?#\\".contains(c);
    if !is_http || rest.starts_with('/') || text.contains(is_odd) || text.len() > TEXT_LEN_MAX {
        return None;
    }
    Url::parse(text).ok().filter(|url| url.as_str().parse::<http::Uri>().is_ok())
}

fn bucket_url(endpoint: &Url, name: &str, virtual_hosted: bool) -> Result<String, BucketError> {
    let base = endpoint.as_str().trim_end_matches('/');
    if !virtual_hosted {
        let url = format!("{base}/{name}");
        let is_valid = !name.is_empty() && !name.contains('/') && url.parse::<http::Uri>().is_ok();
        let url = parse_url(&url).filter(|_| is_valid).map(|_| url);
        return url.ok_or_else(|| BucketError::setting("bucket", name, "the name of a bucket"));
    }
    let Some(domain) = endpoint.domain() else {
        let expected = "a host name, which virtual-hosted addressing needs, not an IP address";
        return Err(BucketError::setting("endpoint", base, expected));
    };
    let mut url = endpoint.clone();
    if !is_host_name(name) || url.set_host(Some(&format!("{name}.{domain}"))).is_err() {
        let expected = "lower-case letters, digits, '-' and '.' for virtual-hosted addressing";
        return Err(BucketError::setting("bucket", name, expected));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn is_host_name(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    text.split('.').all(|label| (1..64).contains(&label.len()) && label.chars().all(is_plain))
}

fn is_header_value(text: &str, len_max: usize) -> bool {
    (1..=len_max).contains(&text.len()) && !text.contains(char::is_control)
}

/// Whether these can be sent in the headers of a request.
pub fn are_sendable(access_key: &str, session_token: Option<&str>) -> bool {
    is_header_value(access_key, TEXT_LEN_MAX)
        && session_token.is_none_or(|token| is_header_value(token, TOKEN_LEN_MAX))
}

fn certificates(pem: &str) -> Result<Trusted, BucketError> {
    if pem.is_empty() {
        return Ok(Trusted::default());
    }
    // Every client gets this text.
    let is_public = pem.len() <= CERTIFICATES_LEN_MAX && !pem.contains("PRIVATE KEY");
    Trusted::from_pem(pem.as_bytes()).filter(|_| is_public).ok_or_else(bad_certificates)
}

pub fn bad_certificates() -> BucketError {
    let expected = "at most 64 KiB of PEM certificates, and no private key";
    BucketError::HiddenSetting { field: "CA bundle", expected }
}

fn proxy(text: &str) -> Result<Option<Url>, BucketError> {
    let (field, expected) = ("proxy", "http(s)://[USER:PASSWORD@]HOST[:PORT]");
    match parse_url(text) {
        Some(url) if url.path() == "/" => Ok(Some(url)),
        _ if text.is_empty() => Ok(None),
        _ if text.contains('@') => Err(BucketError::HiddenSetting { field, expected }),
        _ => Err(BucketError::setting(field, text, expected)),
    }
}

fn credentials(
    at: &proto::Bucket,
    options: BucketOptions,
    region: &str,
) -> Result<Credentials, BucketError> {
    let BucketOptions { credentials, session_token, role_arn, sts_endpoint, .. } = options;
    let source = CredentialSource::try_from(credentials).map_err(|_| {
        let expected = "keys, web identity or instance metadata: upgrade Curve on this machine";
        BucketError::setting("credential source", &credentials.to_string(), expected)
    })?;
    let has_keys = [&at.access_key, &at.secret_key, &session_token].iter().any(|k| !k.is_empty());
    if source != CredentialSource::Keys && has_keys {
        let expected = "none with web identity or instance metadata";
        return Err(BucketError::HiddenSetting { field: "access key", expected });
    }
    for (field, value) in [("role ARN", &role_arn), ("STS endpoint", &sts_endpoint)] {
        if source != CredentialSource::WebIdentity && !value.is_empty() {
            return Err(BucketError::setting(field, value, "none without web identity"));
        }
    }
    match source {
        CredentialSource::Keys => keys(at, session_token),
        CredentialSource::WebIdentity => web_identity(role_arn, &sts_endpoint, region),
        CredentialSource::InstanceMetadata => Ok(Credentials::InstanceMetadata),
        CredentialSource::Anonymous => Ok(Credentials::Anonymous),
    }
}

fn keys(at: &proto::Bucket, session_token: String) -> Result<Credentials, BucketError> {
    let hidden = |field, expected| Err(BucketError::HiddenSetting { field, expected });
    let (access_key, secret_key) = (at.access_key.clone(), at.secret_key.clone());
    let session_token = Some(session_token).filter(|token| !token.is_empty());
    if access_key.is_empty() || secret_key.is_empty() {
        let field = if access_key.is_empty() { "access key" } else { "secret key" };
        return hidden(field, "both an access key and a secret key");
    }
    if !are_sendable(&access_key, None) {
        return hidden("access key", "one line of at most 2 KiB");
    }
    if !is_header_value(&secret_key, TEXT_LEN_MAX) {
        return hidden("secret key", "one line of at most 2 KiB");
    }
    if !are_sendable(&access_key, session_token.as_deref()) {
        return hidden("session token", "one line of at most 16 KiB");
    }
    Ok(Credentials::Keys { access_key, secret_key, session_token })
}

fn web_identity(role: String, sts: &str, region: &str) -> Result<Credentials, BucketError> {
    let role_arn = Some(role).filter(|role| !role.is_empty());
    if let Some(role) = &role_arn
        && !(role.starts_with("arn:") && is_header_value(role, TEXT_LEN_MAX))
    {
        return Err(BucketError::setting("role ARN", role, "arn:aws:iam::ACCOUNT:role/NAME"));
    }
    let sts_endpoint = match sts {
        "" => amazon_url("sts", region)?,
        // The token is a bearer credential.
        _ => parse_url(sts)
            .filter(|url| url.scheme() == "https")
            .ok_or_else(|| BucketError::setting("STS endpoint", sts, "https://HOST[:PORT]"))?,
    };
    Ok(Credentials::WebIdentity { role_arn, sts_endpoint })
}
