//! The leader's part in the few mutations that depend on its memory: recalls, locks and timeouts.
//! It either answers such a mutation itself, or adds its decision before the mutation is logged.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use curve_api::file::mutation::{Failure, Kind, Mutation, Response};
use curve_api::file::{Conflict, now_ns};
use curve_api::proto::{Expired, LockFile};
use curve_diskserver::leader;
use curve_raft::{GroupHandle, in_thread};
use curve_types::planted::{self, Bug};
use curve_types::{ChunkKey, Ino, SessionId};
use curve_wire::chunk::ChunkError;
use tokio::time::{Instant, sleep};

use crate::Errno;
use crate::leader::closing_locks::APPLIED_WITHIN;
use crate::leader::timeouts::Expiring;
use crate::ops::data::blocks::EXPIRE_BATCH;
use crate::ops::delegation::owner;
use crate::ops::file_locks;
use crate::record::access::Abort;
use crate::replica::Replica;
use crate::service::{observe_outcome, read_failed};

/// Reservations that the collector ends at a time, which writes up to 2,048 records.
const RESERVATIONS_MAX: usize = 32;
/// The same for grants, each of which changes one record and its quotas.
const GRANTS_MAX: usize = 1024;
/// About the time for one commit.
const CLOSING_POLL: Duration = Duration::from_millis(2);

/// The leader of a partition, and the session whose mutation it has received.
pub struct Preflight<'a> {
    pub group: &'a GroupHandle,
    pub replica: &'a Replica,
    pub partition: ChunkKey,
    pub session: SessionId,
    pub feature_level: u32,
}

/// The result of recalling a directory's delegation.
enum Recall {
    /// The directory is not delegated, or is delegated to the requester.
    NotNeeded,
    /// The owner has been asked to return it.
    Pending,
    /// The delegation can be revoked from this session.
    Unresponsive(SessionId),
}

/// Waits while the lock that conflicts with a request is probably being released.
pub async fn wait_for_closing_locks(
    replica: &Replica,
    partition: ChunkKey,
    session: SessionId,
    request: &LockFile,
) {
    let is_blocker_closing = || {
        let records = replica.table().partition(partition.volume, partition.index.0 as u16);
        let silence = |holder| replica.lock_silence(SessionId(holder));
        // The request itself meets any error again.
        let found = file_locks::conflicting_lock(&records.for_session(session), request, silence);
        found.ok().flatten().is_some_and(|(lock, holder)| {
            replica.closing_locks.lock().is_closing(Instant::now(), SessionId(holder), &lock)
        })
    };
    if !replica.closing_locks.lock().has_file(request.ino) {
        return;
    }
    let deadline = Instant::now() + APPLIED_WITHIN;
    while Instant::now() < deadline && is_blocker_closing() {
        sleep(CLOSING_POLL).await;
    }
}

