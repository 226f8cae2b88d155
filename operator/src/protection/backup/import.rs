//! Controller of `CurveImport`: hands the import to the MDS, reports its progress, and gives the claims
//! that name it as their data source its newest snapshot. The pure logic is in `plan`.

mod plan;

use std::time::Duration;

use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{FileSystem, Import};
use curve_types::{ANNOTATION_CLONE_OF, HANDLE_VERSION, VolumeId};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

use super::staging::{self, Step};
use super::{BackupError, FINALIZER, job};
use crate::api::{ApiError, Target};
use crate::cluster::find_target;
use crate::context::Context;
use crate::context::readiness::Readiness;
use crate::crd::{CurveCluster, CurveFileSystem, CurveImport, CurveImportStatus, Phase};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::patch::ensure_finalizer;
use crate::kubernetes::request::{at, read_cluster};

/// Bounds the delay of new keys, and of the status after a scheduled pass.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(15);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(1);

/// The file system of an import.
struct Place {
    cluster: CurveCluster,
    target: Target,
    file_system: FileSystem,
}

pub async fn reconcile(import: &CurveImport, context: &Context) -> Result<Action, BackupError> {
    let client = &context.client;
    let namespace = import.namespace().unwrap_or_default();
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    let mut pending = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
    pending.retain(|claim| {
        staging::source_of::<CurveImport>(claim) == import.metadata.name.as_deref()
            && claim.metadata.deletion_timestamp.is_none()
            && !is_bound(claim)
    });
    let mut status = import.status.clone().unwrap_or_default();
    let result = if import.metadata.deletion_timestamp.is_some() {
        let Err(error) = finalize(import, &pending, context).await else {
            return Ok(Action::await_change());
        };
        Err(error)
    } else {
        ensure_finalizer(client, import, FINALIZER, true).await.map_err(at("set the finalizer"))?;
        staging::delete_unneeded(client, import, &Vec::from_iter(&pending)).await?;
        converge(import, &mut status, &pending, context).await
    };
    let is_running = result.as_ref().is_ok_and(|readiness| readiness.phase == Phase::Pending);
    let readiness = result.unwrap_or_else(|error| Readiness::of_error(&error));
    let report = readiness.report(status, import.metadata.generation, Timestamp::now());
    report.write(import, import.status.as_ref(), context).await?;
    let is_busy = is_running || (!pending.is_empty() && !report.status.snapshot.is_empty());
    Ok(Action::requeue(if is_busy { REQUEUE_INTERVAL_SHORT } else { REQUEUE_INTERVAL }))
}

async fn find(import: &CurveImport, context: &Context) -> Result<Place, BackupError> {
    // A CurveFileSystem may be deleted while its file system is retained.
    let recorded =
        import.status.as_ref().and_then(|it| Some((it.file_system.split_once('/')?, &it.cluster)));
    let (namespace, name, cluster) = match recorded {
        Some(((namespace, name), cluster)) => {
            (namespace.to_owned(), name.to_owned(), cluster.clone())
        }
        None => {
            let all = Api::<CurveFileSystem>::all(context.client.clone());
            let all =
                all.list(&ListParams::default()).await.map_err(at("list CurveFileSystems"))?;
            let it = plan::choose_file_system(import, &all.items)?;
            (it.namespace().unwrap_or_default(), it.name_any(), it.spec.cluster.clone())
        }
    };
    let missing = || BackupError::NoFileSystem(format!("{namespace}/{name}"));
    let cluster = read_cluster(&context.client, &namespace, &cluster).await?;
    let cluster =
        cluster.filter(|it| it.metadata.deletion_timestamp.is_none()).ok_or_else(missing)?;
    let target = find_target(&cluster, context).await?;
    match context.api.file_system(&target, &name).await {
        Err(ApiError::Refused(_)) => Err(missing()),
        found => Ok(Place { cluster, target, file_system: found? }),
    }
}

/// Fails unless the resource may use its directory.
async fn admit(import: &CurveImport, place: &Place, context: &Context) -> Result<(), BackupError> {
    let is_at_home = import.namespace() == place.cluster.namespace();
    if !is_at_home {
        let FileSystem { name, tenant, .. } = &place.file_system;
        staging::check_owner(import, name, tenant, &context.api.tenants(&place.target).await?)?;
    }
    let api = Api::<CurveImport>::namespaced(
        context.client.clone(),
        &import.namespace().unwrap_or_default(),
    );
    let siblings = match import.spec.path {
        Some(_) => api.list(&ListParams::default()).await.map_err(at("list CurveImports"))?.items,
        None => Vec::new(),
    };
    plan::check_path(import, is_at_home, &siblings)
}

