//! Decides which backup of a series is the latest. Pure.
//!
//! A series has several *sources* once a volume has been created again, or two clusters use one name.
//! The newest backup may then be that of an empty volume, so the user must choose. A restore is that
//! choice: from its first backup on, the restored volume *continues* the series.

use std::collections::HashSet;

use curve_api::proto::Origin;

use crate::{Backup, Manifest};

/// The latest backup of each source that has not been replaced. Both lists are oldest first.
pub fn candidates(backups: &[Backup]) -> Vec<&Backup> {
    let Some(Backup { manifest: newest, .. }) = backups.last() else { return Vec::new() };
    let mut sources = HashSet::new();
    let is_candidate = |Backup { manifest, .. }: &&Backup| {
        let is_replaced = manifest.created_unix_ms < newest.continues_unix_ms;
        sources.insert(manifest.volume_id.clone()) && (manifest == newest || !is_replaced)
    };
    let mut found = Vec::from_iter(backups.iter().rev().filter(is_candidate));
    found.reverse();
    found
}

/// The `continues_unix_ms` of a new manifest, whose source has this origin.
pub fn continues_since(backups: &[Backup], new: &Manifest, origin: Option<&Origin>) -> u64 {
    let manifests = || backups.iter().map(|backup| &backup.manifest);
    let previous = manifests().rfind(|it| it.volume_id == new.volume_id);
    let since = previous.map_or(0, |it| it.continues_unix_ms);
    let Some(Origin { source_id, restored_unix_ms, .. }) = origin else { return since };
    let begins = match restored_unix_ms {
        // A clone is no choice among several sources.
        0 => {
            since == 0
                && matches!(candidates(backups)[..], [only] if only.manifest.volume_id == source_id)
        }
        restored => since < *restored && manifests().any(|it| it.volume_id == source_id),
    };
    if begins { new.created_unix_ms.max(*restored_unix_ms) } else { since }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step is a backup of the source with that letter. `c<a` first restores `c` from `a`, and `c=a`
    /// clones it. Returns the sources among which a restore must choose.
    fn choice(steps: &str) -> String {
        let (mut backups, mut origins) = (Vec::new(), std::collections::HashMap::new());
        for (step, now) in steps.split(' ').map(str::as_bytes).zip((10..).step_by(10)) {
            if let &[target, how, source] = step {
                let (source_id, restored_unix_ms) =
                    (vec![source].into(), if how == b'<' { now - 1 } else { 0 });
                origins.insert(target, Origin { source_id, restored_unix_ms, ..Origin::default() });
            }
            let mut manifest = Manifest {
                volume_id: vec![step[0]].into(),
                created_unix_ms: now,
                ..Manifest::default()
            };
            manifest.continues_unix_ms =
                continues_since(&backups, &manifest, origins.get(&step[0]));
            // As with `--keep 1`.
            backups.retain(|old| old.manifest.volume_id != manifest.volume_id);
            backups.push(Backup { name: now.to_string(), manifest });
        }
        candidates(&backups).iter().map(|it| char::from(it.manifest.volume_id[0])).collect()
    }

    #[test]
    fn only_a_restore_settles_which_source_is_the_latest() {
        for (steps, expected) in [
            ("a a", "a"),
            ("a b b", "ab"),
            ("a b c<a", "c"),
            ("a b c<a c c", "c"),
            ("a b b<a b", "b"),
            ("a c<a d<c d", "d"),
            ("a b c<x", "abc"),
            ("a c<a d", "acd"),
            ("a c<a a c", "ac"),
            ("a c=a c", "c"),
            ("a b c=b", "abc"),
        ] {
            assert_eq!(choice(steps), expected, "{steps}");
        }
    }
}
