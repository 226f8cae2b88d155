//! Security contexts that meet the `restricted` Pod Security level.

use serde_json::{Value, json};

/// The `nonroot` user of distroless images, which the chart's pods use too.
const USER: u32 = 65532;
/// Most distributions give block devices to the group `disk`, and containers get the host's owner.
const DISK_GROUP: u32 = 6;

pub fn non_root_pod(has_raw_disk: bool) -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": USER,
        "runAsGroup": USER,
        "fsGroup": USER,
        "supplementalGroups": has_raw_disk.then_some([DISK_GROUP]),
        "seccompProfile": {"type": "RuntimeDefault"},
    })
}

/// Root has no capabilities here, so it needs the group to use the files of a non-root pod.
pub fn root_pod(after_non_root: bool) -> Value {
    json!({
        "runAsUser": 0,
        "runAsGroup": 0,
        "fsGroup": after_non_root.then_some(USER),
        "seccompProfile": {"type": "RuntimeDefault"},
    })
}

pub fn container() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": {"drop": ["ALL"]},
    })
}

/// Parses `NodeSet::seccomp_profile`. Only `Unconfined` leaves the `restricted` level.
pub fn seccomp_profile(text: &str) -> Result<Value, String> {
    let text = text.trim();
    match ["RuntimeDefault", "Unconfined"].into_iter().find(|kind| kind.eq_ignore_ascii_case(text))
    {
        Some(kind) => Ok(json!({"type": kind})),
        None if text.ends_with(".json")
            && text.split('/').all(|name| !["", ".."].contains(&name)) =>
        {
            Ok(json!({"type": "Localhost", "localhostProfile": text}))
        }
        None => Err(format!(
            "{text:?} must be RuntimeDefault, Unconfined, or the relative path of a .json file"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seccomp_profile_is_a_type_or_a_relative_path() {
        assert_eq!(seccomp_profile("unconfined"), Ok(json!({"type": "Unconfined"})));
        assert_eq!(seccomp_profile("a/b.json").unwrap()["localhostProfile"], "a/b.json");
        for bad in ["Localhost", "/a.json", "../a.json", ""] {
            assert!(seccomp_profile(bad).is_err(), "{bad}");
        }
    }
}
