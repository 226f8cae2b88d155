//! The scrubs that the MDS has ordered on this device, and their progress. Not persisted: after a
//! restart, unfinished scrubs start over.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_api::proto::{ScrubOrder, ScrubReport};
use curve_types::{ChunkKey, CopysetId};
use curve_wire::chunk::DigestKind;

/// Maximum visits to a chunk whose repair times out. Each retry goes to the back of the queue.
const TRIES: u32 = 3;

/// All current scrubs, by copyset.
#[derive(Default)]
pub(super) struct Progress {
    scrubs: BTreeMap<CopysetId, Scrub>,
    /// That of the cluster, from the heartbeat reply that had the orders.
    feature_level: u32,
}

struct Scrub {
    order: ScrubOrder,
    report: ScrubReport,
    /// Chunks still to be read; `None` until they are listed.
    remaining: Option<VecDeque<Visit>>,
}

/// A chunk to be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Visit {
    pub key: ChunkKey,
    /// Earlier visits that left a block unrepaired.
    pub tries: u32,
}

impl Visit {
    pub fn is_last(self) -> bool {
        self.tries + 1 >= TRIES
    }
}

/// The scrubber's next unit of work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Step {
    pub copyset: CopysetId,
    pub number: u64,
    /// Target time for reading all data on the device.
    pub period: Duration,
    /// `None` means that the chunks must be listed first.
    pub visit: Option<Visit>,
}

/// Corrupt blocks, counted by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Findings {
    pub repaired: u64,
    pub lost: u64,
    /// The repair timed out; a peer may still have a valid copy.
    pub unrepaired: u64,
}

impl Scrub {
    fn begin(order: ScrubOrder) -> Self {
        let report = ScrubReport { number: order.number, ..ScrubReport::default() };
        Self { order, report, remaining: None }
    }

    fn end_if_done(&mut self) -> bool {
        self.report.ended = self.remaining.as_ref().is_some_and(VecDeque::is_empty);
        self.report.ended
    }
}

impl Progress {
    /// Replaces the orders with the complete list from a heartbeat response. Scrubs whose number is
    /// unchanged keep their progress.
    pub fn on_orders(&mut self, orders: Vec<ScrubOrder>) {
        let mut known = std::mem::take(&mut self.scrubs);
        for order in orders {
            let id = CopysetId(order.copyset);
            let scrub = match known.remove(&id).filter(|scrub| scrub.order.number == order.number) {
                Some(scrub) => Scrub { order, ..scrub },
                None => Scrub::begin(order),
            };
            self.scrubs.insert(id, scrub);
        }
    }

    /// The next step of the oldest scrub that is neither paused nor finished.
    pub fn next(&self) -> Option<Step> {
        let is_active = |(_, scrub): &(&CopysetId, &Scrub)| scrub.order.walk && !scrub.report.ended;
        let oldest = self.scrubs.iter().filter(is_active);
        let (copyset, scrub) = oldest.min_by_key(|(_, scrub)| scrub.order.number)?;
        Some(Step {
            copyset: *copyset,
            number: scrub.order.number,
            period: Duration::from_secs(scrub.order.period_secs),
            visit: scrub.remaining.as_ref().and_then(|remaining| remaining.front().copied()),
        })
    }

    fn of(&mut self, step: Step) -> Option<&mut Scrub> {
        self.scrubs.get_mut(&step.copyset).filter(|scrub| scrub.order.number == step.number)
    }

    /// Records the chunks to be read. Returns true if there are none.
    pub fn on_listed(&mut self, step: Step, keys: Vec<ChunkKey>) -> bool {
        let Some(scrub) = self.of(step) else { return false };
        scrub.report.chunks = keys.len() as u64;
        scrub.remaining = Some(keys.into_iter().map(|key| Visit { key, tries: 0 }).collect());
        scrub.end_if_done()
    }

    pub fn on_read(&mut self, step: Step, bytes: u64, repaired: u64) {
        let Some(scrub) = self.of(step) else { return };
        scrub.report.bytes_read += bytes;
        scrub.report.repaired += repaired;
    }

    /// Records the result of a visit. Returns true if it completed the copyset.
    pub fn on_visited(&mut self, step: Step, found: Findings) -> bool {
        let Some(scrub) = self.of(step) else { return false };
        let Some(visit) = scrub.remaining.as_mut().and_then(VecDeque::pop_front) else {
            return false;
        };
        if found.unrepaired > 0 && !visit.is_last() {
            let again = Visit { tries: visit.tries + 1, ..visit };
            scrub.remaining.get_or_insert_default().push_back(again);
        } else {
            // Every visit finds the same unrepaired blocks, so count them only on the last.
            scrub.report.lost += found.lost;
            scrub.report.unrepaired += found.unrepaired;
            scrub.report.chunks_read += 1;
        }
        scrub.end_if_done()
    }

    /// Restarts the scrub of a copyset that could not be read.
    pub fn on_failed(&mut self, step: Step) {
        if let Some(scrub) = self.of(step) {
            let repaired = scrub.report.repaired;
            *scrub = Scrub::begin(scrub.order);
            scrub.report.repaired = repaired;
        }
    }

