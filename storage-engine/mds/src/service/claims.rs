//! The `MdsClaims` service, which joins the operator's list of claims with the state and the reports.

use std::collections::{BTreeSet, HashMap};

use curve_api::claims::{is_within, split_path};
use curve_api::feature_level::Feature;
use curve_api::proto::mds_claims_server::MdsClaims;
use curve_api::proto::update_path_request::Change;
use curve_api::proto::{
    ClaimDetails, ClaimReport, ClaimedPaths, DescribeClaimsRequest, DirectoryReport, MountSettings,
    MountedPath, NameSnapshotsRequest, NamedSnapshot, Reference, SnapshotNames, UpdatePathRequest,
    UpdatePathResponse, VolumeClaim,
};
use curve_types::{LimitsChange, SessionId, VolumeId};
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::scope::Scope;
use super::{Service, VIEWERS, volume_id};
use crate::log::{self, Empty, WireId, command::Kind, update_path};
use crate::state::{State, Volume};
use crate::view::claims::users;
use crate::view::{ClusterView, moves};

#[tonic::async_trait]
impl MdsClaims for Service {
    async fn describe(
        &self,
        request: Request<DescribeClaimsRequest>,
    ) -> Result<Response<ClaimReport>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        let (claims, snapshots) = (self.0.claims.with_static(), self.0.claims.snapshots());
        let mut report = self.0.with_view(|view| {
            let mut counts = HashMap::new();
            for (.., snapshot) in view.state.volumes.snapshots_after("") {
                *counts.entry(snapshot.volume).or_default() += 1;
            }
            let claims = claims.into_iter().filter_map(|(id, claim)| {
                let volume = view.state.volumes.live(id).ok().filter(|volume| scope.has(volume))?;
                Some(describe(view, (id, volume), claim, counts.get(&id).copied().unwrap_or(0)))
            });
            let snapshots =
                snapshots.into_iter().filter_map(|it| name_snapshot(view.state, &scope, it));
            ClaimReport { claims: claims.collect(), snapshots: snapshots.collect() }
        });
        report.claims.sort_by_cached_key(|it| it.claim.clone().map(|it| (it.namespace, it.name)));
        report.snapshots.sort_by_cached_key(|it| (it.namespace.clone(), it.name.clone()));
        Ok(Response::new(report))
    }

    async fn update_path(
        &self,
        request: Request<UpdatePathRequest>,
    ) -> Result<Response<UpdatePathResponse>, Status> {
        let roles = [Role::Admin, Role::Csi];
        let (_, scope) = self.admit(&request, &roles).await?;
        if !matches!(request.get_ref().change, Some(Change::BackedUpUnixMs(_))) {
            Caller::require(&request, &roles)?;
        }
        let UpdatePathRequest { mut volume, path, request_id, change } = request.into_inner();
        self.confine(&scope, volume.as_mut())?;
        let of_snapshot = |id, volume: &Volume| volume.snapshot().map_or(id, |it| it.volume);
        let id = self.volume(volume.as_ref(), of_snapshot)?;
        let change = change.ok_or_else(|| Status::invalid_argument("the change is missing"))?;
        if let Some(change) = self.plan_update(&scope, id, &path, change) {
            self.require_level_of(
                Feature::ClaimPolicies,
                "limits of file claims and shared snapshots",
            )
            .await?;
            let update = log::UpdatePath { volume_id: id.to_wire(), path, change: Some(change) };
            self.0.mutate(&request_id, Kind::UpdatePath(update)).await?;
        }
        Ok(Response::new(UpdatePathResponse {}))
    }

    async fn name_snapshots(
        &self,
        request: Request<NameSnapshotsRequest>,
    ) -> Result<Response<SnapshotNames>, Status> {
        let (_, scope) = self.admit(&request, &[Role::Admin, Role::Agent]).await?;
        let id = request.into_inner().file_system;
        let is_visible = self.is_in_scope(&scope, volume_id(&id)?);
        let own =
            self.0.claims.snapshots().into_iter().filter(|it| is_visible && it.volume_id == id);
        let named = own
            .filter_map(|it| Some((it.snapshot, it.volume_snapshot.split_once('/')?.1.to_owned())));
        Ok(Response::new(SnapshotNames { by_snapshot: named.collect() }))
    }

    async fn report_directories(
        &self,
        request: Request<DirectoryReport>,
    ) -> Result<Response<ClaimedPaths>, Status> {
        Caller::require(&request, &[Role::Chunkserver])?;
        self.0.leader_term()?;
        let DirectoryReport { file_system, by_path } = request.into_inner();
        let id = volume_id(&file_system)?;
        self.0.soft_state().directories.usage.insert(id, by_path);
        Ok(Response::new(ClaimedPaths { paths: self.0.claims.paths(id) }))
    }
}

