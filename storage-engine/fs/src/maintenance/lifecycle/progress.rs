//! The progress of a lifecycle run, and the cursor from which another process can resume it.

use std::collections::BTreeSet;

use curve_api::proto::{LifecycleCursor, LifecycleRun};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use crate::metadata::paths::Position;

/// Bounds the cursor's size in the MDS. In a deeper tree, a run resumes at an ancestor.
const CURSOR_DEPTH_MAX: usize = 64;

pub struct Progress {
    started_unix_secs: i64,
    start: Position,
    positions: Mutex<Positions>,
    report: Mutex<LifecycleRun>,
}

#[derive(Default)]
struct Positions {
    /// The start of the walk, or the last entry that it has reached since.
    walked: Position,
    /// Entries in progress, which end in any order.
    unfinished: BTreeSet<Position>,
    is_complete: bool,
}

impl Progress {
    pub fn at_root() -> Self {
        let started_unix_secs = Timestamp::now().as_second();
        Self::resume(LifecycleCursor { started_unix_secs, ..LifecycleCursor::default() })
    }

    pub fn resume(cursor: LifecycleCursor) -> Self {
        let LifecycleCursor { cookies, started_unix_secs, so_far } = cursor;
        let positions = Positions { walked: cookies.clone(), ..Positions::default() };
        Self {
            started_unix_secs,
            start: cookies,
            positions: Mutex::new(positions),
            report: Mutex::new(so_far.unwrap_or_default()),
        }
    }

    /// Must be called in the order of the walk.
    pub fn on_begin(&self, position: &Position) {
        let mut positions = self.positions.lock();
        // A resumed walk first passes through the ancestors of its start.
        if *position >= positions.walked {
            positions.walked.clone_from(position);
            positions.unfinished.insert(position.clone());
        }
    }

    pub fn on_end(&self, position: &Position) {
        self.positions.lock().unfinished.remove(position);
    }

    pub fn on_complete(&self) {
        self.positions.lock().is_complete = true;
    }

    /// Where the next run starts if the walk has failed. A walk that got no further starts over, so
    /// that an unreadable directory does not keep the rules from the files before it.
    pub fn remainder(&self) -> Option<LifecycleCursor> {
        let cursor = self.cursor();
        (!self.positions.lock().is_complete && cursor.cookies > self.start).then_some(cursor)
    }

    pub fn report(&self) -> MutexGuard<'_, LifecycleRun> {
        self.report.lock()
    }

    /// All entries before the cursor are finished.
    pub fn cursor(&self) -> LifecycleCursor {
        let so_far = Some(self.report().clone());
        let positions = self.positions.lock();
        let first = positions.unfinished.first().unwrap_or(&positions.walked);
        let cookies = first.iter().copied().take(CURSOR_DEPTH_MAX).collect();
        LifecycleCursor { cookies, started_unix_secs: self.started_unix_secs, so_far }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cursor_neither_passes_an_unfinished_file_nor_moves_back() {
        let first = Progress::at_root();
        let [slow, fast, last] = [vec![10, 20], vec![10, 30], vec![11]];
        first.on_begin(&slow);
        first.on_begin(&fast);
        first.on_end(&fast);
        first.report().moved_files += 1;
        assert_eq!(first.cursor().cookies, slow);

        let second = Progress::resume(first.cursor());
        second.on_begin(&vec![]);
        second.on_begin(&vec![10]);
        assert_eq!(second.cursor(), first.cursor());
        for position in [&slow, &fast, &last] {
            second.on_begin(position);
            second.on_end(position);
            assert_eq!(second.cursor().cookies, *position);
        }
        second.on_begin(&vec![12; 1000]);
        assert_eq!(second.cursor().cookies, [12; CURSOR_DEPTH_MAX]);
    }

    #[test]
    fn a_failed_walk_is_resumed_as_long_as_it_advances() {
        let first = Progress::at_root();
        first.on_begin(&vec![10]);
        let second = Progress::resume(first.remainder().expect("it has advanced"));
        second.on_begin(&vec![10]);
        assert_eq!(second.remainder(), None);
        first.on_complete();
        assert_eq!(first.remainder(), None);
    }
}
