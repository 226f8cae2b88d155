//! Maps CSI names to engine names. CSI allows any Unicode; the engine allows letters, digits, `-`,
//! `_` and `.`. Names that Kubernetes generates (`pvc-UUID`, `snapshot-UUID`) are unchanged, and
//! names outside the engine's alphabet are hashed. The mapping is deterministic.

use sha2::{Digest, Sha256};

use crate::error::CsiError;

/// Longest name that the engine accepts, in bytes.
const NAME_MAX: usize = 128;
/// Longest group name. CSI limits a handle to 128 bytes, and the other fields take 45. A hashed
/// name is 68 bytes.
const GROUP_MAX: usize = 80;
/// Longest directory name. The other fields of its handle take 76 bytes.
const DIRECTORY_MAX: usize = 52;
/// Name prefix reserved for the members of a group snapshot.
const GROUP_PREFIX: &str = "csi-group-";
/// Name prefix reserved for the temporary snapshot used to clone a volume.
const CLONE_PREFIX: &str = "csi-clone-";
/// Name prefix reserved for the snapshot that a read-only file volume mounts.
const VIEW_PREFIX: &str = "csi-view-";

/// Validates the `name` field of a request.
pub fn check(name: &str) -> Result<(), CsiError> {
    if name.is_empty() {
        return Err(CsiError::invalid("name", "is missing"));
    }
    if name.len() > NAME_MAX || name.chars().any(char::is_control) {
        let reason = format!("{name:?}: up to {NAME_MAX} bytes without control characters");
        return Err(CsiError::invalid("name", reason));
    }
    Ok(())
}

/// Engine name of a volume.
pub fn volume(name: &str) -> String {
    let alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let allowed = |c: char| alphanumeric(c) || matches!(c, '-' | '_' | '.');
    if name.chars().all(allowed) && name.starts_with(alphanumeric) && name.ends_with(alphanumeric) {
        return name.to_owned();
    }
    hashed(name)
}

/// Name of a file volume's directory, as it appears in the handle.
pub fn directory(name: &str) -> String {
    let mut own = volume(name);
    if own.len() > DIRECTORY_MAX {
        own = hashed(name);
        // 192 bits of the hash remain, which is enough.
        own.truncate(DIRECTORY_MAX);
    }
    own
}

/// Engine name of a standalone snapshot. Never has a reserved prefix.
pub fn snapshot(name: &str) -> String {
    let reserved = [GROUP_PREFIX, CLONE_PREFIX].iter().any(|prefix| name.starts_with(prefix));
    if reserved { hashed(name) } else { volume(name) }
}

/// Name of a file volume's snapshot, as it appears in the handle. Never has a reserved prefix.
pub fn file_snapshot(name: &str) -> String {
    let mut own = snapshot(name);
    if own.len() >= DIRECTORY_MAX || own.starts_with(VIEW_PREFIX) {
        own = hashed(name);
        // The handle has one more character than that of a directory.
        own.truncate(DIRECTORY_MAX - 1);
    }
    own
}

/// Name of the snapshot that the read-only file volume `directory` mounts.
pub fn view(directory: &str) -> String {
    format!("{VIEW_PREFIX}{directory}")
}

/// Name of a group snapshot, as it appears in the handle.
pub fn group(name: &str) -> String {
    let own = volume(name);
    if own.len() > GROUP_MAX { hashed(name) } else { own }
}

/// Engine name of each snapshot in a group.
pub fn member(group: &str) -> String {
    format!("{GROUP_PREFIX}{group}")
}

/// The group that a snapshot of this name is part of.
pub fn group_of(snapshot: &str) -> Option<&str> {
    snapshot.strip_prefix(GROUP_PREFIX)
}

/// Engine name of the temporary snapshot from which `volume` is cloned.
pub fn clone(volume: &str) -> String {
    let plain = format!("{CLONE_PREFIX}{volume}");
    if plain.len() > NAME_MAX { format!("{CLONE_PREFIX}{}", hashed(volume)) } else { plain }
}

fn hashed(name: &str) -> String {
    format!("csi-{}", hex::encode(Sha256::digest(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_outside_the_engines_alphabet_are_hashed() {
        let ordinary = "pvc-5f0c1f7e-3f0c-4b2a-9c6e-0a1b2c3d4e5f";
        assert_eq!(volume(ordinary), ordinary);
        for name in ["limit-vol+1", "größe", "-edge", "edge."] {
            let hashed = volume(name);
            assert_eq!(hashed.len(), "csi-".len() + 64, "{name}");
            assert_eq!(volume(&hashed), hashed, "{name}");
        }
        assert_ne!(volume("limit-vol+1"), volume("limit-vol+2"));
    }

    #[test]
    fn a_standalone_snapshot_never_gets_a_reserved_name() {
        for name in [member(&group("a")), clone("a")] {
            let own = snapshot(&name);
            assert_ne!(own, name);
            assert_eq!(group_of(&own), None);
        }
        assert_eq!(snapshot("snapshot-1"), "snapshot-1");
        assert_eq!(group_of(&member(&group("größe"))), Some(group("größe").as_str()));
    }

    #[test]
    fn no_name_grows_longer_than_the_engine_takes() {
        let longest = "a".repeat(NAME_MAX);
        for name in
            [volume(&longest), snapshot(&longest), member(&group(&longest)), clone(&longest)]
        {
            assert!(name.len() <= NAME_MAX, "{name}");
        }
        assert!(group(&longest).len() <= GROUP_MAX);
        assert_eq!(directory(&longest).len(), DIRECTORY_MAX);
        assert_ne!(clone(&longest), clone(&longest.replacen('a', "b", 1)));
    }
}