impl Preflight<'_> {
    /// Returns either the response, or the mutation to log, with its time.
    pub async fn run(
        &self,
        mut mutation: Mutation,
    ) -> Result<ControlFlow<Response, Mutation>, ChunkError> {
        let Self { group, replica, partition, session, .. } = *self;
        let mut expired = None;
        match mutation.kind {
            Kind::EndSession => {
                replica.orphan_reports.lock().on_idle(partition, session);
                replica.lock_keepalives.lock().on_end(session);
            }
            // A mount may end only its own delegations.
            Kind::RevokeDelegation(ino, _) => mutation.kind = Kind::ReturnDelegation(ino),
            Kind::Recall(ino) if group.watch().borrow().is_leader => {
                match self.recall(ino).await.map_err(|error| read_failed(group.id(), &error))? {
                    Recall::NotNeeded => {
                        return Ok(ControlFlow::Break(Response::applied(Vec::new(), ())));
                    }
                    Recall::Pending => {
                        let conflict = Failure::Conflict(Conflict::Delegated(ino));
                        return Ok(ControlFlow::Break(Response::failed(conflict)));
                    }
                    Recall::Unresponsive(owner) => {
                        tracing::info!(
                            copyset = %group.id(), %ino, revoked = %owner,
                            "revoking the delegation of an unresponsive mount"
                        );
                        mutation.kind = Kind::RevokeDelegation(ino, owner);
                    }
                }
            }
            // The owner is alive, even if the mutation is refused.
            Kind::Delegate(ino) => replica.leases.extend_recall(session, ino),
            Kind::KeepLocks => replica.lock_keepalives.lock().on_keepalive(Instant::now(), session),
            Kind::Lock(_) if planted::has(Bug::BreakLocksByWallClock) => {}
            Kind::Lock(lock) => {
                let (decision, refusal) = self.try_lock(&lock).await?;
                // The state machine answers the later steps of a two-phase commit.
                if let Some(errno) = refusal.filter(|_| mutation.intent.is_none()) {
                    let refused = Response::failed(Failure::Refused(errno.0));
                    let request_id = mutation.request_id;
                    return Ok(ControlFlow::Break(Response { request_id, ..refused }));
                }
                expired = Some(decision);
            }
            Kind::ReserveBlocks(_) => {
                expired = Some(self.expired(Expiring::Reservation, EXPIRE_BATCH)?)
            }
            Kind::ExpireReservations => {
                expired = Some(self.expired(Expiring::Reservation, RESERVATIONS_MAX)?)
            }
            Kind::ExpireGrants => expired = Some(self.expired(Expiring::Grant, GRANTS_MAX)?),
            _ => {}
        }
        // The clocks of mounts are less reliable than the server's.
        mutation.now_ns = now_ns();
        mutation.expired = expired;
        Ok(ControlFlow::Continue(mutation))
    }

    fn number(&self) -> Result<u16, ChunkError> {
        u16::try_from(self.partition.index.0).map_err(|_| ChunkError::BadRequest)
    }

    fn expired(&self, kind: Expiring, count_max: usize) -> Result<Expired, ChunkError> {
        let set = (self.partition.volume, self.number()?, kind);
        let records = self.replica.record_ages.lock().take_expired(set, count_max);
        Ok(Expired { records, ..Expired::default() })
    }

    /// Returns the sessions whose locks the request may break, and the error if it needs more.
    async fn try_lock(&self, request: &LockFile) -> Result<(Expired, Option<Errno>), ChunkError> {
        let Self { group, replica, session, .. } = *self;
        replica.lock_keepalives.lock().on_keepalive(Instant::now(), session);
        replica.closing_locks.lock().on_request(Instant::now(), session, request);
        if !request.release {
            wait_for_closing_locks(replica, self.partition, session, request).await;
        }
        // Also keeps the request out of the log during an outage, where it would precede keep-alives.
        observe_outcome(group, replica, leader::barrier(group).await)?;
        let records = replica.table().partition(self.partition.volume, self.number()?);
        let silence = |holder| replica.lock_silence(SessionId(holder));
        match file_locks::try_set(
            &records.for_session(session),
            request,
            self.feature_level,
            silence,
        ) {
            Err(Abort::Read(error)) => Err(read_failed(group.id(), &error)),
            // The state machine reports any other refusal.
            tried => Ok(tried.unwrap_or_default()),
        }
    }

    async fn recall(&self, directory: Ino) -> io::Result<Recall> {
        self.replica.observe_term(self.group, false)?;
        let Ok(number) = self.number() else { return Ok(Recall::NotNeeded) };
        let volume = self.partition.volume;
        let table = self.replica.table();
        let found = in_thread(move || {
            let owner = owner(&table.partition(volume, number), directory)?;
            Ok(owner.map(|owner| (owner, table.has_session(volume, owner))))
        });
        match found.await {
            Err(Abort::Read(error)) => Err(error),
            Ok(Some((owner, is_known))) if owner != self.session => {
                let is_unresponsive = !is_known || !self.replica.leases.recall(owner, directory);
                Ok(if is_unresponsive { Recall::Unresponsive(owner) } else { Recall::Pending })
            }
            _ => Ok(Recall::NotNeeded),
        }
    }
}
