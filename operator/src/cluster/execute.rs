//! Runs the actions of a plan. It decides nothing, but reports what the MDS or Kubernetes refuses.

pub mod apply;
mod steps;

use k8s_openapi::api::core::v1::{Pod, Toleration};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use self::apply::ApplyError;
use super::ReconcileError;
use super::names::{ANNOTATION_DEVICE_SIZE, ClusterKey};
use super::observe::dereference::Observed;
use super::plan::resize::Expansion;
use super::plan::{Action, Plan};
use super::status::blocker::Blocker;
use super::validate::ScrubWindows;
use crate::api::{ApiError, Target};
use crate::context::Context;
use crate::crd::{CurveCluster, exact_quantity};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::request::{RequestError, at, delete_exactly, namespaced};

pub struct Executor<'a> {
    pub cluster: &'a CurveCluster,
    pub observed: &'a Observed,
    pub target: &'a Target,
    pub context: &'a Context,
}

impl Executor<'_> {
    /// Returns the blockers of the plan, and those that its actions have met.
    pub async fn execute(&self, plan: Plan<'_>) -> Result<Vec<Blocker>, ReconcileError> {
        let Plan { actions, mut blockers } = plan;
        for action in actions {
            blockers.extend(self.run(action).await?);
        }
        Ok(blockers)
    }

    async fn run(&self, action: Action<'_>) -> Result<Option<Blocker>, ReconcileError> {
        let Self { cluster, observed, target, context } = *self;
        let (client, key) = (&context.client, ClusterKey::of(cluster));
        match action {
            Action::CreatePool(pool) => {
                if let Err(error) = context.api.create_pool(target, &pool).await {
                    tracing::warn!(%error, "failed to create the default pool; will retry");
                }
            }
            Action::SetEncryption(is_on) => return Ok(Some(self.set_encryption(is_on).await)),
            Action::DeclineEncryption => {
                if let Err(error) = context.api.set_encryption(target, false).await {
                    tracing::warn!(%error, "failed to decline encryption; will retry");
                }
            }
            Action::SetScrubWindows(windows) => return Ok(self.set_scrub_windows(windows).await),
            Action::AnnotatePod(pod, annotation, value) => {
                apply::annotate_pod(client, pod, annotation, value.as_ref()).await?;
            }
            Action::SetTolerations(pod, all) => set_tolerations(client, pod, all).await?,
            Action::FreeVolumes(except) => {
                apply::free_released_volumes(client, &observed.volumes, &except).await?;
            }
            Action::Apply(objects) => {
                apply::apply(client, &key, *objects, observed, &context.history).await?;
            }
            Action::Operate(step) => steps::execute(&step, target, context).await?,
            Action::RecordSize(volume, size) => {
                let size = json!({ANNOTATION_DEVICE_SIZE: size.0.to_string()});
                apply::annotate(&Api::all(client.clone()), volume, size).await?;
            }
            Action::ExpandClaim(expansion) => return Ok(expand(client, expansion).await?),
            Action::Evict(pod) => {
                let name = pod.name_any();
                return Ok(Some(match apply::evict(client, pod).await? {
                    true => self.announce_restart(name).await,
                    false => Blocker::RolloutPaused(format!(
                        "the PodDisruptionBudget blocks eviction of {name}"
                    )),
                }));
            }
            Action::Delete(pod) => {
                delete_exactly(&namespaced(client, pod), pod, Default::default()).await?;
                return Ok(Some(self.announce_restart(pod.name_any()).await));
            }
        }
        Ok(None)
    }

    async fn set_encryption(&self, is_on: bool) -> Blocker {
        Blocker::EncryptionPending(
            match self.context.api.set_encryption(self.target, is_on).await {
                Ok(()) => "the connections are being replaced".to_owned(),
                Err(ApiError::Refused(why)) => why,
                Err(error) => error.to_string(),
            },
        )
    }

    async fn set_scrub_windows(&self, windows: &ScrubWindows) -> Option<Blocker> {
        let (schedule, window_secs) = (&windows.schedule, windows.window.as_secs());
        match self.context.api.set_scrub_schedule(self.target, schedule, window_secs).await {
            Ok(()) => None,
            Err(ApiError::Refused(why)) => Some(Blocker::ScrubRefused(why)),
            Err(error) => {
                tracing::warn!(%error, "failed to set the scrub schedule; will retry");
                None
            }
        }
    }

    async fn announce_restart(&self, pod: String) -> Blocker {
        let message = format!("restarting {pod} with the current spec");
        let notices = [Notice::normal("RollingUpdate", message)];
        self.context.publish(&self.cluster.object_ref(&()), "Reconcile", &notices).await;
        Blocker::Restarting(pod)
    }
}

async fn set_tolerations(
    client: &Client,
    pod: &Pod,
    tolerations: Vec<Toleration>,
) -> Result<(), RequestError> {
    let patch = json!({"metadata": {"uid": pod.uid()}, "spec": {"tolerations": tolerations}});
    let (api, name) = (namespaced(client, pod), pod.name_any());
    let patched = api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.map(drop).map_err(at("let a server return to its cordoned node"))
}

async fn expand(client: &Client, expansion: Expansion<'_>) -> Result<Option<Blocker>, ApplyError> {
    let Expansion { claim, size, progress } = expansion;
    let annotations = json!({ANNOTATION_DEVICE_SIZE: size.to_string()});
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": claim.resource_version(), "annotations": annotations},
        "spec": {"resources": {"requests": {"storage": exact_quantity(size)}}},
    }));
    let name = claim.name_any();
    match namespaced(client, claim).patch(&name, &PatchParams::default(), &patch).await {
        Ok(_) => Ok(progress.map(|progress| progress.waiting())),
        Err(kube::Error::Api(status)) if [403, 422].contains(&status.code) => {
            Ok(progress.map(|progress| progress.refused(&status.message)))
        }
        Err(source) => {
            Err(ApplyError::Apply { kind: "PersistentVolumeClaim".into(), name, source })
        }
    }
}
