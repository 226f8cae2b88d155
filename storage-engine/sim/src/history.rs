//! Totally ordered history of the clients' requests and results.

use std::cell::{Cell, RefCell};
use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

/// Logical timestamp in the history.
pub type Moment = u64;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Kind {
    Write,
    /// Leaves the block as if it had never been written.
    Discard,
    Read,
}

/// One operation on one block.
#[derive(Clone, Copy, Hash, Debug)]
pub struct Op {
    pub kind: Kind,
    pub block: u64,
    /// The version written or read; 0 for a block that was never written or was discarded.
    pub version: u64,
    /// Epoch of the attachment that it used.
    pub epoch: u64,
    pub begun: Moment,
    /// None if its outcome is unknown.
    pub ended: Option<Moment>,
}

/// An attachment. Once it is acknowledged (`since`), older attachments cannot write.
#[derive(Clone, Copy, Hash, Debug)]
pub struct Attachment {
    /// Orders attachments; they may be acknowledged in a different order.
    pub epoch: u64,
    pub since: Moment,
}

/// An observation that the volume had this size at some moment between `asked` and `told`.
#[derive(Clone, Copy, Hash, Debug)]
pub struct SizeObservation {
    pub asked: Moment,
    pub told: Moment,
    /// Bytes.
    pub size: u64,
}

/// A snapshot of the volume, taken at some moment between `begun` and `ended`.
#[derive(Clone, Hash, Default, Debug)]
pub struct Snapshot {
    pub begun: Moment,
    /// None if its outcome is unknown and it was not found yet.
    pub ended: Option<Moment>,
    /// Every (block, version) pair that a read of the snapshot returned.
    pub found: BTreeSet<(u64, u64)>,
}

#[derive(Default)]
struct Inner {
    clock: Cell<Moment>,
    versions: Cell<u64>,
    attachments: RefCell<Vec<Attachment>>,
    ops: RefCell<Vec<Op>>,
    observations: RefCell<Vec<SizeObservation>>,
    /// By name.
    snapshots: RefCell<BTreeMap<String, Snapshot>>,
}

/// Shared by all clients of one simulation.
#[derive(Clone, Default)]
pub struct History(Rc<Inner>);

/// An in-flight operation, whose outcome is unknown until `History::end`.
pub struct Pending(usize);

impl History {
    pub fn now(&self) -> Moment {
        self.0.clock.set(self.0.clock.get() + 1);
        self.0.clock.get()
    }

    /// A version that no other write has.
    pub fn next_version(&self) -> u64 {
        self.0.versions.set(self.0.versions.get() + 1);
        self.0.versions.get()
    }

    /// Records that a client's session of `epoch` was opened.
    pub fn attached(&self, epoch: u64) {
        let since = self.now();
        self.0.attachments.borrow_mut().push(Attachment { epoch, since });
    }

    pub fn begin(&self, kind: Kind, block: u64, version: u64, epoch: u64) -> Pending {
        let begun = self.now();
        let mut ops = self.0.ops.borrow_mut();
        ops.push(Op { kind, block, version, epoch, begun, ended: None });
        Pending(ops.len() - 1)
    }

    /// Records an acknowledgement. For a read, `version` is the result.
    pub fn end(&self, pending: &Pending, version: u64) {
        let ended = Some(self.now());
        let op = &mut self.0.ops.borrow_mut()[pending.0];
        (op.version, op.ended) = (version, ended);
    }

    /// Records that the volume was resized to `size`, or seen to have it, since `asked`.
    pub fn sized(&self, asked: Moment, size: u64) {
        let told = self.now();
        self.0.observations.borrow_mut().push(SizeObservation { asked, told, size });
    }

    /// Largest known size of the volume, in bytes.
    pub fn size(&self) -> u64 {
        self.0.observations.borrow().iter().map(|observation| observation.size).max().unwrap_or(0)
    }

    pub fn observations(&self) -> Vec<SizeObservation> {
        self.0.observations.borrow().clone()
    }

    pub fn begin_snapshot(&self, name: &str) -> Moment {
        let begun = self.now();
        let snapshot = Snapshot { begun, ..Snapshot::default() };
        self.0.snapshots.borrow_mut().insert(name.to_owned(), snapshot);
        begun
    }

    /// Records that the snapshot exists. Returns false if it was never begun.
    pub fn end_snapshot(&self, name: &str) -> bool {
        let now = self.now();
        let mut snapshots = self.0.snapshots.borrow_mut();
        let begun = snapshots.get_mut(name);
        begun.map(|snapshot| snapshot.ended.get_or_insert(now)).is_some()
    }

    /// Records a block version read from the snapshot or from a clone of it.
    pub fn found_in(&self, snapshot: &str, block: u64, version: u64) {
        if let Some(snapshot) = self.0.snapshots.borrow_mut().get_mut(snapshot) {
            snapshot.found.insert((block, version));
        }
    }

    pub fn snapshots(&self) -> BTreeMap<String, Snapshot> {
        self.0.snapshots.borrow().clone()
    }

    pub fn ops(&self) -> Vec<Op> {
        self.0.ops.borrow().clone()
    }

    pub fn attachments(&self) -> Vec<Attachment> {
        self.0.attachments.borrow().clone()
    }

    /// Hash of the history, equal for identical runs.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.0.ops.borrow().hash(&mut hasher);
        self.0.attachments.borrow().hash(&mut hasher);
        self.0.observations.borrow().hash(&mut hasher);
        self.0.snapshots.borrow().hash(&mut hasher);
        hasher.finish()
    }
}
