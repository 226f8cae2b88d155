//! Controller of `CurveNamespaceRestore`. It records its recovery point in its status, and creates all
//! claims at once, so that no workload makes empty ones meanwhile. A standby then fills them, or else a
//! CurveRestore for each, of which only a few are in progress at a time.

mod plan;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, ResourceExt};

use self::source::Source;
use super::{BackupError, apply, owned_by, staging};
use crate::context::Context;
use crate::context::readiness::Readiness;
use crate::crd::{CurveNamespaceRestore, CurveNamespaceRestoreStatus, CurveRestore, Phase};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::request::{at, delete_exactly};

const REQUEUE_INTERVAL: Duration = Duration::from_secs(2);
/// After a failure that needs the user.
const REQUEUE_INTERVAL_LONG: Duration = Duration::from_secs(10);

pub async fn reconcile(
    restore: &CurveNamespaceRestore,
    context: &Context,
) -> Result<Action, BackupError> {
    let namespace = restore.namespace().unwrap_or_default();
    // The cache may lack the point that the last round has recorded.
    let api = Api::<CurveNamespaceRestore>::namespaced(context.client.clone(), &namespace);
    let current = api.get_opt(&restore.name_any()).await.map_err(at("read the restore"))?;
    let Some(restore) = current.as_ref().filter(|it| it.metadata.deletion_timestamp.is_none())
    else {
        return Ok(Action::await_change());
    };
    let mut status = restore.status.clone().unwrap_or_default();
    let result = match status.phase {
        Phase::Ready => Ok(()),
        _ => converge(restore, &mut status, context).await,
    };
    let readiness = match result {
        Ok(()) => Readiness::ready("Restored", format!("{} claims are restored", status.claims)),
        Err(error) => Readiness::of_error(&error),
    };
    let report = readiness.report(status, restore.metadata.generation, Timestamp::now());
    report.write(restore, restore.status.as_ref(), context).await?;
    Ok(match report.status.phase {
        Phase::Ready => Action::await_change(),
        Phase::Failed => Action::requeue(REQUEUE_INTERVAL_LONG),
        _ => Action::requeue(REQUEUE_INTERVAL),
    })
}

/// Succeeds once all claims have their data.
async fn converge(
    restore: &CurveNamespaceRestore,
    status: &mut CurveNamespaceRestoreStatus,
    context: &Context,
) -> Result<(), BackupError> {
    let (client, namespace) = (&context.client, restore.namespace().unwrap_or_default());
    if status.observed_generation != restore.metadata.generation {
        status.claims = 0;
    }
    let source = Source::open(restore, context).await?;
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    let existing = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
    let (mut own, foreign): (Vec<_>, Vec<_>) =
        existing.into_iter().partition(|it| plan::is_own(restore, it));
    if status.claims == 0 {
        let (point, members) = source.find(status.point.as_deref()).await?;
        let wanted = plan::build_claims(restore, &point, &members)?;
        source.check_access(&namespace, &wanted)?;
        plan::check_free(&wanted, &foreign)?;
        check_classes(client, &wanted).await?;
        // The claims are created only once the status has the point, in the next round.
        let is_new = status.point.replace(point).is_none();
        let misplaced = plan::misplaced(&own, &wanted);
        for claim in &misplaced {
            delete_exactly(&api, claim, DeleteParams::background()).await?;
        }
        if is_new || !misplaced.is_empty() {
            return Err(BackupError::InProgress {
                restored: 0,
                count: wanted.len(),
                detail: String::new(),
            });
        }
        for claim in &wanted {
            if own.iter().all(|it| it.metadata.name != claim.metadata.name) {
                own.push(create(&api, claim).await?);
            }
        }
        status.claims = wanted.len() as i32;
    }
    own.retain(|claim| claim.metadata.deletion_timestamp.is_none());
    status.restored = own.iter().filter(|claim| is_bound(claim)).count() as i32;
    let is_done = status.restored == status.claims;
    source.hold(status.point.as_deref().filter(|_| !is_done)).await;
    if is_done {
        let unfilled = staging::find_unfilled(client, &own).await?;
        return unfilled.map_or(Ok(()), |volume| Err(BackupError::Unfilled { volume }));
    }
    let api = Api::<CurveRestore>::namespaced(client.clone(), &namespace);
    let children = api.list(&owned_by(restore)).await.map_err(at("list CurveRestores"))?.items;
    let classes = Api::<StorageClass>::all(client.clone()).list(&ListParams::default()).await;
    let classes = classes.map_err(at("list StorageClasses"))?.items;
    for child in plan::due_restores(restore, &own, &children, &classes) {
        apply(client, child).await?;
    }
    Err(plan::obstacle(status.claims.unsigned_abs() as usize, &own, &children, &classes))
}

async fn check_classes(
    client: &Client,
    claims: &[PersistentVolumeClaim],
) -> Result<(), BackupError> {
    for claim in BTreeMap::from_iter(claims.iter().map(|it| (plan::class_of(it), it))).into_values()
    {
        staging::storage_of(client, claim).await?;
    }
    Ok(())
}

async fn create(
    api: &Api<PersistentVolumeClaim>,
    claim: &PersistentVolumeClaim,
) -> Result<PersistentVolumeClaim, BackupError> {
    match api.create(&PostParams::default(), claim).await {
        Err(kube::Error::Api(status)) if [403, 422].contains(&status.code) => {
            Err(BackupError::ClaimRefused { claim: claim.name_any(), why: status.message })
        }
        created => Ok(created.map_err(at("create a claim"))?),
    }
}
