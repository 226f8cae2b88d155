//! Removes the keys that `object_store` cannot parse from listings. One foreign object with an empty
//! segment or a control character in its key would otherwise fail every listing of its prefix.

use object_store::client::{HttpError, HttpRequest, HttpResponse};
use object_store::path::Path;

/// The elements of a listing, each with the element in it that has the key.
const ENTRIES: [(&str, &str); 2] = [("Contents", "Key"), ("CommonPrefixes", "Prefix")];

pub fn is_listing(request: &HttpRequest) -> bool {
    request.uri().query().is_some_and(|query| query.split('&').any(|it| it == "list-type=2"))
}

pub async fn without_invalid_keys(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let mut xml = String::from_utf8_lossy(&body.bytes().await?).into_owned();
    for (entry, key) in ENTRIES {
        xml = retain_valid(&xml, entry, key);
    }
    Ok(HttpResponse::from_parts(head, xml.into()))
}

/// A key cannot contain a tag, because XML escapes its `<`.
fn retain_valid(xml: &str, entry: &str, key: &str) -> String {
    let [entry_start, key_start] = [entry, key].map(|name| format!("<{name}>"));
    let (entry_end, mut kept) = (format!("</{entry}>"), String::with_capacity(xml.len()));
    for piece in xml.split_inclusive(&entry_end) {
        let (before, element) = piece.split_at(piece.find(&entry_start).unwrap_or(piece.len()));
        let text = element.split_once(&key_start).and_then(|(_, rest)| rest.split('<').next());
        kept.push_str(if text.is_none_or(is_valid) { piece } else { before });
    }
    kept
}

fn is_valid(escaped: &str) -> bool {
    let is_control = |reference: &str| {
        let number = reference.split(';').next().unwrap_or_default();
        let code = number.strip_prefix('x').map_or(number.parse(), |it| u8::from_str_radix(it, 16));
        code.is_ok_and(|code| code.is_ascii_control())
    };
    Path::parse(escaped).is_ok() && !escaped.split("&#").skip(1).any(is_control)
}
