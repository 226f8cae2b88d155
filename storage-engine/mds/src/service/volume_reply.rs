//! Describes volumes and their sessions in replies.

use bytes::Bytes;
use curve_api::proto;
use curve_types::{SessionId, VolumeId};

use crate::log::WireId;
use crate::state::{Session, Volume};
use crate::view::{ClusterView, SESSION_LEASE, local_volumes, moves};

/// Largest page of a list reply.
const LIST_MAX: u32 = 1000;

/// Page size for a requested limit; 0 means the maximum.
pub(super) fn page_limit(request: u32) -> usize {
    if request == 0 { LIST_MAX as usize } else { request.min(LIST_MAX) as usize }
}

pub(super) fn volume_to_proto(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
) -> proto::Volume {
    let session = |(session, open): (&SessionId, &Session)| {
        let age_ms = view.soft_state.session_age(*session, view.now).as_millis() as u64;
        let rates = view.soft_state.rates(*session, view.now);
        proto::Session { rates, ..session_without_key(id, volume, *session, open, age_ms) }
    };
    let present_limits = |id| Some(view.state.volumes.get(id)?.limits);
    let without_path =
        |origin: &proto::Origin| proto::Origin { path: String::new(), ..origin.clone() };
    proto::Volume {
        origins: volume.origins.iter().map(without_path).collect(),
        id: id.to_wire(),
        name: volume.qualified_name().into_owned(),
        pool: volume.pool.0,
        pool_name: view.state.pools[&volume.pool].name.clone(),
        size: volume.size,
        epoch: volume.epoch.0,
        sessions: volume.sessions.iter().map(session).collect(),
        published_nodes: volume.publications.keys().cloned().collect(),
        created_unix_ms: volume.created_unix_ms,
        deleting: volume.deleting,
        tenant: volume.tenant.clone(),
        master_key: volume.master_key(),
        limits: Some(volume.limits.into()),
        stripe_unit: volume.stripe_unit.into(),
        snapshot: volume.snapshot().map(|snapshot| proto::SnapshotInfo {
            volume_id: snapshot.volume.to_wire(),
            volume_name: snapshot.volume_name.clone(),
            name: snapshot.name.clone(),
            ready: snapshot.ready,
            limits: snapshot.limits.or_else(|| present_limits(&snapshot.volume)).map(Into::into),
        }),
        local: local_volumes::placement(view, volume),
        pool_move: moves::describe(view, volume),
        moves: volume.moves,
        source_id: volume.source().map(VolumeId::to_wire).unwrap_or_default(),
    }
}

pub(super) fn session_without_key(
    volume_id: VolumeId,
    volume: &Volume,
    id: SessionId,
    session: &Session,
    age_ms: u64,
) -> proto::Session {
    proto::Session {
        id: id.0,
        epoch: session.epoch.0,
        key: Bytes::new(),
        node: session.node.clone(),
        volume_id: volume_id.to_wire(),
        size: volume.size,
        pool: volume.route(),
        lease_ms: SESSION_LEASE.as_millis() as u64,
        read_only: session.read_only,
        last_seen_ms: age_ms,
        limits: Some(volume.limits.into()),
        stripe_unit: volume.stripe_unit.into(),
        cluster_id: Bytes::new(),
        rates: None,
        feature_level: 0,
        claim: None,
        near: None,
        tenant_rates: None,
        key_ticket: None,
        location: location(volume),
    }
}

/// `None` unless the volume has moved to another pool.
pub(super) fn location(volume: &Volume) -> Option<proto::Location> {
    let stored_as = volume.stored_as?.to_wire();
    Some(proto::Location { moves: volume.moves, pool: volume.route(), stored_as })
}
