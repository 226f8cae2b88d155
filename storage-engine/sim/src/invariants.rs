//! Invariants that every run must satisfy, one per file.

mod discards;
mod fencing;
mod leaders;
mod linearizability;
mod promises;
mod replicas;
mod size;
mod snapshots;
mod space;
mod versions;

use crate::history::History;
pub use crate::invariants::leaders::Leaders;
pub use crate::invariants::promises::Promises;
pub use crate::invariants::replicas::compare_replicas;
pub use crate::invariants::space::violations as unaccounted;

/// Checks the history of the block volumes, and returns all violations.
pub fn violations(history: &History) -> Vec<String> {
    let (mut ops, attachments, snapshots) =
        (history.ops(), history.attachments(), history.snapshots());
    fencing::backdate_reads(&mut ops, &attachments);
    let mut found = snapshots::violations(&ops, &attachments, &snapshots);
    ops.extend(snapshots.values().flat_map(|snapshot| snapshot.reads()));
    found.extend(discards::violations(&ops, &attachments));
    found.extend(fencing::violations(&ops, &attachments));
    found.extend(linearizability::violations(&ops, &attachments));
    found.extend(size::violations(&history.observations()));
    found
}
