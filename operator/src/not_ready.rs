//! Why a resource that depends on a cluster is not ready.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use thiserror::Error;

use crate::cluster::apply::ApplyError;
use crate::cluster::status::Notice;
use crate::condition::{ConditionState, set_condition};
use crate::context::Context;
use crate::crd::Phase;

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
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("{step}")]
    Api { step: &'static str, source: kube::Error },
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
        Err(error) => (Phase::Pending, "Waiting", curve_wire::with_causes(error)),
    };
    if phase != Phase::Pending && conditions.iter().all(|old| old.message != message) {
        let notice = Notice { warning: result.is_err(), reason, message: message.clone() };
        context.publish(&object.object_ref(&()), "Reconcile", &[notice]).await;
    }
    let state = if result.is_ok() { ConditionState::yes } else { ConditionState::no };
    set_condition(
        conditions,
        "Ready",
        state(reason, message),
        object.meta().generation,
        Timestamp::now(),
    );
    phase
}
