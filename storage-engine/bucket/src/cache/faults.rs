//! Fault injection for the system calls of the disk cache.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::Instant;

use parking_lot::Mutex;

use super::{DiskCache, Throttle};

#[derive(Default)]
pub struct Faults(Mutex<State>);

#[derive(Default)]
struct State {
    calls: usize,
    /// The numbers of the calls that fail, and their error.
    failing: Option<(Range<usize>, ErrorKind)>,
}

impl Faults {
    pub fn fail(&self, calls: Range<usize>, kind: ErrorKind) {
        self.0.lock().failing = Some((calls, kind));
    }

    pub fn calls(&self) -> usize {
        self.0.lock().calls
    }

    pub(super) fn check(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.calls += 1;
        match &state.failing {
            Some((calls, kind)) if calls.contains(&(state.calls - 1)) => Err((*kind).into()),
            _ => Ok(()),
        }
    }
}

impl DiskCache {
    /// Ends the faults, and skips the pause that follows them.
    pub(crate) fn heal(&self) {
        self.faults.0.lock().failing = None;
        *self.throttle.lock() = Throttle::new(self.options.bytes_per_second, Instant::now());
    }
}
