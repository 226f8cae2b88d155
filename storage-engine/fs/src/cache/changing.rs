//! Changes that this mount asks for. What they are about is not answered from memory before they are answered.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::MutationReply;

use super::{ANY, After, Cache, Known, Slices};
use crate::tree::is_directory;

/// A change of this mount that is under way: until it is answered, what it is about is asked for.
pub struct Changing {
    pub(super) cache: Arc<Cache>,
    pub(super) inos: Vec<Ino>,
    pub(super) names: Vec<(Ino, Bytes, After)>,
    pub(super) number: u64,
    pub(super) settles: bool,
    /// It gives back a directory, the first of `inos`.
    pub(super) gives_back: bool,
    pub(super) keeps_slices: bool,
    pub(super) answered: bool,
}

impl Changing {
    /// What the change is about.
    pub fn inos(&self) -> &[Ino] {
        &self.inos
    }

    /// `lease` is that under which the answer may be remembered.
    pub fn done(mut self, lease: u64, answer: &MutationReply) {
        self.answered = true;
        let mut state = self.cache.state();
        if self.gives_back {
            let known = state.known.entry(self.inos[0]).or_default();
            known.shared_at = known.shared_at.max(answer.index);
        }
        if self.settles && self.number > state.unsure {
            state.unsure = 0;
        }
        if answer.errno != 0 {
            return;
        }
        state.learn(answer.changed.len() + answer.records.len() + self.names.len());
        let is_leased = answer.is_leased && lease == state.lease;
        if answer.first_inode != 0 {
            state.begin_delegation(self.inos[0], answer, is_leased);
        }
        let changed = answer.changed.iter().map(|changed| Ino(changed.ino));
        for ino in self.inos.iter().copied().chain(changed).filter(|ino| *ino != ANY) {
            let known = state.known.entry(ino).or_default();
            if !is_leased || known.since > answer.index {
                // Something else may have become old, too.
                known.forget();
            }
            known.since = known.since.max(answer.index);
            if !self.keeps_slices && matches!(known.slices, Slices::All(_)) {
                known.slices = Slices::Unknown;
            }
        }
        if !is_leased {
            return;
        }
        for changed in &answer.changed {
            if let Some(known) = state.fresh(changed.ino, answer.index) {
                known.attributes = Some(*changed);
            }
        }
        let made = answer.changed.first();
        let directories: BTreeSet<Ino> = self.names.iter().map(|(at, ..)| *at).collect();
        for directory in directories {
            state.fresh(directory.0, answer.index).map(Known::count_change);
        }
        for (directory, name, after) in &self.names {
            let Some(known) = state.fresh(directory.0, answer.index) else { continue };
            let is = match (after, made) {
                (After::New, Some(made)) => Some(Some(Ino(made.ino))),
                (After::Is(ino), _) => Some(*ino),
                _ => None,
            };
            match is {
                Some(is) => drop(known.names.insert(name.clone(), is)),
                None => {
                    known.names.remove(name);
                    known.is_whole = false;
                }
            }
        }
        // Nobody has put anything there since.
        if let (Some((.., After::New)), Some(made)) = (self.names.first(), made)
            && is_directory(made.mode)
            && let Some(known) = state.fresh(made.ino, answer.index)
        {
            known.is_whole = true;
        }
    }
}

impl Drop for Changing {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        state.under_way.remove(&self.number);
        if self.gives_back {
            state.returning.remove(&self.inos[0]);
        }
        if !self.answered {
            state.begin_anew();
            state.unsure = state.last_change;
            state.left.extend(self.gives_back.then(|| self.inos[0]));
        }
        for ino in &self.inos {
            let left = state.changing.get_mut(ino).map(|count| {
                *count -= 1;
                *count
            });
            if left == Some(0) {
                state.changing.remove(ino);
            }
        }
        drop(state);
        self.cache.changed.notify_waiters();
    }
}