    pub fn is_ordered(&self, copyset: CopysetId, number: u64) -> bool {
        self.scrubs.get(&copyset).is_some_and(|scrub| scrub.order.number == number)
    }

    pub fn on_feature_level(&mut self, level: u32) {
        self.feature_level = level;
    }

    /// The best kind of digest that all replicas can compute.
    pub fn digest_kind(&self) -> DigestKind {
        match Feature::ContentDigests.is_enabled_at(self.feature_level) {
            true => DigestKind::Content,
            false => DigestKind::ByTable,
        }
    }

    /// Copysets whose leader should propose a `Digest` command, with their scrub numbers.
    pub fn digests_wanted(&self) -> Vec<(CopysetId, u64)> {
        let wanted = self.scrubs.iter().filter(|(_, scrub)| scrub.order.digest);
        wanted.map(|(id, scrub)| (*id, scrub.order.number)).collect()
    }

    /// The reports, without digests.
    pub fn reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        self.scrubs.iter().map(|(id, scrub)| (*id, scrub.report)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use curve_types::{ChunkIndex, VolumeId};

    fn order(copyset: u32, number: u64) -> ScrubOrder {
        ScrubOrder { copyset, number, walk: true, ..ScrubOrder::default() }
    }

    fn key(n: u32) -> ChunkKey {
        ChunkKey { volume: VolumeId::default(), index: ChunkIndex(n) }
    }

    fn visit(progress: &mut Progress, found: Findings) -> bool {
        let step = progress.next().expect("something to read");
        progress.on_read(step, 10, found.repaired);
        progress.on_visited(step, found)
    }

    /// A replica of version 0.4.0 would stop at the command.
    #[test]
    fn content_is_hashed_only_from_feature_level_4() {
        let mut progress = Progress::default();
        for (level, kind) in [(3, DigestKind::ByTable), (4, DigestKind::Content)] {
            progress.on_feature_level(level);
            assert_eq!(progress.digest_kind(), kind);
        }
    }

    #[test]
    fn the_oldest_order_goes_first_and_keeps_its_progress_while_paused() {
        let mut progress = Progress::default();
        assert_eq!(progress.next(), None);
        progress.on_orders(vec![order(1, 8), order(2, 7)]);
        let step = progress.next().expect("ordered");
        assert_eq!((step.copyset, step.visit), (CopysetId(2), None));
        assert!(!progress.on_listed(step, vec![key(1), key(2)]));
        assert!(!visit(&mut progress, Findings::default()));
        // The scrub window has closed, and the other copyset is scrubbed on demand.
        progress.on_orders(vec![order(1, 8), ScrubOrder { walk: false, ..order(2, 7) }]);
        assert_eq!(progress.next().map(|step| step.copyset), Some(CopysetId(1)));
        let step = progress.next().expect("ordered");
        assert!(progress.on_listed(step, Vec::new()), "nothing to read is read at once");
        assert_eq!(progress.next(), None);
        progress.on_orders(vec![order(2, 7)]);
        assert_eq!(
            progress.next().and_then(|step| step.visit).map(|visit| visit.key),
            Some(key(2))
        );
        assert!(visit(&mut progress, Findings::default()));
        let report = progress.reports()[&CopysetId(2)];
        assert_eq!((report.chunks_read, report.chunks, report.bytes_read), (2, 2, 20));
        assert!(report.ended);
        progress.on_orders(Vec::new());
        assert!(progress.reports().is_empty());
    }

    #[test]
    fn a_new_scrub_number_restarts_and_stale_steps_are_ignored() {
        let mut progress = Progress::default();
        progress.on_orders(vec![order(1, 1)]);
        let old = progress.next().expect("ordered");
        progress.on_listed(old, vec![key(1)]);
        let old = progress.next().expect("ordered");
        progress.on_orders(vec![order(1, 2)]);
        progress.on_read(old, 10, 0);
        assert!(!progress.on_visited(old, Findings::default()));
        let report = progress.reports()[&CopysetId(1)];
        assert_eq!((report.number, report.bytes_read, report.ended), (2, 0, false));
        assert_eq!(progress.next().expect("ordered").visit, None);
    }

    #[test]
    fn a_chunk_whose_repair_gets_no_answer_is_visited_again_after_the_others() {
        let mut progress = Progress::default();
        progress.on_orders(vec![order(1, 1)]);
        let step = progress.next().expect("ordered");
        progress.on_listed(step, vec![key(1), key(2)]);
        let unrepaired = Findings { repaired: 1, lost: 1, unrepaired: 1 };
        assert!(!visit(&mut progress, unrepaired));
        assert!(!visit(&mut progress, Findings::default()));
        assert!(!visit(&mut progress, unrepaired));
        assert_eq!(progress.reports()[&CopysetId(1)].unrepaired, 0);
        assert!(visit(&mut progress, unrepaired), "the last try");
        let report = progress.reports()[&CopysetId(1)];
        assert_eq!((report.repaired, report.unrepaired, report.chunks_read), (3, 1, 2));
        assert_eq!(report.lost, 1);
    }
}
