//! Removes the credentials that users may have put outside Secrets.

use serde_json::Value;

const REDACTED: &str = "REDACTED";
/// Prefixes of the annotations that are kept. Others are free-form, or repeat the whole object.
const KNOWN_ANNOTATIONS: [&str; 4] =
    ["curve.io/", "pv.kubernetes.io/", "volume.kubernetes.io/", "csi.volume.kubernetes.io/"];

/// Replaces the user and password of every URL.
pub fn text(text: &str) -> String {
    let mut parts = text.split("://");
    let mut clean = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let url = part.split(|c: char| c.is_whitespace() || c == '"').next().unwrap_or_default();
        match url.rfind('@') {
            Some(at) => clean.extend(["://", REDACTED, &part[at..]]),
            None => clean.extend(["://", part]),
        }
    }
    clean
}

/// Replaces proxies and the values of environment variables and annotations, at any depth.
pub fn object(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(object),
        Value::Object(fields) => {
            fields.remove("managedFields");
            fields.iter_mut().for_each(|(key, value)| field(key, value));
        }
        Value::String(flag) if flag.starts_with("--proxy=") => {
            *flag = format!("--proxy={REDACTED}")
        }
        _ => {}
    }
}

fn field(key: &str, value: &mut Value) {
    let replace = |value: &mut Value| *value = REDACTED.into();
    match (key, value) {
        ("env", Value::Array(all)) => {
            all.iter_mut().filter_map(|one| one.get_mut("value")).for_each(replace)
        }
        ("annotations" | "podAnnotations", Value::Object(all)) => {
            let is_known =
                |key: &str| KNOWN_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix));
            all.iter_mut().filter(|(key, _)| !is_known(key)).for_each(|(_, value)| replace(value));
        }
        ("proxy", value) => replace(value),
        (_, value) => object(value),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_are_removed_and_the_rest_is_kept() {
        assert_eq!(
            text("via http://me:p@/ss@proxy:80 to https://s3/x: data@one"),
            "via http://REDACTED@proxy:80 to https://s3/x: data@one"
        );
        let mut value = json!([{
            "metadata": {"annotations": {"curve.io/zone": "east", "last-applied": "hunter2"}},
            "spec": {"proxy": "me:hunter2@host", "containers": [{
                "env": [{"name": "TOKEN", "value": "hunter2"}],
                "args": ["--proxy=me:hunter2@host"],
            }]},
        }]);
        object(&mut value);
        let clean = value.to_string();
        assert!(
            !clean.contains("hunter2") && clean.contains("east") && clean.contains("TOKEN"),
            "{clean}"
        );
    }
}
