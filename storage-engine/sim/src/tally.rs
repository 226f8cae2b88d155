//! What a run has counted, and the violations that it has found.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Clones share their state.
#[derive(Clone, Default)]
pub struct Tally(Rc<RefCell<State>>);

#[derive(Default)]
struct State {
    counters: BTreeMap<&'static str, u64>,
    violations: Vec<String>,
}

impl Tally {
    /// The counters in `kinds` are reported even if they stay zero.
    pub fn expect(&self, kinds: impl IntoIterator<Item = &'static str>) {
        kinds.into_iter().for_each(|kind| self.add(kind, 0));
    }

    pub fn count(&self, what: &'static str) {
        self.add(what, 1);
    }

    pub fn add(&self, what: &'static str, count: u64) {
        *self.0.borrow_mut().counters.entry(what).or_default() += count;
    }

    pub fn counted(&self, what: &'static str) -> u64 {
        self.0.borrow().counters.get(what).copied().unwrap_or(0)
    }

    pub fn counters(&self) -> BTreeMap<String, u64> {
        let state = self.0.borrow();
        state.counters.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect()
    }

    pub fn violate(&self, what: String) {
        tracing::error!(what, "violation");
        self.0.borrow_mut().violations.push(what);
    }

    pub fn has_violation(&self) -> bool {
        !self.0.borrow().violations.is_empty()
    }

    pub fn violations(&self) -> Vec<String> {
        self.0.borrow().violations.clone()
    }
}
