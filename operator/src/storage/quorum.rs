//! Finds the pools in which IO waits for a quorum.

use std::collections::BTreeMap;

use curve_api::proto::{ClusterStatus, CopysetStatus, Health};

use crate::api::{ApiError, Target};
use crate::context::Context;

/// The reason of a Ready condition for these outages.
pub const REASON: &str = "CopysetsUnavailable";

/// A message for each such pool, by its name.
pub async fn outages(
    status: &ClusterStatus,
    target: &Target,
    context: &Context,
) -> Result<BTreeMap<String, String>, ApiError> {
    // A new leader of the MDS does not know yet which servers are up. `copysets_unavailable` is no
    // shortcut, because it omits the copysets of local volumes.
    if matches!(status.health(), Health::Ok | Health::Unknown) {
        return Ok(BTreeMap::new());
    }
    let mut counts = BTreeMap::<String, (usize, usize)>::new();
    for copyset in context.api.copysets(target).await? {
        let is_lost = lacks_quorum(&copyset);
        let (lost, all) = counts.entry(copyset.pool).or_default();
        (*lost, *all) = (*lost + usize::from(is_lost), *all + 1);
    }
    let describe = |(pool, (lost, all))| {
        let message =
            format!("{lost} of {all} copysets of pool {pool} have no quorum, so IO waits");
        (pool, message)
    };
    Ok(counts.into_iter().filter(|(_, (lost, _))| *lost > 0).map(describe).collect())
}

/// A copyset whose servers are up is only forming, or electing a leader.
fn lacks_quorum(copyset: &CopysetStatus) -> bool {
    let up = copyset.replicas.iter().filter(|replica| replica.up).count();
    copyset.health() == Health::Error && up * 2 <= copyset.replicas.len()
}
