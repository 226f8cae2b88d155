//! The first entries of a group's latest terms. They outlast the log, so a replica can check that a
//! leader's snapshot includes the entries that it knows to be committed; see `divergence`.

use crate::types::LogId;

/// Older terms are forgotten. This keeps the history of a group within 1 KiB of each checkpoint.
pub(crate) const TERMS_MAX: usize = 32;

/// The first entry of every term from some term on, up to the last applied entry.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct History(Vec<LogId>);

impl History {
    /// `None` if no log can have these entries in this order, or if they are too many.
    pub fn new(starts: Vec<LogId>) -> Option<Self> {
        let is_ordered = starts.is_sorted_by(precedes);
        (is_ordered && starts.len() <= TERMS_MAX).then_some(Self(starts))
    }

    pub fn starts(&self) -> &[LogId] {
        &self.0
    }

    /// Must be called for every applied entry, with the one before it.
    pub fn advance(&mut self, before: Option<LogId>, applied: LogId) {
        if before.is_some_and(|before| before.leader_id == applied.leader_id) {
            return;
        }
        // A faulty peer could break the order, and the stored history would then not decode.
        self.0.retain(|start| precedes(start, &applied));
        if self.0.len() == TERMS_MAX {
            self.0.remove(0);
        }
        self.0.push(applied);
    }

    /// The first entry of each term, and the last of each term that has ended.
    pub fn entries(&self) -> impl Iterator<Item = LogId> {
        let ends = self.0.windows(2).map(|pair| LogId { index: pair[1].index - 1, ..pair[0] });
        self.0.iter().copied().chain(ends)
    }
}

fn precedes(one: &LogId, other: &LogId) -> bool {
    one.leader_id < other.leader_id && one.index < other.index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, NodeId};

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: NodeId::from(1) }, index }
    }

    #[test]
    fn a_history_has_the_ends_of_the_latest_terms() {
        let mut history = History::default();
        let log = [id(1, 4), id(1, 5), id(3, 6), id(3, 7), id(4, 8), id(4, 9)];
        log.windows(2).for_each(|pair| history.advance(Some(pair[0]), pair[1]));
        assert_eq!(Vec::from_iter(history.entries()), [id(3, 6), id(4, 8), id(3, 7)]);
        for term in 5..100 {
            history.advance(Some(id(term - 1, term + 4)), id(term, term + 5));
        }
        assert_eq!(history.starts().len(), TERMS_MAX);
        assert_eq!(history.starts().last(), Some(&id(99, 104)));
        assert_eq!(History::new(history.starts().to_vec()), Some(history));
        assert_eq!(History::new(vec![id(1, 4), id(2, 4)]), None);
    }
}
