//! Decides which lifecycle rule applies to a file. Pure.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use curve_api::proto::{FileAttributes, LifecycleRule};

use crate::inode::is_regular;
use crate::metadata::paths::{Entry, names};
use crate::metadata::trash::is_in_trash;

/// The bytes of a file that are not holes, as far as that is known.
pub fn data_len(file: &FileAttributes) -> u64 {
    match file.born_ns {
        _ if !is_regular(file.mode) => 0,
        0 => file.size,
        _ => file.data_len,
    }
}

/// Whether a rule may apply to something in the directory.
pub fn concerns(rules: &[LifecycleRule], directory: &Path) -> bool {
    !is_in_trash(directory) && rules.iter().any(|rule| agrees(rule, directory))
}

/// Expiry takes precedence over a move.
pub fn due_rule<'a>(
    rules: &'a [LifecycleRule],
    file: &Entry,
    now_ns: i64,
) -> Option<&'a LifecycleRule> {
    let Entry { path, attributes } = file;
    let is_due = |rule: &&LifecycleRule| {
        let used_ns = attributes.modified_ns.max(if rule.by_access {
            attributes.accessed_ns
        } else {
            i64::MIN
        });
        let has_work = if rule.expires {
            attributes.flags == 0
        } else {
            attributes.moved_len < data_len(attributes)
        };
        has_work
            && now_ns.saturating_sub(used_ns) / 1_000_000_000 >= rule.after_secs as i64
            && names(path).count() >= names(rule.path.as_ref()).count()
            && agrees(rule, path)
    };
    rules
        .iter()
        .filter(|_| is_regular(attributes.mode))
        .filter(is_due)
        .min_by_key(|rule| !rule.expires)
}

/// Whether the paths match as far as the shorter goes.
fn agrees(rule: &LifecycleRule, path: &Path) -> bool {
    names(rule.path.as_ref())
        .zip(names(path))
        .all(|(pattern, name)| matches(pattern.as_bytes(), name.as_bytes()))
}

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    let mut pieces = pattern.split(|byte| *byte == b'*');
    let (Some(first), Some(last)) = (pieces.next(), pieces.next_back()) else {
        return pattern == name;
    };
    let Some(middle) = name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)) else {
        return false;
    };
    pieces
        .try_fold(middle, |rest, piece| {
            (0..=rest.len()).find_map(|at| rest[at..].strip_prefix(piece))
        })
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn file(path: &str) -> Entry {
        let attributes = FileAttributes {
            mode: libc::S_IFREG,
            size: 1,
            accessed_ns: 5 * SECOND,
            ..FileAttributes::default()
        };
        Entry { path: path.into(), attributes }
    }

    fn rule(path: &str) -> LifecycleRule {
        LifecycleRule { path: path.into(), after_secs: 10, ..LifecycleRule::default() }
    }

    #[test]
    fn a_path_matches_whole_names_and_everything_below() {
        for (pattern, path, is_due) in [
            ("/", "/a/b", true),
            ("/logs/", "/logs/a/b", true),
            ("/logs", "/logs2/a", false),
            ("/logs/a", "/logs", false),
            ("/*/tmp", "/a/tmp/b", true),
            ("/*/tmp", "/a/b/tmp", false),
            ("/a*-*.pt", "/ab-c.pt", true),
            ("/a*-*.pt", "/ab.pt", false),
            ("/ab*bc", "/abc", false),
        ] {
            assert_eq!(
                due_rule(&[rule(pattern)], &file(path), 10 * SECOND).is_some(),
                is_due,
                "{pattern} {path}"
            );
        }
        assert!(!concerns(&[rule("/")], Path::new("/a/.curve-trash")));
    }

    #[test]
    fn age_counts_from_the_chosen_time_and_expiry_wins() {
        let rules = [rule("/"), LifecycleRule { by_access: true, expires: true, ..rule("/") }];
        let due = |secs| due_rule(&rules, &file("/a"), secs * SECOND).map(LifecycleRule::action);
        assert_eq!([9, 10, 14, 15].map(due), [None, Some("move"), Some("move"), Some("expire")]);
    }
}
