//! Controller of `CurveIscsiTarget`: dereference -> build -> apply -> status. The resource owns its
//! Deployments and Services, so deleting it needs no finalizer.

mod apply;
mod build;
mod dereference;

use std::time::Duration;

use curve_types::Portal;
use curve_wire::with_causes;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Resource, ResourceExt};

use crate::condition::{ConditionState, set_ready};
use crate::context::Context;
use crate::crd::{CurveIscsiTarget, CurveIscsiTargetStatus, Phase, ServiceType};
use crate::not_ready::{NotReady, at};
use crate::notice::Notice;
use crate::patch;

/// The name of the CurveIscsiTarget that an object belongs to.
pub const LABEL_TARGET: &str = "curve.io/iscsi-target";
/// Claims, volumes and the Secret are polled, not watched.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(5);

pub async fn reconcile(target: &CurveIscsiTarget, context: &Context) -> Result<Action, NotReady> {
    if target.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let (old, generation) = (target.status.clone().unwrap_or_default(), target.metadata.generation);
    let mut status = CurveIscsiTargetStatus { observed_generation: generation, ..old.clone() };
    let result = converge(target, context, &mut status).await;
    let (phase, ready, notice) = match &result {
        Ok(()) => {
            let message = format!("{} targets at {}", status.targets.len(), status.portal);
            let notice = Notice::normal("GatewaysReady", message.clone());
            (Phase::Ready, ConditionState::yes("Serving", message), Some(notice))
        }
        Err(NotReady::Invalid(message)) => {
            let notice = Notice::warning("InvalidSpec", message.clone());
            (Phase::Failed, ConditionState::no("InvalidSpec", message), Some(notice))
        }
        Err(error) => (Phase::Pending, ConditionState::no("Waiting", with_causes(error)), None),
    };
    status.phase = phase;
    set_ready(&mut status.conditions, ready, generation, Timestamp::now());
    if status.phase != old.phase {
        context.publish(&target.object_ref(&()), "Reconcile", notice.as_slice()).await;
    }
    if status != old {
        patch::write_status(&context.client, target, &status)
            .await
            .map_err(at("write the status"))?;
    }
    match result {
        Ok(()) => Ok(Action::requeue(REQUEUE_INTERVAL)),
        Err(error @ NotReady::Api { .. }) => Err(error),
        Err(_) => Ok(Action::requeue(REQUEUE_INTERVAL_SHORT)),
    }
}

async fn converge(
    target: &CurveIscsiTarget,
    context: &Context,
    status: &mut CurveIscsiTargetStatus,
) -> Result<(), NotReady> {
    let found = dereference::dereference(target, context).await?;
    // A gateway must know the addresses of its Services when it starts.
    let services = apply::apply(&context.client, target, build::services(target)).await?;
    let addresses = services.iter().map(|service| address(service, target.spec.service.type_));
    let mut addresses = addresses.collect::<Result<Vec<_>, _>>()?;
    let portal = addresses.remove(0);
    let deployments = build::deployments(target, &found, &portal, &addresses, &context.settings);
    let deployments = apply::apply(&context.client, target, deployments).await?;

    status.portal = portal.to_string();
    status.targets = found.volumes.iter().map(|volume| volume.target.to_string()).collect();
    status.ready_gateways = deployments.iter().filter(|one| is_ready(one)).count() as i32;
    let (ready, wanted) = (status.ready_gateways, target.spec.gateways);
    match found.skipped.into_iter().next() {
        Some(skipped) => Err(skipped),
        None if ready < wanted => {
            Err(NotReady::Waiting(format!("{ready} of {wanted} gateways are ready")))
        }
        None => Ok(()),
    }
}

fn address(service: &Service, kind: ServiceType) -> Result<Portal, NotReady> {
    let host = || match kind {
        ServiceType::ClusterIp => service.spec.as_ref()?.cluster_ip.as_ref(),
        ServiceType::LoadBalancer => {
            let ingress =
                service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
            ingress.ip.as_ref().or(ingress.hostname.as_ref())
        }
    };
    let waiting =
        || NotReady::Waiting(format!("Service {} has no address yet", service.name_any()));
    host().ok_or_else(waiting)?.parse().map_err(NotReady::Invalid)
}

fn is_ready(deployment: &Deployment) -> bool {
    deployment.status.as_ref().is_some_and(|status| {
        status.observed_generation == deployment.metadata.generation
            && [status.replicas, status.updated_replicas, status.ready_replicas] == [Some(1); 3]
    })
}
