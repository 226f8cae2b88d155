//! Replicas are identical: each copyset's last scrub found equal digests of their data at one log
//! index, and every corrupt block was repaired from a good copy.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::{Comparison, CopysetScrub, EndedScrub};
use curve_client::MdsClient;

use crate::tally::Tally;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Scrubs every copyset and checks the results.
pub async fn compare_replicas(mds: &MdsClient, tally: &Tally) -> Result<()> {
    let copysets = mds.start_scrub(None).await?;
    loop {
        let scrubs = mds.scrubs(None).await?.copysets;
        // A copyset split off since then is not covered by this scrub request, so start over.
        ensure!(scrubs.len() == copysets.len(), "{} copysets by now", scrubs.len());
        if scrubs.iter().all(|scrub| !scrub.requested && scrub.running.is_none()) {
            ensure!(scrubs.iter().all(|scrub| scrub.last.is_some()), "a scrub that never ended");
            violations(&scrubs).into_iter().for_each(|found| tally.violate(found));
            tally.add("copysets compared", scrubs.len() as u64);
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn violations(scrubs: &[CopysetScrub]) -> Vec<String> {
    let is_sound = |last: &EndedScrub| {
        let mut reports = last.replicas.iter().filter_map(|replica| replica.report);
        last.comparison() == Comparison::Alike
            && reports.all(|report| report.lost + report.unrepaired == 0)
    };
    let unsound = scrubs.iter().filter(|scrub| !scrub.last.as_ref().is_some_and(is_sound));
    unsound.map(|scrub| format!("equal replicas: {scrub:?}")).collect()
}

#[cfg(test)]
mod tests {
    use curve_api::proto::{ReplicaScrub, ScrubReport};

    use super::*;

    #[test]
    fn replicas_that_differ_or_have_lost_a_block_are_found() {
        let count = |comparison: Comparison, lost| {
            let report = Some(ScrubReport { lost, ..Default::default() });
            let replicas = vec![ReplicaScrub { report, ..Default::default() }];
            let comparison = comparison.into();
            let last = Some(EndedScrub { comparison, replicas, ..Default::default() });
            violations(&[CopysetScrub { last, ..Default::default() }]).len()
        };
        assert_eq!(count(Comparison::Alike, 0), 0);
        assert_eq!(count(Comparison::Alike, 1), 1);
        assert_eq!(count(Comparison::Differ, 0), 1);
        assert_eq!(count(Comparison::Unknown, 0), 1);
    }
}
