//! The eras of a group's applied log. They outlast the log, so a replica can check that a leader's
//! state includes the entries that it has itself; see `revert::divergence`.

use crate::types::LogId;

/// Older eras are forgotten. This keeps the history of a group to about 10 KiB of each checkpoint.
pub(crate) const ERAS_MAX: usize = 1024;

/// A random number that tells apart entries with the same id; see `revert::nonce`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Nonce(pub u32);

/// A run of entries. It begins with the first entry of a term, or with one that has a nonce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Era {
    pub first: LogId,
    pub nonce: Option<Nonce>,
}

/// Consecutive eras of one log.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct History(Vec<Era>);

impl History {
    /// `None` if no log can have these eras in this order, or if they are too many.
    pub fn new(eras: Vec<Era>) -> Option<Self> {
        let is_ordered = eras.is_sorted_by(precedes);
        (is_ordered && eras.len() <= ERAS_MAX).then_some(Self(eras))
    }

    pub fn eras(&self) -> &[Era] {
        &self.0
    }

    /// Must be called for every applied entry, with the one before it.
    pub fn advance(&mut self, before: Option<LogId>, applied: LogId, nonce: Option<Nonce>) {
        if nonce.is_none() && before.is_some_and(|before| before.leader_id == applied.leader_id) {
            return;
        }
        let new = Era { first: applied, nonce };
        // A faulty peer could break the order, and the stored history would then not decode.
        self.0.retain(|era| precedes(era, &new));
        if self.0.len() == ERAS_MAX {
            self.0.remove(0);
        }
        self.0.push(new);
    }

    /// The first entry of each era, and the last of each era that has ended.
    pub fn entries(&self) -> impl Iterator<Item = LogId> {
        let end = |pair: &[Era]| LogId { index: pair[1].first.index - 1, ..pair[0].first };
        self.0.iter().map(|era| era.first).chain(self.0.windows(2).map(end))
    }

    /// The era of the entry at `index`, which must not be beyond the end of the last era.
    fn era_at(&self, index: u64) -> Option<Era> {
        self.0[..self.begun_by(index)].last().copied()
    }

    /// The first entry up to index `end` that the two histories place in different eras. Both must
    /// reach `end`. Later eras may agree again, if a replica has followed the other history.
    pub fn first_difference(&self, other: &Self, end: u64) -> Option<LogId> {
        let firsts = self.0.iter().chain(&other.0).map(|era| era.first);
        let differs = |id: &LogId| {
            let eras = self.era_at(id.index).zip(other.era_at(id.index));
            eras.is_some_and(|(own, theirs)| own != theirs)
        };
        firsts.filter(|id| id.index <= end).filter(differs).min_by_key(|id| id.index)
    }

    /// The eras of the entries from index `from` to index `to`, and the next era if there is one.
    pub fn excerpt(&self, from: u64, to: u64) -> Self {
        let start = self.begun_by(from).saturating_sub(1);
        // A log that was truncated for corruption can end before its applied entry.
        let end = self.0.len().min(self.begun_by(to.max(from)) + 1);
        Self(self.0[start..end].to_vec())
    }

    fn begun_by(&self, index: u64) -> usize {
        self.0.partition_point(|era| era.first.index <= index)
    }
}

fn precedes(one: &Era, other: &Era) -> bool {
    one.first.leader_id <= other.first.leader_id && one.first.index < other.first.index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, NodeId};

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: NodeId::from(1) }, index }
    }

    fn era(term: u64, index: u64) -> Era {
        Era { first: id(term, index), nonce: None }
    }

    #[test]
    fn a_history_has_the_ends_of_the_latest_eras() {
        let mut history = History::default();
        let log = [id(1, 4), id(1, 5), id(3, 6), id(3, 7), id(4, 8), id(4, 9)];
        log.windows(2).for_each(|pair| history.advance(Some(pair[0]), pair[1], None));
        assert_eq!(Vec::from_iter(history.entries()), [id(3, 6), id(4, 8), id(3, 7)]);
        history.advance(Some(id(4, 9)), id(4, 10), Some(Nonce(7)));
        let eras = [5, 9, 10].map(|index| history.era_at(index));
        assert_eq!(
            eras,
            [None, Some(era(4, 8)), Some(Era { nonce: Some(Nonce(7)), ..era(4, 10) })]
        );
        for term in 5..2000 {
            history.advance(Some(id(term - 1, term + 5)), id(term, term + 6), None);
        }
        assert_eq!(history.eras().len(), ERAS_MAX);
        assert_eq!(history.eras().last(), Some(&era(1999, 2005)));
        assert_eq!(History::new(history.eras().to_vec()), Some(history));
        assert_eq!(History::new(vec![era(1, 4), era(2, 4)]), None);
    }

    #[test]
    fn histories_differ_only_where_both_have_eras() {
        let history = |eras: &[Era]| History::new(eras.to_vec()).expect("ordered");
        let own = history(&[era(1, 10), era(2, 20), era(3, 30)]);
        assert_eq!(own.first_difference(&history(&[era(2, 20), era(3, 30)]), 40), None);
        assert_eq!(own.first_difference(&History::default(), 40), None);
        let reconnect = Era { nonce: Some(Nonce(7)), ..era(2, 25) };
        let theirs = history(&[era(2, 20), reconnect, era(3, 30)]);
        assert_eq!(own.first_difference(&theirs, 24), None);
        assert_eq!(own.first_difference(&theirs, 40), Some(id(2, 25)));
        assert_eq!(theirs.first_difference(&own, 40), Some(id(2, 25)));
    }

    #[test]
    fn an_excerpt_shows_where_its_last_era_ends() {
        let eras = [era(1, 10), era(2, 20), era(3, 30), era(4, 40)];
        let history = History::new(eras.to_vec()).expect("ordered");
        for (from, to, expected) in [(0, 5, 0..1), (15, 20, 0..3), (20, 29, 1..3), (50, 60, 3..4)] {
            assert_eq!(history.excerpt(from, to).eras(), &eras[expected], "{from} to {to}");
        }
        assert_eq!(history.excerpt(25, 15).eras(), &eras[1..3]);
    }
}
