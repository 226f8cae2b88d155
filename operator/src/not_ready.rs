//! Why a resource that depends on a cluster is not ready.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::{Api, Client};
use thiserror::Error;

use crate::api::ApiError;
use crate::cluster::FindTargetError;
use crate::cluster::apply::ApplyError;
use crate::condition::{ConditionState, set_ready};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::crd::Phase;
use crate::notice::Notice;

#[derive(Debug, Error)]
pub enum NotReady {
    /// Needs a change by the user.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Waiting(String),
    /// A Job has given up.
    #[error("{0}")]
    JobFailed(String),
    /// A schedule protects no claim.
    #[error("{0}")]
    NothingSelected(String),
    #[error("{0}")]
    SnapshotFailed(String),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("{step}")]
    Api { step: &'static str, source: kube::Error },
}

impl From<ApiError> for NotReady {
    fn from(error: ApiError) -> Self {
        match error {
            ApiError::Unreachable(reason) => Self::Waiting(reason),
            ApiError::Refused(reason) => Self::Invalid(reason),
        }
    }
}

impl From<FindTargetError> for NotReady {
    fn from(error: FindTargetError) -> Self {
        Self::Waiting(curve_wire::with_causes(&error))
    }
}

pub(crate) async fn read_cluster(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<CurveCluster>, NotReady> {
    Api::namespaced(client.clone(), namespace)
        .get_opt(name)
        .await
        .map_err(at("read the CurveCluster"))
}

pub(crate) fn at(step: &'static str) -> impl Fn(kube::Error) -> NotReady {
    move |source| NotReady::Api { step, source }
}

/// Sets the condition Ready from `result`, and publishes an event for a new failure or success.
pub(crate) async fn record(
    object: &impl Resource<DynamicType = ()>,
    conditions: &mut Vec<Condition>,
    result: &Result<(&'static str, String), NotReady>,
    context: &Context,
) -> Phase {
    let (phase, reason, message) = match result {
        Ok((reason, message)) => (Phase::Ready, *reason, message.clone()),
        Err(NotReady::Invalid(message)) => (Phase::Failed, "InvalidSpec", message.clone()),
        Err(NotReady::JobFailed(message)) => (Phase::Failed, "JobFailed", message.clone()),
        Err(NotReady::NothingSelected(message)) => {
            (Phase::Pending, "NothingSelected", message.clone())
        }
        Err(NotReady::SnapshotFailed(message)) => {
            (Phase::Failed, "SnapshotFailed", message.clone())
        }
        Err(error) => (Phase::Pending, "Waiting", curve_wire::with_causes(error)),
    };
    if reason != "Waiting" && conditions.iter().all(|old| old.message != message) {
        let notice = Notice { warning: result.is_err(), reason, message: message.clone() };
        context.publish(&object.object_ref(&()), "Reconcile", &[notice]).await;
    }
    let state = if result.is_ok() { ConditionState::yes } else { ConditionState::no };
    set_ready(conditions, state(reason, message), object.meta().generation, Timestamp::now());
    phase
}
