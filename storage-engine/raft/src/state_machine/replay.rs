//! Rules for entries that old releases have logged. A replica may apply such an entry long after an
//! upgrade, and must reach the same state as the replicas that applied it before.

use curve_store::LogPosition;

use crate::types::{Membership, is_recovery_id, log_id};

/// Whether `RaftHost::force_recover` wrote the configuration `next` at this position.
///
/// Version 0.2.0 and earlier did not mark that entry. Their recoveries show in the voters: in a
/// normal change, the preceding configuration already contains the new voter set.
pub(super) fn is_recovery(at: LogPosition, last: &Membership, next: &Membership) -> bool {
    let [alone] = &next.get_joint_config()[..] else { return false };
    let Some(planned) = last.get_joint_config().last() else { return false };
    alone.len() == 1 && (is_recovery_id(log_id(at)) || planned != alone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{NodeId, position, recovery_log_id};

    #[test]
    fn unmarked_entries_of_released_versions_keep_their_meaning() {
        let members = |sets: &[&[u64]]| {
            let voters = sets.iter().map(|set| set.iter().copied().map(NodeId::from).collect());
            Membership::new_with_defaults(voters.collect(), [])
        };
        let unmarked = LogPosition { term: 3, node: NodeId::from(1).0, index: 9 };
        let alone = members(&[&[1]]);
        assert!(is_recovery(unmarked, &members(&[&[1, 2, 3]]), &alone));
        assert!(!is_recovery(unmarked, &members(&[&[2], &[1]]), &alone));
        assert!(!is_recovery(unmarked, &alone, &alone));
        assert!(is_recovery(position(&recovery_log_id(3, 9)), &alone, &alone));
        assert!(!is_recovery(position(&recovery_log_id(0, 0)), &Membership::default(), &alone));
    }
}