/// Deletes the import, whose clones stay.
async fn finalize(
    import: &CurveImport,
    pending: &[PersistentVolumeClaim],
    context: &Context,
) -> Result<(), BackupError> {
    for claim in pending {
        staging::tell(import, claim, &BackupError::Deleted, context).await;
    }
    staging::delete_unneeded(&context.client, import, &[]).await?;
    // The status names a path before the MDS gets it.
    if import.status.as_ref().is_some_and(|status| !status.path.is_empty()) {
        match find(import, context).await {
            Err(BackupError::NoFileSystem(_)) => {}
            found => {
                let Place { target, file_system, .. } = &found?;
                if let Some(own) = plan::own_import(import, file_system) {
                    context
                        .api
                        .change_policy(target, file_system, Change::DeleteImport(own.id))
                        .await?;
                }
            }
        }
    }
    let removed = ensure_finalizer(&context.client, import, FINALIZER, false).await;
    Ok(removed.map_err(at("remove the finalizer"))?)
}

async fn converge(
    import: &CurveImport,
    status: &mut CurveImportStatus,
    pending: &[PersistentVolumeClaim],
    context: &Context,
) -> Result<Readiness, BackupError> {
    let admitted = async {
        let place = find(import, context).await?;
        admit(import, &place, context).await.map(|()| place)
    };
    let place = match admitted.await {
        Ok(place) => place,
        Err(error) => {
            for claim in pending {
                staging::tell(import, claim, &error, context).await;
            }
            return Err(error);
        }
    };
    if status.path.is_empty() {
        status.file_system =
            format!("{}/{}", place.cluster.namespace().unwrap_or_default(), place.file_system.name);
        status.cluster = place.cluster.name_any();
        status.path = plan::path(import);
        return Ok(Readiness::of_error(&BackupError::Importing));
    }
    let own = plan::own_import(import, &place.file_system).filter(|own| !own.is_deleted);
    let updated = update(import, &place, own, context).await;
    // Claims wait until the MDS has the last request for a pass.
    let own = own.filter(|own| plan::revision(import) == own.revision);
    let snapshot = own.and_then(plan::snapshot_for_claims);
    for claim in pending {
        let step = match snapshot {
            Some(snapshot) => populate(import, &place, snapshot, claim, context).await,
            None => Err(BackupError::Importing),
        };
        let obstacle = step.map_or_else(
            |error| error,
            |step| BackupError::Populating { claim: claim.name_any(), step },
        );
        staging::tell(import, claim, &obstacle, context).await;
    }
    updated?;
    let waiting = || Readiness::of_error(&BackupError::Importing);
    Ok(own.map_or_else(waiting, |own| plan::describe(import, own, status)))
}

/// Sends the settings and the keys unless the MDS has them.
async fn update(
    import: &CurveImport,
    Place { target, file_system, .. }: &Place,
    own: Option<&Import>,
    context: &Context,
) -> Result<(), BackupError> {
    let (namespace, s3) = (import.namespace().unwrap_or_default(), import.spec.s3.or_public());
    let secrets = job::read_secrets(&context.client, &namespace, &s3).await?;
    let wanted =
        plan::request(import, job::bucket(&s3, &secrets)).map_err(BackupError::InvalidSpec)?;
    let settings = |it: &Import| (it.revision, it.keep, it.refresh_secs);
    if let Some(own) = own.filter(|own| settings(own) == settings(&wanted)) {
        match context.api.import_source(target, file_system, own.id).await {
            Ok(stored) if Some(&stored) == wanted.bucket.as_ref() => return Ok(()),
            Err(error @ ApiError::Unreachable(_)) => return Err(error.into()),
            _ => {}
        }
    }
    match context.api.change_policy(target, file_system, Change::SetImport(wanted)).await {
        Err(ApiError::Refused(why)) => Err(BackupError::InvalidSpec(why)),
        sent => Ok(sent?),
    }
}

/// Takes the next step for a claim, and returns what it is waiting for.
async fn populate(
    import: &CurveImport,
    Place { cluster, file_system, .. }: &Place,
    newest: &str,
    claim: &PersistentVolumeClaim,
    context: &Context,
) -> Result<Step, BackupError> {
    let (own, name) = staging::storage_of(&context.client, claim).await?;
    if own.uid() != cluster.uid() || name.as_ref() != Some(&file_system.name) {
        return Err(BackupError::OtherFileSystem(file_system.name.clone()));
    }
    let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
    let id = VolumeId::from_bytes(file_system.id[..].try_into().unwrap_or_default());
    let newest = format!("{HANDLE_VERSION}/{cluster_id}/{id}/@{newest}");
    // A clone may take longer than the pause between two passes.
    let (home, staging_name) =
        (cluster.namespace().unwrap_or_default(), staging::staging_name(import, claim));
    let existing = staging::read(&context.client, &home, &staging_name).await?;
    let begun = existing.as_ref().and_then(|it| it.annotations().get(ANNOTATION_CLONE_OF));
    let snapshot = begun.unwrap_or(&newest);
    let origin = snapshot.rsplit('@').next().unwrap_or_default();
    let storage = (cluster, name.as_deref());
    match (
        staging::clone_snapshot(import, claim, storage, (snapshot, origin), context).await,
        &existing,
    ) {
        // Its snapshot was deleted before the clone began.
        (Err(BackupError::NoVolume(why)), Some(stale))
            if *snapshot != newest && why.contains("NotFound") =>
        {
            staging::delete_staging(&context.client, stale).await?;
            Ok(Step::DeletingStagingClaim(format!("{home}/{staging_name}")))
        }
        (step, _) => step,
    }
}
