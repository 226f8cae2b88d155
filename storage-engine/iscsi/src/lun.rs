//! A logical unit, which orders the commands of all its sessions, and one session's view of it.
//!
//! A write that was delayed on a dead connection must not overwrite what the initiator has written
//! since in another session. Session reinstatement covers only a login with the same ISID: libiscsi
//! draws a new one, and multipath changes to a session that is already open. So if another session
//! may have taken over, a write starts only after its initiator has answered a ping.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_client::BlockDevice;
use curve_types::VolumeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::task::unconstrained;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::pdu::Pdu;
use crate::scsi::{self, Cdb, Disk, Failure, Reply, Sense};

/// The task attribute ORDERED, in the low bits of a command's flags.
const ORDERED: u8 = 2;
/// How long an answered ping is valid while other sessions are open. Linux waits at least 5 s
/// before it retries a command on another path.
const LIVENESS_PERIOD: Duration = Duration::from_secs(2);

pub struct Lun {
    disk: Disk,
    /// Commands hold this shared, or exclusively if they must be atomic or ordered. Waiters are
    /// served in order.
    commands: RwLock<()>,
    /// Counts from 1, so that a new session gets a unit attention.
    resets: AtomicU64,
    /// Changes only while `sessions` is locked.
    logins: AtomicU64,
    /// By initiator name and ISID.
    sessions: Mutex<Sessions>,
    /// Closes all sessions.
    pub(crate) ended: CancellationToken,
}

type Sessions = HashMap<(String, u64), Weak<Nexus>>;
type Guard<'a> = (Option<RwLockReadGuard<'a, ()>>, Option<RwLockWriteGuard<'a, ()>>);

/// Evidence that the initiator still used its session at some moment. A later login voids it.
#[derive(Clone, Copy)]
struct Liveness {
    logins: u64,
    /// `None` if no other session was open.
    expires: Option<Instant>,
}

impl Lun {
    pub fn new(device: Arc<dyn BlockDevice>, id: VolumeId) -> Arc<Self> {
        Arc::new(Self {
            disk: Disk { device, id },
            commands: RwLock::default(),
            resets: AtomicU64::new(1),
            logins: AtomicU64::new(0),
            sessions: Mutex::default(),
            ended: CancellationToken::new(),
        })
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.sessions.lock().values().all(|session| session.strong_count() == 0)
    }

    /// Opens a session. It replaces one with the same identity (session reinstatement). The commands
    /// that any session has started have ended when this returns.
    pub(crate) async fn open(self: Arc<Self>, initiator: &str, isid: u64) -> Arc<Nexus> {
        let identity = (initiator.to_owned(), isid);
        let nexus = {
            let mut sessions = self.sessions.lock();
            let replaced = sessions.insert(identity.clone(), Weak::new());
            replaced.and_then(|old| old.upgrade()).inspect(|old| old.closed.cancel());
            sessions.retain(|_, session| session.strong_count() > 0);
            self.logins.fetch_add(1, Ordering::SeqCst);
            let nexus = Arc::new(Nexus {
                closed: self.ended.child_token(),
                queue: tokio::sync::Mutex::new(self.liveness(sessions.len())),
                ping_wanted: Notify::new(),
                ping_answered: Notify::new(),
                reported_resets: AtomicU64::new(0),
                reported_size: AtomicU64::new(self.disk.device.size()),
                lun: self.clone(),
            });
            sessions.insert(identity, Arc::downgrade(&nexus));
            nexus
        };
        nexus.drain(false).await;
        nexus
    }

    /// The caller has locked `sessions`.
    fn liveness(&self, other_sessions: usize) -> Liveness {
        let expires = (other_sessions > 0).then(|| Instant::now() + LIVENESS_PERIOD);
        Liveness { logins: self.logins.load(Ordering::SeqCst), expires }
    }

    fn accepts(&self, liveness: Liveness) -> bool {
        liveness.logins == self.logins.load(Ordering::SeqCst)
            && liveness.expires.is_none_or(|expires| Instant::now() < expires)
    }

    async fn lock(&self, is_exclusive: bool) -> Guard<'_> {
        match is_exclusive {
            true => (None, Some(unconstrained(self.commands.write()).await)),
            false => (Some(unconstrained(self.commands.read()).await), None),
        }
    }
}

/// SCSI's I_T nexus: the state that a logical unit keeps for one session.
pub(crate) struct Nexus {
    lun: Arc<Lun>,
    /// No command starts after this.
    pub closed: CancellationToken,
    /// Held by the command that starts next, so that none overtakes one that waits for a ping.
    queue: tokio::sync::Mutex<Liveness>,
    /// The connection sends one ping for each notification, and reports its answer.
    pub ping_wanted: Notify,
    pub ping_answered: Notify,
    reported_resets: AtomicU64,
    reported_size: AtomicU64,
}

impl Nexus {
    pub fn resets(&self) -> u64 {
        self.lun.resets.load(Ordering::Relaxed)
    }

    /// `resets` is their count when the command arrived. A later reset aborts the command.
    pub async fn execute(&self, Pdu { header, data }: Pdu, resets: u64) -> Result<Reply, Failure> {
        let cdb = Cdb(header.cdb());
        let is_exclusive = cdb.is_atomic() || header.flags() & 7 == ORDERED;
        let _guard = self.start(is_exclusive, cdb.modifies()).await.ok_or(Failure::Ended)?;
        if header.lun() != 0 {
            return scsi::execute_without_unit(cdb);
        }
        if cdb.reports_attention() {
            let aborted = (resets != self.resets()).then_some(Sense::RESET);
            if let Some(sense) = self.take_attention().or(aborted) {
                return Err(sense.into());
            }
        }
        let result = self.lun.disk.execute(cdb, data).await;
        if matches!(result, Err(Failure::Ended)) {
            self.lun.ended.cancel();
        }
        result
    }

    /// Waits for the running commands of all sessions. False if this session has ended.
    pub async fn drain(&self, reset: bool) -> bool {
        let Some(_exclusive) = self.start(true, false).await else { return false };
        self.lun.resets.fetch_add(reset.into(), Ordering::Relaxed);
        true
    }

    /// `None` if the session has ended. Commands and drains queue in the order of their first
    /// polls. `unconstrained` keeps tokio from deferring that step.
    async fn start(&self, is_exclusive: bool, needs_liveness: bool) -> Option<Guard<'_>> {
        let turn = async {
            let mut liveness = unconstrained(self.queue.lock()).await;
            loop {
                let guard = self.lun.lock(is_exclusive).await;
                if !needs_liveness || self.lun.accepts(*liveness) {
                    return guard;
                }
                // A dead session must not hold up the others.
                drop(guard);
                *liveness = self.ping().await;
            }
        };
        self.closed.run_until_cancelled(turn).await.filter(|_| !self.closed.is_cancelled())
    }

    /// The evidence dates from the request, because the answer can be delayed too.
    async fn ping(&self) -> Liveness {
        let liveness = {
            let sessions = self.lun.sessions.lock();
            let open = sessions.values().filter(|session| session.strong_count() > 0).count();
            self.lun.liveness(open.saturating_sub(1))
        };
        self.ping_wanted.notify_one();
        self.ping_answered.notified().await;
        liveness
    }

    fn take_attention(&self) -> Option<Sense> {
        let is_new = |reported: &AtomicU64, now| reported.swap(now, Ordering::Relaxed) != now;
        if is_new(&self.reported_resets, self.resets()) {
            return Some(Sense::RESET);
        }
        is_new(&self.reported_size, self.lun.disk.device.size()).then_some(Sense::CAPACITY_CHANGED)
    }
}
