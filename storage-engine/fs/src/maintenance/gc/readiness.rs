//! When garbage is ready for deletion, because no mount can be using it.
//!
//! That takes seconds, because all mounts report their open orphans and check their slices again
//! after a slow read. While a report is missing, orphans wait for a timeout of minutes.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::file::mutation::Kind;
use curve_api::file::{DELETING, ORPHAN_REPORT_PERIOD, ORPHAN_TIMEOUT};
use curve_api::proto::OrphanFile;
use tokio::time::{Instant, sleep};

use crate::data_path::SLICES_VALID_FOR;
use crate::error::FsError;

/// How long the collector waits for the reports of all mounts.
const REPORTS_WITHIN: Duration = Duration::from_secs(4 * ORPHAN_REPORT_PERIOD.as_secs());
/// For an `open` that has looked up the file just before its removal.
const OPEN_WITHIN: Duration = Duration::from_secs(2);
/// The time from the end of a listing of blocks to the first deletion.
pub const READS_WITHIN: Duration = Duration::from_secs(2 * SLICES_VALID_FOR.as_secs());
const POLL: Duration = Duration::from_secs(1);

/// The evidence that no mount has an orphan open.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum OrphanRule {
    /// Since the listing, every mount has sent keep-alives for all its open orphans.
    Reported,
    /// The orphan was due at the listing, and mounts have had a whole timeout to send a keep-alive.
    TimedOut,
}

impl OrphanRule {
    /// Waits until a rule holds for orphans that have just been listed. `None` if none is ready.
    /// `report_age` queries the partition for the age of its oldest report, if it has reports.
    pub async fn wait<F: Future<Output = Result<Option<Duration>, FsError>>>(
        pages: &[Vec<OrphanFile>],
        report_age: impl Fn() -> F,
    ) -> Result<Option<Self>, FsError> {
        let listed_at = Instant::now();
        let due = || pages.iter().flatten().filter(|orphan| orphan.is_due);
        // The partition's wall clock may have stepped, so the whole timeout must pass here too.
        let needs_timeout = due().any(|orphan| orphan.kept_ns != DELETING);
        let patience = match needs_timeout {
            true => ORPHAN_TIMEOUT,
            false if pages.is_empty() => Duration::ZERO,
            false => REPORTS_WITHIN,
        };
        // Counts polls and not time: mounts cannot send keep-alives while a query is blocked.
        for _ in 0..patience.as_secs() / POLL.as_secs() {
            sleep(POLL).await;
            // Before the query, whose latency must not count as time that the reports cover.
            let waited = listed_at.elapsed();
            match report_age().await? {
                Some(age) if age.max(ORPHAN_REPORT_PERIOD) + OPEN_WITHIN < waited => {
                    return Ok(Some(Self::Reported));
                }
                None if !needs_timeout => break,
                _ => {}
            }
        }
        Ok(due().next().map(|_| Self::TimedOut))
    }

    /// Whether a listed orphan is a candidate under this rule.
    pub fn admits(self, orphan: &OrphanFile) -> bool {
        self == Self::Reported || orphan.is_due
    }

    /// The mutation that deletes candidates.
    pub fn deletion(self, orphans: Vec<OrphanFile>) -> Kind {
        match self {
            Self::Reported => Kind::DeleteClosed(orphans),
            Self::TimedOut => {
                Kind::DeleteOrphans(orphans.iter().map(|orphan| orphan.ino).collect())
            }
        }
    }

    /// Whether a candidate that still exists after that mutation needs another.
    pub fn is_unfinished(self, orphan: &OrphanFile) -> bool {
        match self {
            Self::Reported => orphan.kept_ns == DELETING,
            Self::TimedOut => orphan.is_due,
        }
    }
}

/// Those of the `current` orphans that have had no keep-alive since they were `listed`. Only they
/// may be in a deletion: the partition also deletes by its wall clock, which can step at any time.
pub fn without_keep_alive(listed: &[OrphanFile], mut current: Vec<OrphanFile>) -> Vec<OrphanFile> {
    let kept_ns = HashMap::<u64, i64>::from_iter(listed.iter().map(|it| (it.ino, it.kept_ns)));
    current.retain(|it| it.kept_ns == DELETING || kept_ns.get(&it.ino) == Some(&it.kept_ns));
    current
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOSED: OrphanFile = OrphanFile { ino: 5, is_due: false, kept_ns: 9 };
    const DUE: OrphanFile = OrphanFile { ino: 6, is_due: true, kept_ns: 1 };

    /// The rule and the seconds until it holds, if the oldest report is always `age_s` old.
    async fn wait(orphan: OrphanFile, age_s: Option<u64>) -> (Option<OrphanRule>, u64) {
        let began = Instant::now();
        let age = || async { Ok(age_s.map(Duration::from_secs)) };
        let rule = OrphanRule::wait(&[vec![orphan]], age).await.unwrap();
        (rule, began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn an_orphan_is_ready_once_all_reports_began_after_the_listing() {
        assert_eq!(wait(CLOSED, Some(0)).await, (Some(OrphanRule::Reported), 7));
        assert_eq!(wait(CLOSED, Some(8)).await, (Some(OrphanRule::Reported), 11));
        assert_eq!(wait(DUE, Some(50)).await, (Some(OrphanRule::Reported), 53));
    }

    #[tokio::test(start_paused = true)]
    async fn without_reports_only_a_due_orphan_is_ready_and_only_after_a_whole_timeout() {
        assert_eq!(wait(CLOSED, None).await, (None, 1));
        assert_eq!(wait(CLOSED, Some(100)).await, (None, 16));
        assert_eq!(wait(DUE, None).await, (Some(OrphanRule::TimedOut), 120));
        assert_eq!(wait(DUE, Some(200)).await, (Some(OrphanRule::TimedOut), 120));
        assert!(OrphanRule::TimedOut.admits(&DUE) && !OrphanRule::TimedOut.admits(&CLOSED));
        let deleting = OrphanFile { kept_ns: DELETING, ..DUE };
        assert_eq!(wait(deleting, None).await, (Some(OrphanRule::TimedOut), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_does_not_count_towards_the_timeout() {
        let began = Instant::now();
        let age = || async {
            tokio::time::sleep_until(began + Duration::from_secs(601)).await;
            Ok(None)
        };
        let rule = OrphanRule::wait(&[vec![DUE]], age).await.unwrap();
        assert_eq!((rule, began.elapsed().as_secs()), (Some(OrphanRule::TimedOut), 720));
    }

    #[test]
    fn an_orphan_with_a_new_keep_alive_is_spared_even_if_the_clock_makes_it_due() {
        let kept = OrphanFile { kept_ns: 2, ..DUE };
        assert_eq!(without_keep_alive(&[CLOSED, DUE], vec![CLOSED, kept]), [CLOSED]);
        let deleting = OrphanFile { kept_ns: DELETING, ..DUE };
        assert_eq!(without_keep_alive(&[DUE], vec![deleting]), [deleting]);
    }

    #[test]
    fn a_deletion_is_not_repeated_for_an_orphan_with_a_new_keep_alive() {
        let deleting = OrphanFile { kept_ns: DELETING, ..DUE };
        for rule in [OrphanRule::Reported, OrphanRule::TimedOut] {
            assert!(rule.is_unfinished(&deleting) && !rule.is_unfinished(&CLOSED));
        }
    }
}
