//! Errors of buckets, and the classification of the server's responses.

use std::time::Duration;

use object_store::Error;
use object_store::path::Path;
use thiserror::Error;

/// Some servers return whole HTML pages as errors.
pub const REASON_LEN_MAX: usize = 300;

/// Why a bucket is misconfigured or a request failed.
#[derive(Debug, Error)]
pub enum BucketError {
    #[error("{field} is {value:?}: expected {expected}")]
    Setting { field: &'static str, value: String, expected: &'static str },
    /// Like `Setting`, for a value that is secret or too long to show.
    #[error("{field} is invalid: expected {expected}")]
    HiddenSetting { field: &'static str, expected: &'static str },
    #[error("bucket {bucket:?}: {}", reason(.error))]
    Request { bucket: String, error: Error },
    #[error("bucket {bucket:?}: request timed out after {} s", .after.as_secs())]
    Silent { bucket: String, after: Duration },
    #[error("object {object} is corrupt: checksum mismatch or truncated")]
    Damaged { object: Path },
    #[error("object {object} is missing")]
    Missing { object: Path },
    #[error("object {object} has format {format}: read it with a newer version of Curve")]
    Format { object: Path, format: u32 },
    #[error("another file system has taken over the objects under {root}")]
    Displaced { root: Path },
    #[error("object {object} is in an archive storage class: restore it in S3 first")]
    Archived { object: Path },
    /// The server of an import or an export has given a final answer.
    #[error("bucket {bucket:?}: {reason}")]
    Refused { bucket: String, status: u16, code: String, reason: String },
    /// Such a server has failed all retries.
    #[error("bucket {bucket:?} is unavailable: {reason}")]
    Unavailable { bucket: String, reason: String },
    #[error("object {key:?} of bucket {bucket:?} has changed or vanished since it was imported")]
    Changed { bucket: String, key: String },
    #[error("object {key:?} cannot be read: {reason}")]
    NoSource { key: String, reason: String },
    /// A step of the bucket check failed.
    #[error("bucket {bucket:?} at endpoint {url}: {problem}")]
    Check { bucket: String, url: String, problem: String, is_denied: bool },
}

impl BucketError {
    pub(crate) fn setting(field: &'static str, value: &str, expected: &'static str) -> Self {
        Self::Setting { field, value: value.to_owned(), expected }
    }

    /// Whether the credentials are unavailable, or the server rejected them.
    pub fn is_denied(&self) -> bool {
        match self {
            Self::Request { error, .. } => is_denied(error),
            Self::Check { is_denied, .. } => *is_denied,
            Self::Refused { status, code, .. } => {
                matches!(status, 401 | 403) || matches!(&**code, "ExpiredToken" | "InvalidToken")
            }
            _ => false,
        }
    }

    /// Whether the same request may succeed later: the server is down, overloaded or full, or it
    /// refuses the credentials. Only a verdict on the object itself is final.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Request { error, .. } => !is_unreadable_object(error),
            Self::Silent { .. } | Self::Unavailable { .. } => true,
            _ => false,
        }
    }

    /// Whether one object is missing, corrupt, archived, or an imported one that is changed or denied.
    pub fn is_unreadable(&self) -> bool {
        match self {
            Self::Request { error, .. } => is_unreadable_object(error),
            Self::Damaged { .. } | Self::Missing { .. } | Self::Archived { .. } => true,
            Self::Changed { .. } | Self::NoSource { .. } => true,
            Self::Refused { .. } => self.is_denied(),
            _ => false,
        }
    }

    /// Whether the server has answered, and may accept the same request for another object.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Request { error, .. } => {
                curve_wire::with_causes(error).contains("status code: 4")
            }
            _ => self.is_unreadable(),
        }
    }
}

/// Whether an object is missing, too short or archived.
fn is_unreadable_object(error: &Error) -> bool {
    match code(error).as_deref() {
        Some("NoSuchKey" | "InvalidRange" | "InvalidObjectState") => true,
        Some("NoSuchBucket") => false,
        _ => {
            matches!(error, Error::NotFound { .. })
                || curve_wire::with_causes(error).contains("status code: 416")
        }
    }
}

/// This process could not get temporary credentials.
#[derive(Debug, Error)]
#[error("cannot get credentials from {origin}: {reason}")]
pub struct NoCredentials {
    pub origin: String,
    pub reason: String,
}

impl From<NoCredentials> for Error {
    fn from(error: NoCredentials) -> Self {
        Self::Generic { store: "S3", source: Box::new(error) }
    }
}

fn is_denied(error: &Error) -> bool {
    // Amazon S3 answers these with status 400.
    let is_stale = matches!(code(error).as_deref(), Some("ExpiredToken" | "InvalidToken"));
    is_stale || is_forbidden(error) || innermost(error).is::<NoCredentials>()
}

