//! The two threads that maintain a device's trees. One flushes memtables and measures the disk. The
//! other compacts, which may take minutes.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use curve_api::proto::RecordsFill;
use parking_lot::{Condvar, Mutex};

use super::tree::{Shared, Tree};
use crate::space::TreeSizes;

/// How soon the threads notice that another program has taken or freed space.
const PERIOD: Duration = Duration::from_secs(1);
/// After major compactions, the next wait this many times as long as they took.
const RECLAIM_PAUSE_FACTOR: u32 = 4;

/// Wakes a thread.
#[derive(Default)]
pub(super) struct Signal {
    state: Mutex<SignalState>,
    changed: Condvar,
}

#[derive(Default)]
struct SignalState {
    is_raised: bool,
    is_closed: bool,
}

impl Signal {
    pub fn raise(&self) {
        self.state.lock().is_raised = true;
        self.changed.notify_one();
    }

    fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for at most `PERIOD`. Returns false if the thread must end.
    fn wait(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |it| !it.is_raised && !it.is_closed, PERIOD);
        state.is_raised = false;
        !state.is_closed
    }
}

/// The trees of a device, by name.
pub(super) struct Forest {
    pub shared: Arc<Shared>,
    pub trees: Mutex<HashMap<String, Tree>>,
}

impl Forest {
    pub fn all(&self) -> Vec<Tree> {
        self.trees.lock().values().cloned().collect()
    }

    /// Yields the trees, smallest first, and holds none that the caller has not reached. A table that
    /// has a handle cannot be emptied when it is deleted, and a pass may take minutes.
    pub fn one_by_one(&self) -> impl Iterator<Item = Tree> {
        let mut trees = self.all();
        trees.sort_by_cached_key(|tree| tree.disk_space());
        let names = Vec::from_iter(trees.iter().map(|tree| tree.name().clone()));
        names.into_iter().filter_map(|name| self.trees.lock().get(&*name).cloned())
    }

    pub fn measure(&self) -> io::Result<()> {
        let mut sizes = TreeSizes::default();
        for tree in self.all() {
            let unflushed = tree.unflushed_bytes();
            let bytes = unflushed + tree.disk_space();
            sizes.unflushed += unflushed;
            sizes.total += bytes;
            sizes.largest = sizes.largest.max(bytes);
        }
        self.shared.space.measure(sizes)
    }

    pub fn flush_due(&self) -> io::Result<()> {
        for tree in self.all() {
            if tree.unflushed_bytes() > tree.memtable_bytes_max() {
                tree.try_flush()?;
            }
            tree.delete_obsolete_files()?;
        }
        self.shared.empty_unused()?;
        self.shared.ballast.restore(&self.shared.space)?;
        self.measure()
    }

    /// Runs one step for each tree, so that none starves. Returns whether more may be due.
    pub fn compact_due(&self) -> io::Result<bool> {
        self.one_by_one().try_fold(false, |has_more, tree| Ok(tree.compact()? || has_more))
    }

    /// Gives the space of removed records back, the more eagerly the fuller the disk is. The leveled
    /// compaction does so only when further writes arrive, which a full disk refuses.
    pub fn reclaim_due(&self) -> io::Result<()> {
        // The small ones make room for the large ones.
        for tree in self.one_by_one() {
            let is_due = match self.shared.space.fill() {
                RecordsFill::Ample => tree.is_cheap_to_reclaim(),
                RecordsFill::Nearly => tree.has_many_removals(),
                RecordsFill::Full | RecordsFill::Exhausted => tree.has_changed(),
            };
            if is_due {
                tree.reclaim()?;
                self.measure()?;
            }
        }
        Ok(())
    }
}

/// The running threads. Dropping this waits for their current steps.
pub(super) struct Background {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Background {
    pub fn start(forest: &Arc<Forest>) -> io::Result<Self> {
        let mut this = Self { shared: forest.shared.clone(), threads: Vec::new() };
        if curve_store::simulate::is_simulated() {
            tokio::spawn(run_as_task(Arc::downgrade(forest)));
            return Ok(this);
        }
        this.spawn("records-flush", forest.clone(), run_flushes)?;
        this.spawn("records-compact", forest.clone(), run_compactions)?;
        Ok(this)
    }

    fn spawn(
        &mut self,
        name: &str,
        forest: Arc<Forest>,
        run: fn(&Forest) -> io::Result<()>,
    ) -> io::Result<()> {
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&forest)));
            if let Err(error) = ran.unwrap_or_else(|_| Err(io::Error::other("a thread panicked"))) {
                forest.shared.fail(&error);
            }
        })?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.shared.flush_wanted.close();
        self.shared.compaction_wanted.close();
        for thread in self.threads.drain(..) {
            // The thread has caught its own panic.
            let _ = thread.join();
        }
    }
}

/// The work of both threads in a simulation, which has only one.
async fn run_as_task(forest: Weak<Forest>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(forest) = forest.upgrade() else { return };
        let step = || {
            forest.flush_due()?;
            forest.compact_due()?;
            forest.reclaim_due()
        };
        if let Err(error) = step() {
            return forest.shared.fail(&error);
        }
    }
}

fn run_flushes(forest: &Forest) -> io::Result<()> {
    while forest.shared.flush_wanted.wait() {
        forest.flush_due()?;
    }
    Ok(())
}

fn run_compactions(forest: &Forest) -> io::Result<()> {
    let mut reclaim_at = Instant::now();
    while forest.shared.compaction_wanted.wait() {
        if forest.compact_due()? {
            forest.shared.compaction_wanted.raise();
        }
        let began = Instant::now();
        if began >= reclaim_at {
            forest.reclaim_due()?;
            reclaim_at = Instant::now() + PERIOD.max(began.elapsed() * RECLAIM_PAUSE_FACTOR);
        }
    }
    Ok(())
}