impl Service {
    /// `None` if there is nothing to record. Only the paths of claims get a backup's time, so that no
    /// caller can make the state grow without bound.
    fn plan_update(
        &self,
        scope: &Scope,
        id: VolumeId,
        path: &str,
        change: Change,
    ) -> Option<update_path::Change> {
        let state = self.0.state.read();
        let volume = state.volumes.live(id).ok().filter(|volume| scope.has(volume))?;
        match change {
            Change::Limits(limits) => {
                Some(update_path::Change::Limits(LimitsChange::from(limits).into()))
            }
            Change::ReaderNamespace(namespace) => Some(update_path::Change::Reader(namespace)),
            Change::Forget(_) => {
                volume.paths.contains_key(path).then_some(update_path::Change::Forget(Empty {}))
            }
            Change::BackedUpUnixMs(time) => {
                let is_claimed = self.0.claims.paths(id).iter().any(|own| is_within(own, path));
                let is_kept =
                    state.has_feature(Feature::ClaimPolicies) && (path.is_empty() || is_claimed);
                is_kept.then_some(update_path::Change::BackedUpUnixMs(time))
            }
        }
    }

    /// Records the rates of a session's mounts, and returns their claims and their shares of the limits.
    pub(super) fn renew_mounts(
        &self,
        id: VolumeId,
        session: SessionId,
        mounts: &[MountedPath],
    ) -> Vec<MountSettings> {
        self.0.soft_state().directories.on_renewal(session, mounts);
        self.0.with_view(|view| {
            let settings = |MountedPath { path, .. }: &MountedPath| {
                let volume = view.state.volumes.get(&id)?;
                let count = users(view, volume, path).count().max(1);
                let limits = Some(volume.limits_at(path).shared_by(count as u64).into());
                Some(MountSettings { claim: self.0.claims.at(id, path), limits })
            };
            mounts.iter().map(|mount| settings(mount).unwrap_or_default()).collect()
        })
    }
}

/// `snapshots` counts those of a block volume.
fn describe(
    view: ClusterView<'_>,
    (id, volume): (VolumeId, &Volume),
    mut claim: VolumeClaim,
    snapshots: u64,
) -> ClaimDetails {
    let (nodes, rates): (BTreeSet<&str>, Vec<_>) = users(view, volume, &claim.path).unzip();
    let nodes = nodes.into_iter().map(str::to_owned).collect();
    let usage = view.soft_state.directories.usage.get(&id).and_then(|all| all.get(&claim.path));
    let (used, snapshots) = match split_path(&claim.path) {
        _ if !volume.is_file_system() => {
            claim.size = volume.size;
            (None, Some(snapshots))
        }
        (Some(_), _) => {
            claim.size = 0;
            (Some(0), None)
        }
        (None, _) => (usage.and_then(|it| it.bytes), usage.map(|it| it.snapshots)),
    };
    let data = view.state.volumes.data_volume(volume).filter(|_| volume.is_file_system());
    let store = match (data, volume.bucket()) {
        (None, Some(bucket)) => format!("s3://{}", bucket.name),
        _ => {
            view.state.pools[&data.map_or(volume, |id| &view.state.volumes[&id]).pool].name.clone()
        }
    };
    ClaimDetails {
        volume: volume.name.clone(),
        store,
        used,
        snapshots,
        rates: Some(rates.into_iter().sum()),
        nodes,
        backed_up_unix_ms: volume.backed_up_unix_ms(&claim.path, claim.created_unix_ms),
        limits: Some(volume.limits_at(&claim.path).into()),
        pool_move: moves::describe(view, volume),
        claim: Some(claim),
    }
}

fn name_snapshot(state: &State, scope: &Scope, reference: Reference) -> Option<NamedSnapshot> {
    let found = state.volumes.live(VolumeId::from_wire(&reference.volume_id)?).ok();
    let found = found.filter(|volume| scope.has(volume))?;
    let (volume, snapshot) = match found.snapshot() {
        Some(snapshot) => (snapshot.volume_name.clone(), snapshot.name.clone()),
        None => (found.name.clone(), reference.snapshot),
    };
    let (namespace, name) = reference.volume_snapshot.split_once('/')?;
    let (namespace, name) = (namespace.to_owned(), name.to_owned());
    Some(NamedSnapshot { namespace, name, volume, snapshot, is_of_files: found.is_file_system() })
}
