//! The state of a copyset's replica that its state machine shares with request handlers and
//! background tasks, and the list of a device's replicas. `digest` is the replica's part in a scrub,
//! and `repair` its part in rebuilding a damaged table.

pub mod digest;
pub mod repair;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use curve_diskserver::CopysetState;
use curve_raft::{GroupHandle, Leadership};
use curve_types::SessionId;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use self::digest::DigestSlot;
use self::repair::Repair;
use crate::leader::closing_locks::ClosingLocks;
use crate::leader::deadlocks::WaitGraph;
use crate::leader::delegations::Delegations;
use crate::leader::fetch_claims::FetchClaims;
use crate::leader::growth::Growth;
use crate::leader::leases::Leases;
use crate::leader::orphan_reports::OrphanReports;
use crate::leader::timeouts::{LockKeepalives, RecordAges};
use crate::table::Table;

/// State shared between the state machine and the request handlers.
#[derive(Clone)]
pub struct Replica {
    pub state: Arc<RwLock<CopysetState>>,
    pub leases: Arc<Leases>,
    pub orphan_reports: Arc<Mutex<OrphanReports>>,
    pub lock_keepalives: Arc<Mutex<LockKeepalives>>,
    pub record_ages: Arc<Mutex<RecordAges>>,
    pub lock_waits: Arc<Mutex<WaitGraph>>,
    pub closing_locks: Arc<Mutex<ClosingLocks>>,
    pub fetch_claims: Arc<Mutex<FetchClaims>>,
    pub growth: Arc<Mutex<Growth>>,
    pub delegations: Arc<Delegations>,
    pub digest: Arc<Mutex<DigestSlot>>,
    pub repair: Arc<Repair>,
    /// Held while a command, a snapshot or a repair changes or replaces the table.
    pub changing: Arc<Mutex<()>>,
    table: Arc<RwLock<Table>>,
    written: Arc<AtomicU64>,
}

impl Replica {
    pub fn new(state: CopysetState, table: Table, written: u64) -> Self {
        let (state, table) = (Arc::new(RwLock::new(state)), Arc::new(RwLock::new(table)));
        Self {
            state,
            leases: Arc::default(),
            orphan_reports: Arc::default(),
            lock_keepalives: Arc::default(),
            record_ages: Arc::default(),
            lock_waits: Arc::default(),
            closing_locks: Arc::default(),
            fetch_claims: Arc::default(),
            growth: Arc::default(),
            delegations: Arc::default(),
            digest: Arc::default(),
            repair: Arc::default(),
            changing: Arc::default(),
            table,
            written: Arc::new(written.into()),
        }
    }

    pub fn table(&self) -> Table {
        self.table.read().clone()
    }

    /// The caller holds `changing`.
    pub fn set_table(&self, table: Table, written: u64) {
        self.delegations.reset(false);
        *self.table.write() = table;
        self.written.store(written, Ordering::Release);
    }

    /// The applied index of the table, or the one that it would have without damage.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Call it after changing the table. A new index is in the memtable, and so always readable.
    pub fn note_written(&self, table: &Table) {
        if let Ok(applied) = table.applied() {
            self.written.store(applied, Ordering::Release);
        }
    }

    /// How long a session could have sent this leader a keep-alive for its locks, and has not.
    pub fn lock_silence(&self, session: SessionId) -> Duration {
        let serving_since = self.leases.serving_since();
        self.lock_keepalives.lock().silence(Instant::now(), serving_since, session)
    }

    /// Updates the lease state for the current term. Call it before acting as leader, and with
    /// `has_led` before replying: the replica has led then, even if the leadership watch lags.
    pub fn observe_term(&self, group: &GroupHandle, has_led: bool) -> io::Result<()> {
        let Leadership { term, is_leader, .. } = *group.watch().borrow();
        let applied = || self.table().applied();
        match is_leader {
            true => self.leases.observe_term(term, true, applied),
            false if has_led => self.leases.observe_term(group.term(), false, applied),
            false => Ok(()),
        }
    }
}

/// The replicas on this device, for the request handlers.
pub type Replicas = curve_diskserver::Replicas<Replica>;
