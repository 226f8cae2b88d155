//! Executes the steps of a plan. Every write is conditional on the object that was observed, because
//! its successor has the same name.

use k8s_openapi::api::core::v1::{PersistentVolume, Service};
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::api::Target;
use crate::cluster::ReconcileError;
use crate::cluster::execute::apply::{self, ApplyError, annotate};
use crate::cluster::names::{ANNOTATION_BLANK, ANNOTATION_DEVICE_SIZE, ANNOTATION_DISCARD};
use crate::cluster::observe::inventory::Store;
use crate::cluster::plan::operations::Step;
use crate::cluster::teardown::retention;
use crate::context::Context;
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::{delete_exactly, namespaced};

pub async fn execute(
    step: &Step<'_>,
    target: &Target,
    context: &Context,
) -> Result<(), ReconcileError> {
    let (client, background) = (&context.client, DeleteParams::background());
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let mark = || json!({ANNOTATION_DISCARD: uuid::Uuid::new_v4()});
    match *step {
        Step::SetDuty(ref servers, duty) => {
            context.api.set_duty(target, servers.clone(), duty).await?
        }
        Step::Mark(Store { volume: Some(volume), .. }) => {
            annotate(&volumes, volume, mark()).await?
        }
        Step::Mark(Store { claim: Some(claim), .. }) => {
            annotate(&namespaced(client, claim), claim, mark()).await?
        }
        Step::Mark(_) => {}
        Step::DeleteClaim(claim) => {
            retention::release_claim(client, claim).await?;
            delete_exactly(&namespaced(client, claim), claim, background).await?
        }
        Step::DeletePod { pod, force } => {
            let params = DeleteParams { grace_period_seconds: force.then_some(0), ..background };
            delete_exactly(&namespaced(client, pod), pod, params).await?;
        }
        Step::Erase(ref job) => {
            let (name, manager) = (job.name_any(), PatchParams::apply(FIELD_MANAGER).force());
            let applied =
                namespaced(client, &**job).patch(&name, &manager, &Patch::Apply(job)).await;
            applied.map_err(|source| ApplyError::Apply { kind: "Job".into(), name, source })?;
        }
        Step::DeleteJob(job) => delete_exactly(&namespaced(client, job), job, background).await?,
        Step::Reuse(volume, size) => {
            let changes = json!({
                ANNOTATION_DISCARD: null,
                ANNOTATION_DEVICE_SIZE: size.0.to_string(),
                ANNOTATION_BLANK: "true",
            });
            annotate(&volumes, volume, changes).await?;
        }
        Step::DeleteVolume(volume) => delete_exactly(&volumes, volume, background).await?,
        Step::DeleteSet(set) => {
            let services =
                Api::<Service>::namespaced(client.clone(), &set.namespace().unwrap_or_default());
            apply::delete(&services, &set.name_any(), &background).await?;
            delete_exactly(&namespaced(client, set), set, background).await?;
        }
        Step::RecreateSet(set) => {
            delete_exactly(&namespaced(client, set), set, DeleteParams::orphan()).await?
        }
    }
    Ok(())
}
