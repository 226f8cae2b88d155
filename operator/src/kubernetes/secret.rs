//! The values of Secrets as text.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

/// Converts text to a Secret value.
pub fn bytes(text: &str) -> ByteString {
    ByteString(text.as_bytes().to_vec())
}

pub fn text(secret: &Secret, key: &str) -> Option<String> {
    let value = secret.data.as_ref()?.get(key)?;
    String::from_utf8(value.0.clone()).ok().filter(|text| !text.is_empty())
}
