//! Publications, sessions and fences.
//!
//! A command that raises a volume's epoch or revokes a session returns the epoch. The caller must
//! wait until every copyset enforces both (`Volume::needs_fence`) before it replies to the client.

use curve_types::{Epoch, PoolId, SessionId, VolumeId};

use super::{Volume, Volumes};
use crate::log::{self, answer};
use crate::state::refusal::{Applied, Reason, Refusal, done, validate_name, volume_id};

/// Limit on sessions revoked within one epoch, as happens when a node that shares a volume fails.
/// Copysets keep each in a table of 4096 sessions.
pub(in crate::state) const REVOKED_MAX: u32 = 2000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub epoch: Epoch,
    pub node: String,
    pub read_only: bool,
    pub shared: bool,
    /// Belongs to one of the cluster's own processes, and does not block deletion.
    pub background: bool,
}

impl Session {
    /// Whether the session can coexist with sessions of other nodes.
    pub fn allows_sharing(&self) -> bool {
        self.read_only || self.shared
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Publication {
    pub read_only: bool,
    pub shared: bool,
}

impl Volumes {
    pub(in crate::state) fn publish(&mut self, publish: log::Publish) -> Applied {
        validate_name("node", &publish.node)?;
        let id = volume_id(&publish.volume_id)?;
        self.check_usable(id, publish.read_only)?;
        let volume = self.live_mut(id)?;
        let log::Publish { node, read_only, shared, .. } = publish;
        let wanted = Publication { read_only, shared };
        if let Some(existing) = volume.publications.get(&node) {
            if *existing == wanted {
                return done();
            }
            let message = format!(
                "volume {:?} is published to {node} with read_only {} and shared {}",
                volume.qualified_name(),
                existing.read_only,
                existing.shared
            );
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let allows_sharing =
            |publication: &Publication| publication.read_only || publication.shared;
        if let Some((other, existing)) = volume.publications.iter().next()
            && !(allows_sharing(&wanted) && volume.publications.values().all(allows_sharing))
        {
            let how = if allows_sharing(existing) { "already" } else { "exclusively" };
            let message = format!(
                "volume {:?} is published {how} to {other}: unpublish it there first, or publish \
                 it everywhere as shared or read-only",
                volume.qualified_name()
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        volume.publications.insert(node, wanted);
        done()
    }

    /// Ends the node's sessions; those of other nodes continue. Returns the epoch that must be
    /// enforced before the caller proceeds.
    pub(in crate::state) fn unpublish(&mut self, unpublish: log::Unpublish) -> Applied {
        let volume = self.live_mut(volume_id(&unpublish.volume_id)?)?;
        let node = unpublish.node;
        let open = |session: &Session| node.is_empty() || session.node == node;
        if volume.sessions.values().any(open) && (node.is_empty() || !volume.revoke(&node)) {
            volume.raise_epoch();
        }
        volume.publications.retain(|name, _| !node.is_empty() && *name != node);
        Ok(answer::Kind::Epoch(volume.epoch.0))
    }

    pub(in crate::state) fn open_session(&mut self, open: log::OpenSession) -> Applied {
        validate_name("node", &open.node)?;
        let id = SessionId(self.next_session);
        let volume = volume_id(&open.volume_id)?;
        self.live(volume)?.check_publication(&open)?;
        self.check_usable(volume, open.read_only)?;
        let volume = self.live_mut(volume)?;
        let log::OpenSession { node, read_only, shared, background, .. } = open.clone();
        let allows_sharing = read_only || shared;
        let elsewhere = |session: &&Session| session.node != node;
        let joins = allows_sharing
            && volume.sessions.values().filter(elsewhere).all(Session::allows_sharing);
        if !joins {
            volume.check_displaceable(&open)?;
        }
        if !joins || !volume.revoke(&node) {
            volume.raise_epoch();
        }
        let epoch = volume.epoch;
        let session = Session { epoch, node, read_only, shared, background };
        let replaced = volume.sessions.insert(id, session);
        debug_assert!(replaced.is_none(), "session id {id} was allocated twice");
        self.next_session += 1;
        Ok(answer::Kind::Session(log::OpenedSession { id: id.0, epoch: epoch.0 }))
    }

    /// Succeeds if the session does not exist.
    pub(in crate::state) fn close_session(&mut self, close: log::CloseSession) -> Applied {
        if let Ok(volume) = self.live_mut(volume_id(&close.volume_id)?) {
            volume.sessions.remove(&SessionId(close.session));
        }
        done()
    }

    /// Records that every copyset enforces this epoch and these revocations.
    pub(in crate::state) fn fenced(&mut self, fenced: log::Fenced) -> Applied {
        let volume = self.live_mut(volume_id(&fenced.volume_id)?)?;
        volume.fenced_epoch = volume.fenced_epoch.max(Epoch(fenced.epoch).min(volume.epoch));
        volume.revoking.retain(|session| !fenced.revoked.contains(&session.0));
        volume.is_unsealing &= fenced.seal != volume.seal.0;
        done()
    }

    /// Ends all sessions of a live volume.
    pub(in crate::state) fn end_sessions(&mut self, id: VolumeId) -> Result<(), Refusal> {
        self.live_mut(id).map(Volume::raise_epoch)
    }

    /// Ends the sessions of the nodes that `is_ended` selects. Unless another client has a
    /// session, a new epoch also ends the keys of those that were closed. Background jobs attach again.
    pub(in crate::state) fn end_sessions_of(
        &mut self,
        id: VolumeId,
        is_ended: impl Fn(&str) -> bool,
    ) {
        if self.check_usable(id, true).is_err() {
            return;
        }
        let Ok(volume) = self.live_mut(id) else { return };
        let nodes = volume.sessions.values().map(|session| session.node.clone());
        let nodes: Vec<_> = nodes.filter(|node| is_ended(node)).collect();
        let may_end = |session: &Session| session.background || is_ended(&session.node);
        if volume.sessions.values().all(may_end) || !nodes.iter().all(|node| volume.revoke(node)) {
            volume.raise_epoch();
        }
    }

    /// Has the fences of a pool sent again, because one of its copysets may lack them.
    pub(in crate::state) fn repeat_fences(&mut self, pool: PoolId) {
        for volume in self.by_id.values_mut().filter(|volume| volume.pool == pool) {
            volume.fenced_epoch = Epoch(0);
            volume.is_unsealing = volume.seal.0 > 0 && !volume.seal.is_closed();
        }
    }

    /// Raises the epoch of each volume of a pool that has revoked sessions. The ids of those
    /// sessions are not kept, so only a new epoch excludes them from a copyset that lacks them.
    pub(in crate::state) fn replace_revocations(&mut self, pool: PoolId) {
        let volumes = self.by_id.values_mut();
        volumes.filter(|it| it.pool == pool && it.revoked > 0).for_each(Volume::raise_epoch);
    }
}

impl Volume {
    /// Whether a fence is pending: some copyset may still accept a stale epoch or a revoked
    /// session, or may still be sealed.
    pub fn needs_fence(&self) -> bool {
        let owed = self.fenced_epoch < self.epoch || !self.revoking.is_empty() || self.is_unsealing;
        owed && self.restoring.is_none()
    }

    /// Checks that the volume is neither published nor attached.
    pub(in crate::state) fn check_unused(&self, live_sessions: &[u64]) -> Result<(), Refusal> {
        let name = self.qualified_name();
        if let Some(node) = self.publications.keys().next() {
            let message =
                format!("volume {name:?} is published to {node}: unpublish it there first");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let live = |(id, session): &(&SessionId, &Session)| {
            live_sessions.contains(&id.0) && !session.background
        };
        if let Some((session, Session { node, .. })) = self.sessions.iter().find(live) {
            let message = match self.is_file_system() {
                true => {
                    let name = self.display_name();
                    format!("file system {name:?} is mounted on {node}: unmount it there first")
                }
                false => format!(
                    "volume {name:?} is attached on {node} (session {session}): detach it there first"
                ),
            };
            return Err(Refusal::new(Reason::Precondition, message));
        }
        Ok(())
    }

    /// Ends every session by moving to the next epoch.
    pub(super) fn raise_epoch(&mut self) {
        self.advance_epoch(self.epoch.next_attachment());
    }

    pub(super) fn advance_epoch(&mut self, epoch: Epoch) {
        debug_assert!(epoch > self.epoch, "the epoch of {:?} has wrapped around", self.name);
        self.sessions.clear();
        self.revoking.clear();
        self.revoked = 0;
        self.epoch = epoch;
    }

    /// Revokes the sessions of one node. Returns false and changes nothing if no other node has a
    /// session or `REVOKED_MAX` would be exceeded; the caller must then raise the epoch.
    fn revoke(&mut self, node: &str) -> bool {
        let ends = |(_, session): &(&SessionId, &Session)| session.node == node;
        let ending: Vec<SessionId> = self.sessions.iter().filter(ends).map(|(id, _)| *id).collect();
        let revoked = self.revoked + ending.len() as u32;
        if ending.len() == self.sessions.len() || revoked > REVOKED_MAX {
            return false;
        }
        self.sessions.retain(|id, _| !ending.contains(id));
        self.revoking.extend(ending);
        self.revoked = revoked;
        true
    }

    fn check_publication(&self, open: &log::OpenSession) -> Result<(), Refusal> {
        if open.unpublished_allowed {
            return Ok(());
        }
        let name = self.qualified_name();
        let node = &open.node;
        let message = match self.publications.get(node) {
            None => format!("volume {name:?} is not published to {node}"),
            Some(publication) if publication.read_only && !open.read_only => {
                format!("volume {name:?} is published to {node} read-only: attach it read-only")
            }
            Some(publication) if open.shared && !publication.shared => {
                format!("volume {name:?} is not published to {node} as shared")
            }
            Some(_) => return Ok(()),
        };
        Err(Refusal::new(Reason::Forbidden, message))
    }

    /// A live session on another node blocks the attach, unless it is forced, or the caller needs a
    /// publication and that node has none.
    fn check_displaceable(&self, open: &log::OpenSession) -> Result<(), Refusal> {
        if open.force {
            return Ok(());
        }
        for (id, session) in &self.sessions {
            let Some(live) = open.live.iter().find(|live| live.id == id.0) else { continue };
            let entitled =
                open.unpublished_allowed || self.publications.contains_key(&session.node);
            if session.node != open.node && entitled {
                let message = format!(
                    "volume {:?} is attached on {} (session {id}, last seen {:.1} s ago): detach \
                     it there, or pass --force to fence it",
                    self.qualified_name(),
                    session.node,
                    live.age_ms as f64 / 1000.0
                );
                return Err(Refusal::new(Reason::Precondition, message));
            }
        }
        Ok(())
    }

    pub(super) fn check_session_invariants(&self, next_session: u64) {
        let name = &self.name;
        assert!(self.fenced_epoch <= self.epoch, "{name:?} is fenced beyond its epoch");
        let is_counted = self.revoking.len() <= self.revoked as usize;
        assert!(is_counted && self.revoked <= REVOKED_MAX, "{name:?} miscounts its revocations");
        let is_usable = !self.deleting && self.restoring.is_none();
        for (id, session) in &self.sessions {
            assert!(is_usable, "{name:?} has session {id} during a deletion or restore");
            assert!(id.0 < next_session, "session id {id} will be allocated again");
            assert_eq!(session.epoch, self.epoch, "session {id} has outlived its epoch");
            assert!(!self.revoking.contains(id), "session {id} is both open and revoked");
            let is_sole = self.sessions.len() == 1;
            assert!(is_sole || session.allows_sharing(), "exclusive session {id} is not alone");
            let writes_snapshot = self.snapshot().is_some() && !session.read_only;
            assert!(!writes_snapshot, "session {id} can write snapshot {name:?}");
        }
    }
}
