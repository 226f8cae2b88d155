//! What the programs of all nodes know together, and which failures the documentation allows.

use std::cell::{Cell, OnceCell, RefCell};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use curve_fs::FsError;
use curve_testbed::{network, os};
use curve_types::Ino;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::appends::Log;
use super::bucket::Bucket;
use super::faults::CLOCKS_STEPPED;
use super::features::Features;
use super::locks::Counter;
use super::mount::{Mount, Status};
use super::project::Projects;
use super::races::Races;
use super::ranges::Ranges;
use super::replacements::Versions;
use super::scratch::Scratch;
use super::unmounts::Unmounts;
use crate::faults::CLOCK_JUMPED;
use crate::tally::Tally;

pub const FILE_SYSTEM: &str = "files";

pub const REVOKED: &str = "delegations revoked";
pub const RESENT: &str = "calls resent";
pub const ACROSS_PARTITIONS: &str = "names across partitions";
pub const ORPHAN_READS: &str = "reads of unlinked files";
pub const SHARED_COPIES: &str = "copies that share blocks";
pub const REFUSED: &str = "calls refused for space";
pub const RECOVERED: &str = "trees checked after a loss";
pub const RESTORED: &str = "files restored from the trash";
pub const INTERRUPTED: &str = "calls interrupted";
pub const DEADLOCKS: &str = "deadlocks broken";
pub const PASSES: &str = "passes of imports checked";
pub const POOL_FULL: &str = "pool full";
/// A run of many seeds must reach each of these.
pub const KINDS: [&str; 12] = [
    PASSES,
    DEADLOCKS,
    REVOKED,
    RESENT,
    INTERRUPTED,
    POOL_FULL,
    ACROSS_PARTITIONS,
    ORPHAN_READS,
    SHARED_COPIES,
    REFUSED,
    RECOVERED,
    RESTORED,
];

/// A revocation takes effect after it is logged, and a call begins before it has changed anything.
const REVOCATION_MARGIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Creating,
    Working,
    Unmounting,
    Checking,
    Finished,
}

pub struct World {
    pub features: Features,
    pub tally: Tally,
    pub bucket: Bucket,
    pub phase: Cell<Phase>,
    /// During a long outage the programs pause longer, which saves CPU time.
    pub is_slow: Cell<bool>,
    /// A disk has been full, so writes may be refused from now on.
    pub has_been_full: Cell<bool>,
    /// The admin asks for all clocks to jump ahead, so that all garbage is due.
    pub wants_aging: Cell<bool>,
    /// Asks for a step of the wall clocks beyond the timeout of orphans.
    pub wants_clock_step: Cell<bool>,
    /// The admin asks for the lifetime of a block reservation to pass on the metaservers.
    pub wants_expiry: Cell<bool>,
    /// No node is mounted, and the admin runs the collector.
    pub is_collecting: Cell<bool>,
    /// Why the admin's current step has not ended yet.
    pub awaited: RefCell<String>,
    pub workloads: OnceCell<Workloads>,
    rng: RefCell<StdRng>,
    calls: RefCell<DefaultHasher>,
}

/// The files that the programs work on, and what they should contain.
pub struct Workloads {
    pub projects: Projects,
    pub log: Log,
    pub counter: Counter,
    pub races: Races,
    pub ranges: Ranges,
    pub versions: Versions,
    pub scratch: Scratch,
    pub unmounts: Unmounts,
    /// The directories with a quota.
    pub quotas: Vec<Ino>,
}

impl World {
    pub fn new(seed: u64, tally: Tally) -> Rc<Self> {
        let mut rng = StdRng::seed_from_u64(!seed);
        Rc::new(Self {
            features: Features::draw(&mut rng),
            tally,
            bucket: Bucket::new(StdRng::from_rng(&mut rng)),
            phase: Cell::new(Phase::Creating),
            is_slow: Cell::new(false),
            has_been_full: Cell::new(false),
            wants_aging: Cell::new(false),
            wants_clock_step: Cell::new(false),
            wants_expiry: Cell::new(false),
            is_collecting: Cell::new(false),
            awaited: RefCell::default(),
            workloads: OnceCell::new(),
            rng: RefCell::new(rng),
            calls: RefCell::default(),
        })
    }

