//! Controller of `CurveIscsiTarget`: dereference -> build -> apply -> plan the status. The resource
//! owns its Deployments, Services and Secret, so deleting it needs no finalizer.

mod apply;
mod build;
mod credential;
mod dereference;
mod plan;

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use thiserror::Error;

use self::plan::Outcome;
use crate::context::Context;
use crate::context::readiness::{NotReady, Reason};
use crate::crd::{CurveIscsiTarget, Phase};
use crate::kubernetes::request::RequestError;

/// The name of the CurveIscsiTarget that an object belongs to.
pub const LABEL_TARGET: &str = "curve.io/iscsi-target";
/// Claims, volumes and the Secret are polled, not watched.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
pub enum IscsiError {
    #[error("spec.initiators: {0}")]
    InvalidInitiator(String),
    #[error("spec.chapSecret: Secret {name} does not exist")]
    NoSecret { name: String },
    #[error("spec.chapSecret: in Secret {name}, {problem}")]
    InvalidSecret { name: String, problem: String },
    #[error("CurveCluster {name}: {cause}")]
    ClusterNotReady { name: String, cause: String },
    #[error("spec.volumes: claim {claim} does not exist")]
    NoClaim { claim: String },
    #[error("spec.volumes: claim {claim} is not bound")]
    UnboundClaim { claim: String },
    #[error("spec.volumes: claim {claim} is not a Curve block volume")]
    ForeignClaim { claim: String },
    #[error("spec.volumes: {name} does not exist in cluster {cluster}")]
    NoVolume { name: String, cluster: String },
    #[error("spec.volumes: {0}")]
    InvalidTargetName(String),
    #[error("spec.volumes: {name} and {other} have the same volume or target name")]
    Duplicate { name: String, other: String },
    #[error("{kind} {name} exists already: delete it, or rename this CurveIscsiTarget")]
    NameTaken { kind: String, name: String },
    #[error("Service {service} has no address yet")]
    NoAddress { service: String },
    #[error("{0}")]
    InvalidAddress(String),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for IscsiError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidInitiator(_)
            | Self::InvalidSecret { .. }
            | Self::ForeignClaim { .. }
            | Self::InvalidTargetName(_)
            | Self::Duplicate { .. }
            | Self::NameTaken { .. }
            | Self::InvalidAddress(_) => Reason::InvalidSpec,
            Self::NoSecret { .. }
            | Self::ClusterNotReady { .. }
            | Self::NoClaim { .. }
            | Self::UnboundClaim { .. }
            | Self::NoVolume { .. }
            | Self::NoAddress { .. }
            | Self::Request(_) => Reason::Waiting,
        }
    }
}

pub async fn reconcile(target: &CurveIscsiTarget, context: &Context) -> Result<Action, IscsiError> {
    if target.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let outcome = converge(target, context).await;
    let report = plan::summarize(target, &outcome, Timestamp::now());
    report.write(target, target.status.as_ref(), context).await?;
    match outcome {
        Err(error @ IscsiError::Request(_)) => Err(error),
        _ if report.status.phase == Phase::Ready => Ok(Action::requeue(REQUEUE_INTERVAL)),
        _ => Ok(Action::requeue(REQUEUE_INTERVAL_SHORT)),
    }
}

async fn converge(target: &CurveIscsiTarget, context: &Context) -> Result<Outcome, IscsiError> {
    let found = dereference::dereference(target, context).await?;
    // A gateway must know the addresses of its Services when it starts.
    let services = apply::apply(&context.client, target, build::services(target)).await?;
    let addresses =
        services.iter().map(|service| plan::address(service, target.spec.service.type_));
    let mut addresses = addresses.collect::<Result<Vec<_>, _>>()?;
    let portal = addresses.remove(0);
    let secret = credential::ensure(target, &found, context).await?;
    let deployments =
        build::deployments(target, (&found, &secret), &portal, &addresses, &context.settings);
    let deployments = apply::apply(&context.client, target, deployments).await?;
    let targets = found.volumes.into_iter().map(|volume| volume.target).collect();
    Ok(Outcome { portal, targets, skipped: found.skipped, deployments })
}