/// Whether the status is 401 or 403. `object_store` has no typed error for a failed listing.
fn is_forbidden(error: &Error) -> bool {
    let text = curve_wire::with_causes(error);
    matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
        || ["status code: 401", "status code: 403"].iter().any(|status| text.contains(status))
}

/// Whether the server accepted the credentials, but its policy denies the request.
pub fn lacks_permission(error: &Error) -> bool {
    is_forbidden(error) && code(error).is_some_and(|code| code == "AccessDenied")
}

/// Whether the object or the whole bucket is missing.
pub fn is_absent(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) || reason(error).contains("NoSuchBucket")
}

/// Whether the server took a listing for the download of an object. This happens if the endpoint
/// already selects a bucket, so that the bucket's name in the URL becomes a key.
pub fn is_misdirected_listing(error: &Error) -> bool {
    code(error).is_some_and(|code| code == "NoSuchKey")
}

/// Whether a lifecycle rule has moved the object to a storage class that cannot be read directly.
pub fn is_archived(error: &Error) -> bool {
    code(error).is_some_and(|code| code == "InvalidObjectState")
}

/// Whether the server refused an upload for its lack of a checksum, as it does in a bucket with
/// default Object Lock retention. The code is a generic one, but the message names the header.
pub fn needs_checksum(error: &Error) -> bool {
    reason(error).to_ascii_lowercase().contains("content-md5")
}

/// Whether the condition of an upload is false, or a concurrent upload conflicts with it.
pub fn fails_condition(error: &Error) -> bool {
    matches!(error, Error::Precondition { .. } | Error::AlreadyExists { .. })
}

/// Whether the server refused a conditional upload because it lacks the feature. Status 501 arrives
/// here as 400.
pub fn lacks_conditions(error: &Error) -> bool {
    let is_invalid = curve_wire::with_causes(error).contains("status code: 400");
    is_invalid && !is_denied(error) && !is_transient(error)
}

/// Whether a retry may succeed. Servers return 400 for an upload that is corrupted or stalls in
/// transit, and `object_store` does not retry client errors.
pub fn is_transient(error: &Error) -> bool {
    let reason = reason(error);
    ["XAmzContentSHA256Mismatch", "RequestTimeout"].iter().any(|code| reason.contains(code))
}

/// Extracts the S3 error message and code from the XML in the error, or else the innermost cause.
pub fn reason(error: &Error) -> String {
    let mut reason = match (code(error), xml_value(error, "Message")) {
        (Some(code), Some(message)) => format!("{message} ({code})"),
        _ => innermost(error).to_string(),
    };
    if reason.contains("non-partial response") {
        return "the server answered a range request with status 200, but Curve needs 206"
            .to_owned();
    }
    reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
    reason
}

fn code(error: &Error) -> Option<String> {
    xml_value(error, "Code")
}

fn xml_value(error: &Error, tag: &str) -> Option<String> {
    let text = curve_wire::with_causes(error);
    let (_, rest) = text.split_once(&format!("<{tag}>"))?;
    rest.split_once("</").map(|(value, _)| value.to_owned())
}

fn innermost(error: &Error) -> &(dyn std::error::Error + 'static) {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |error| error.source()).last().unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verdict_on_the_object_is_not_an_outage() {
        for (answer, is_outage) in [
            ("connection refused", true),
            ("status code: 503: <Code>SlowDown</Code>", true),
            ("status code: 403: <Code>InvalidAccessKeyId</Code>", true),
            ("status code: 403: <Code>QuotaExceeded</Code>", true),
            ("status code: 507: <Code>XMinioStorageFull</Code>", true),
            ("status code: 404: <Code>NoSuchBucket</Code>", true),
            ("status code: 404: <Code>NoSuchKey</Code>", false),
            ("status code: 403: <Code>InvalidObjectState</Code>", false),
            ("status code: 416 Range Not Satisfiable", false),
        ] {
            let error = Error::Generic { store: "S3", source: answer.into() };
            let error = BucketError::Request { bucket: "files".into(), error };
            assert_eq!(error.is_outage(), is_outage, "{answer}");
        }
        assert!(!BucketError::Damaged { object: "a".into() }.is_outage());
    }

    #[test]
    fn a_locked_object_is_a_refusal_but_an_unreachable_server_is_not() {
        for (answer, is_refusal) in [("status code: 403", true), ("connection refused", false)] {
            let error = Error::Generic { store: "S3", source: answer.into() };
            let error = BucketError::Request { bucket: "files".into(), error };
            assert_eq!((error.is_refusal(), error.is_unreadable()), (is_refusal, false));
        }
    }

    #[test]
    fn the_server_error_is_extracted_from_its_xml() {
        let body = "403: <Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>";
        let error = Error::Generic { store: "S3", source: body.into() };
        assert_eq!(reason(&error), "Access Denied. (AccessDenied)");
        let page = Error::Generic { store: "S3", source: "ä".repeat(1000).into() };
        assert_eq!(reason(&page).len(), REASON_LEN_MAX);
    }
}