    pub fn enter(&self, phase: Phase) {
        tracing::info!(?phase, at = ?network::now(), cpu_time = ?os::cpu_time(), "next phase");
        self.phase.set(phase);
    }

    pub fn workloads(&self) -> &Workloads {
        self.workloads.get().expect("the admin has created the files")
    }

    pub fn new_rng(&self) -> StdRng {
        StdRng::from_rng(&mut self.rng.borrow_mut())
    }

    pub fn has_violation(&self) -> bool {
        self.tally.has_violation()
    }

    /// Adds the end of a call to the digest.
    pub fn record_call(&self, number: u64) {
        (network::host(), network::now(), number).hash(&mut *self.calls.borrow_mut());
        self.tally.count("calls");
    }

    /// Covers all calls, and the time at which the run has ended.
    pub fn digest(&self) -> u64 {
        let mut hasher = self.calls.borrow().clone();
        network::now().hash(&mut hasher);
        hasher.finish()
    }

    pub fn has_clock_jumped(&self) -> bool {
        self.tally.counted(CLOCK_JUMPED) + self.tally.counted(CLOCKS_STEPPED) > 0
    }

    pub fn revocations(&self) -> u64 {
        REVOCATIONS.get().0
    }

    /// Whether a metaserver has revoked any mount's delegation since `time`.
    pub fn has_revoked_since(&self, time: Duration) -> bool {
        let (count, last) = REVOCATIONS.get();
        count > 0 && last + REVOCATION_MARGIN >= time
    }

    /// Whether all mounts must see what `mount` has changed since `time`, though it has not synced.
    pub fn is_visible(&self, mount: &Mount, time: Duration) -> bool {
        match mount.status() {
            Status::Unmounted => true,
            Status::Mounted => !self.has_revoked_since(time) && !mount.may_be_fenced.get(),
            Status::Failed | Status::Fenced => false,
        }
    }

    /// Whether the documentation allows a call to fail with this error.
    pub fn allows(&self, mount: &Mount, error: &anyhow::Error) -> bool {
        let Some(error) = error.downcast_ref::<FsError>() else { return false };
        let is_full = matches!(
            error,
            FsError::Refused(libc::ENOSPC) | FsError::Block(curve_client::BlockError::NoSpace)
        );
        if is_full && self.has_been_full.get() {
            self.tally.count(REFUSED);
            return true;
        }
        mount.may_be_fenced.get()
            || matches!(error, FsError::Refused(libc::EIO)) && self.allows_loss(mount)
    }

    /// Whether a mount may report that it has lost an acknowledged change.
    pub fn allows_loss(&self, mount: &Mount) -> bool {
        mount.may_be_fenced.get() || mount.may_conflict.get() && self.has_revoked_since(mount.since)
    }

    /// Records a violation, unless the error is allowed.
    pub fn judge(&self, workload: &str, mount: &Mount, result: anyhow::Result<()>) {
        match result {
            Err(error) if !self.allows(mount, &error) => {
                self.tally.violate(format!("{workload}: {}: {error:#}", mount.node));
            }
            Err(error) => tracing::info!(workload, "allowed failure: {error:#}"),
            Ok(()) => {}
        }
    }
}

/// The data that belongs to `id`. It begins with the mark by which bit rot finds data on a disk.
pub fn pattern(id: u64, len: usize) -> Bytes {
    let mut data = vec![0; len.next_multiple_of(8).max(4096)];
    StdRng::seed_from_u64(id).fill_bytes(&mut data);
    if len >= 4096 {
        data[..8].copy_from_slice(b"CURVEPAT");
    }
    data.truncate(len);
    data.into()
}

thread_local! {
    /// How many delegations the metaservers have revoked, and when the last one.
    static REVOCATIONS: Cell<(u64, Duration)> = const { Cell::new((0, Duration::ZERO)) };
}

struct Revocations;

impl<S: Subscriber> Layer<S> for Revocations {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        REVOCATIONS.set((REVOCATIONS.get().0 + 1, network::now()));
    }
}

/// Learns from the metaservers' log when they revoke a delegation. Only after that may a mount miss
/// the changes of another one that is still running.
pub fn revocations<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let is_revocation = |event: &Metadata<'_>| {
        event.target().starts_with("curve_metaserver") && event.fields().field("revoked").is_some()
    };
    Revocations.with_filter(filter_fn(is_revocation))
}
