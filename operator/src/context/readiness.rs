//! Turns the result of a reconciliation into a resource's phase, its Ready condition and an event.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::ApiError;
use crate::context::Context;
use crate::crd::{self, Phase};
use crate::kubernetes::condition::{ConditionState, set_ready};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::patch;
use crate::kubernetes::request::{RequestError, at};

/// The reason of a Ready condition that is false.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// May resolve itself, so it raises no event.
    Waiting,
    /// Needs a change by the user.
    InvalidSpec,
    /// A Job has given up.
    JobFailed,
    /// A schedule protects no claim.
    NothingSelected,
    /// A schedule protects only some of the claims that it selects.
    ClaimsLeftOut,
    /// A schedule's run has not started in time.
    RunMissed,
    SnapshotFailed,
    /// The claims of a run were not snapshotted together.
    SeveralInstants,
    /// A standby is behind, or cannot apply the next backups.
    Lagging,
    /// An import has an earlier snapshot, but its last pass has failed.
    RefreshFailed,
}

/// A controller's error, which it reports in the resource's status.
pub trait NotReady: std::error::Error {
    fn reason(&self) -> Reason;
}

impl NotReady for ApiError {
    fn reason(&self) -> Reason {
        match self {
            Self::Unreachable(_) => Reason::Waiting,
            Self::Refused(_) => Reason::InvalidSpec,
        }
    }
}

/// What a status says about one reconciliation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readiness {
    pub phase: Phase,
    pub reason: &'static str,
    pub message: String,
}

impl Readiness {
    pub fn ready(reason: &'static str, message: String) -> Self {
        Self { phase: Phase::Ready, reason, message }
    }

    pub fn not_ready(reason: Reason, message: String) -> Self {
        let (phase, reason) = match reason {
            Reason::Waiting => (Phase::Pending, "Waiting"),
            Reason::InvalidSpec => (Phase::Failed, "InvalidSpec"),
            Reason::JobFailed => (Phase::Failed, "JobFailed"),
            Reason::NothingSelected => (Phase::Pending, "NothingSelected"),
            Reason::ClaimsLeftOut => (Phase::Degraded, "ClaimsLeftOut"),
            Reason::RunMissed => (Phase::Degraded, "RunMissed"),
            Reason::SnapshotFailed => (Phase::Failed, "SnapshotFailed"),
            Reason::SeveralInstants => (Phase::Degraded, "SeveralInstants"),
            Reason::Lagging => (Phase::Degraded, "Lagging"),
            Reason::RefreshFailed => (Phase::Degraded, "RefreshFailed"),
        };
        Self { phase, reason, message }
    }

    pub fn of_error(error: &impl NotReady) -> Self {
        Self::not_ready(error.reason(), curve_wire::with_causes(error))
    }

    /// Records this in `status`. A success or failure with a new message also raises an event.
    pub fn report<S: Status>(
        self,
        mut status: S,
        generation: Option<i64>,
        now: Timestamp,
    ) -> Report<S> {
        let Self { phase, reason, message } = self;
        let is_ready = phase == Phase::Ready;
        let conditions = status.begin(phase, generation);
        let is_news = reason != "Waiting" && conditions.iter().all(|old| old.message != message);
        let notice =
            is_news.then(|| Notice { warning: !is_ready, reason, message: message.clone() });
        let state = if is_ready { ConditionState::yes } else { ConditionState::no };
        set_ready(conditions, state(reason, message), generation, now);
        Report { status, notice }
    }
}

/// A status with a phase and a Ready condition.
pub trait Status: PartialEq + Serialize {
    /// Sets the phase and the observed generation, and returns the conditions.
    fn begin(&mut self, phase: Phase, generation: Option<i64>) -> &mut Vec<Condition>;
}

macro_rules! impl_status {
    ($($status:ty),*) => {$(
        impl Status for $status {
            fn begin(&mut self, phase: Phase, generation: Option<i64>) -> &mut Vec<Condition> {
                self.phase = phase;
                self.observed_generation = generation;
                &mut self.conditions
            }
        }
    )*};
}

impl_status!(
    crd::CurveBackupScheduleStatus,
    crd::CurveExportStatus,
    crd::CurveImportStatus,
    crd::CurveIscsiTargetStatus,
    crd::CurveNamespaceRestoreStatus,
    crd::CurveRestoreStatus,
    crd::CurveStandbyStatus,
    crd::CurveSnapshotScheduleStatus,
    crd::CurveTenantStatus,
    crd::CurveWarmupStatus
);

/// The status and the event that end a reconciliation.
#[derive(Debug)]
pub struct Report<S> {
    pub status: S,
    pub notice: Option<Notice>,
}

impl<S: Status> Report<S> {
    /// Publishes the event, and writes the status if it differs from `old`.
    pub async fn write<K>(
        &self,
        object: &K,
        old: Option<&S>,
        context: &Context,
    ) -> Result<(), RequestError>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
        K: Clone + Debug + DeserializeOwned,
    {
        context.publish(&object.object_ref(&()), "Reconcile", self.notice.as_slice()).await;
        if old == Some(&self.status) {
            return Ok(());
        }
        let written = patch::write_status(&context.client, object, &self.status).await;
        written.map_err(at("write the status"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures;

    #[test]
    fn a_success_or_failure_raises_one_event_and_waiting_none() {
        let mut status = crd::CurveRestoreStatus::default();
        let waiting = Readiness::not_ready(Reason::Waiting, "later".into());
        let failed = Readiness::not_ready(Reason::JobFailed, "no bucket".into());
        let ready = Readiness::ready("Restored", "done".into());
        for (readiness, notice, conditions) in [
            (&waiting, None, 1),
            (&failed, Some(Notice::warning("JobFailed", "no bucket")), 2),
            (&failed, None, 2),
            (&ready, Some(Notice::normal("Restored", "done")), 1),
            (&ready, None, 1),
        ] {
            let report = readiness.clone().report(status, Some(3), fixtures::at(0));
            assert_eq!(report.notice, notice);
            status = report.status;
            assert_eq!(status.phase, readiness.phase);
            assert_eq!(status.observed_generation, Some(3));
            assert_eq!(status.conditions.len(), conditions, "a failure adds Stalled");
        }
    }
}
