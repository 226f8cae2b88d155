//! A logical unit, which orders the commands of all its sessions, and one session's view of it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use curve_client::BlockDevice;
use curve_types::VolumeId;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use crate::pdu::Pdu;
use crate::scsi::{self, Cdb, Disk, Failure, Reply, Sense};

/// The task attribute ORDERED, in the low bits of a command's flags.
const ORDERED: u8 = 2;

pub struct Lun {
    disk: Disk,
    /// Commands hold this shared, or exclusively if they must be atomic or ordered. Waiters are
    /// served in order.
    commands: RwLock<()>,
    /// Counts from 1, so that a new session gets a unit attention.
    resets: AtomicU64,
    /// By initiator name and ISID.
    sessions: Mutex<HashMap<(String, u64), Weak<Nexus>>>,
    /// Closes all sessions.
    pub(crate) ended: CancellationToken,
}

impl Lun {
    pub fn new(device: Arc<dyn BlockDevice>, id: VolumeId) -> Arc<Self> {
        Arc::new(Self {
            disk: Disk { device, id },
            commands: RwLock::default(),
            resets: AtomicU64::new(1),
            sessions: Mutex::default(),
            ended: CancellationToken::new(),
        })
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.sessions.lock().values().all(|session| session.strong_count() == 0)
    }

    /// Opens a session. It replaces one with the same identity, whose commands have all ended when
    /// this returns (session reinstatement).
    pub(crate) async fn open(self: Arc<Self>, initiator: &str, isid: u64) -> Arc<Nexus> {
        let nexus = Arc::new(Nexus {
            closed: self.ended.child_token(),
            reported_resets: AtomicU64::new(0),
            reported_size: AtomicU64::new(self.disk.device.size()),
            lun: self.clone(),
        });
        {
            let mut sessions = self.sessions.lock();
            sessions.retain(|_, session| session.strong_count() > 0);
            let replaced = sessions.insert((initiator.to_owned(), isid), Arc::downgrade(&nexus));
            replaced.and_then(|old| old.upgrade()).inspect(|old| old.closed.cancel());
        }
        nexus.drain(false).await;
        nexus
    }
}

/// SCSI's I_T nexus: the state that a logical unit keeps for one session.
pub(crate) struct Nexus {
    lun: Arc<Lun>,
    /// No command starts after this.
    pub closed: CancellationToken,
    reported_resets: AtomicU64,
    reported_size: AtomicU64,
}

impl Nexus {
    /// Commands and drains queue in the order of their first polls. `unconstrained` keeps tokio
    /// from deferring that step.
    pub async fn execute(&self, Pdu { header, data }: Pdu) -> Result<Reply, Failure> {
        let cdb = Cdb(header.cdb());
        let _guards = match cdb.is_atomic() || header.flags() & 7 == ORDERED {
            true => (None, Some(unconstrained(self.lun.commands.write()).await)),
            false => (Some(unconstrained(self.lun.commands.read()).await), None),
        };
        if self.closed.is_cancelled() {
            return Err(Failure::Ended);
        }
        if header.lun() != 0 {
            return scsi::execute_without_unit(cdb);
        }
        if cdb.reports_attention()
            && let Some(sense) = self.take_attention()
        {
            return Err(sense.into());
        }
        let result = self.lun.disk.execute(cdb, data).await;
        if matches!(result, Err(Failure::Ended)) {
            self.lun.ended.cancel();
        }
        result
    }

    /// Waits for the running commands of all sessions. False if this session has ended.
    pub async fn drain(&self, reset: bool) -> bool {
        let _exclusive = unconstrained(self.lun.commands.write()).await;
        self.lun.resets.fetch_add(reset.into(), Ordering::Relaxed);
        !self.closed.is_cancelled()
    }

    fn take_attention(&self) -> Option<Sense> {
        let is_new = |reported: &AtomicU64, now| reported.swap(now, Ordering::Relaxed) != now;
        if is_new(&self.reported_resets, self.lun.resets.load(Ordering::Relaxed)) {
            return Some(Sense::RESET);
        }
        is_new(&self.reported_size, self.lun.disk.device.size()).then_some(Sense::CAPACITY_CHANGED)
    }
}
