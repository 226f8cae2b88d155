//! Controller of `CurveSnapshotSchedule`. Its VolumeSnapshots have no owner, so they outlive the
//! schedule and the claim. The pure logic is in `plan` and `timing`.

mod plan;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, ResourceExt};
use thiserror::Error;

use self::plan::{LastRun, Plan};
use crate::context::Context;
use crate::context::readiness::{NotReady, Readiness, Reason};
use crate::crd::{CurveSnapshotSchedule, CurveSnapshotScheduleStatus};
use crate::kubernetes::request::{self, RequestError, at, read_cluster};
use crate::protection::claim_selection::{SelectError, select};
use crate::protection::instants::Instants;
use crate::protection::timing;

#[derive(Debug, Error)]
pub enum SnapshotScheduleError {
    /// The message names the field.
    #[error("{0}")]
    InvalidSchedule(String),
    #[error("CurveCluster {name} is not in this namespace")]
    NoCluster { name: String },
    #[error("snapshots are off: install the VolumeSnapshot CRDs, and repeat `helm upgrade`")]
    SnapshotsOff,
    /// The client's error has its own causes in its message.
    #[error("create VolumeSnapshot {namespace}/{name}: {error}")]
    Create { namespace: String, name: String, error: Box<kube::Error> },
    #[error("VolumeSnapshot {namespace}/{name} is not ready: {why}")]
    Unready { namespace: String, name: String, why: String },
    #[error("VolumeSnapshot {namespace}/{name} was not taken together with the others: {why}")]
    SeveralInstants { namespace: String, name: String, why: String },
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for SnapshotScheduleError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidSchedule(_) => Reason::InvalidSpec,
            Self::Create { .. } | Self::Unready { .. } => Reason::SnapshotFailed,
            Self::SeveralInstants { .. } => Reason::SeveralInstants,
            Self::Select(error) => error.reason(),
            Self::NoCluster { .. } | Self::SnapshotsOff | Self::Request(_) => Reason::Waiting,
        }
    }
}

pub async fn reconcile(
    schedule: &CurveSnapshotSchedule,
    context: &Context,
) -> Result<Action, SnapshotScheduleError> {
    let mut status = schedule.status.clone().unwrap_or_default();
    let result = converge(schedule, &mut status, context).await;
    let readiness = result.unwrap_or_else(|error| Readiness::of_error(&error));
    let report = readiness.report(status, schedule.metadata.generation, Timestamp::now());
    report.write(schedule, schedule.status.as_ref(), context).await?;
    Ok(Action::requeue(plan::requeue_after(schedule, &report.status, Timestamp::now())))
}

/// Records each step in `status` when it is done, so that a later failure does not lose it.
async fn converge(
    schedule: &CurveSnapshotSchedule,
    status: &mut CurveSnapshotScheduleStatus,
    context: &Context,
) -> Result<Readiness, SnapshotScheduleError> {
    let (client, spec) = (&context.client, &schedule.spec);
    let now = Timestamp::now();
    let cron = timing::parse(&spec.schedule).map_err(SnapshotScheduleError::InvalidSchedule)?;
    let cluster =
        read_cluster(client, &schedule.namespace().unwrap_or_default(), &spec.cluster).await?;
    let cluster =
        cluster.ok_or_else(|| SnapshotScheduleError::NoCluster { name: spec.cluster.clone() })?;
    let selection = select(client, &cluster, &spec.selector, &spec.namespaces).await?;
    status.claims = selection.volumes.len() as i32;
    selection.warn_left_out("Snapshot", context).await;
    if spec.suspend || selection.volumes.is_empty() {
        let message = selection.describe()?;
        return Ok(Readiness::ready("Suspended", format!("the schedule is suspended; {message}")));
    }
    let snapshots = list(schedule, client).await?;
    // Kubernetes takes no snapshot of a claim that is being deleted, so the others must not wait for it.
    let mut live = selection.volumes.clone();
    live.retain(|name, _| selection.claims[name].metadata.deletion_timestamp.is_none());
    let instants = Instants::find(client, &live).await?;
    let Plan { expired, last_run, due } =
        plan::plan(schedule, &cron, (&selection.volumes, &instants), &snapshots, now);
    for snapshot in expired {
        let deleted = request::delete(
            &api_of(snapshot, client),
            &snapshot.name_any(),
            &DeleteParams::background(),
        )
        .await;
        deleted.map_err(at("delete an expired VolumeSnapshot"))?;
    }
    if matches!(last_run, LastRun::Succeeded) {
        status.last_successful_time = status.last_schedule_time.clone();
    }
    if let Some(run) = due {
        create_all(&run.missing, client).await?;
        status.last_schedule_time = Some(Time(run.time));
    }
    match last_run {
        LastRun::Failed(error) => Err(error),
        LastRun::Succeeded | LastRun::Pending => {
            Ok(Readiness::ready("Scheduled", selection.describe()? + &instants.describe()))
        }
    }
}

fn api_of(snapshot: &DynamicObject, client: &Client) -> Api<DynamicObject> {
    Api::namespaced_with(
        client.clone(),
        &snapshot.namespace().unwrap_or_default(),
        &plan::resource(),
    )
}

/// The schedule's snapshots that are not being deleted.
async fn list(
    schedule: &CurveSnapshotSchedule,
    client: &Client,
) -> Result<Vec<DynamicObject>, SnapshotScheduleError> {
    let selector =
        Vec::from_iter(plan::labels(schedule).iter().map(|(key, value)| format!("{key}={value}")));
    let own = ListParams::default().labels(&selector.join(","));
    let listed =
        match Api::<DynamicObject>::all_with(client.clone(), &plan::resource()).list(&own).await {
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => {
                return Err(SnapshotScheduleError::SnapshotsOff);
            }
            listed => listed.map_err(at("list VolumeSnapshots"))?,
        };
    Ok(listed.into_iter().filter(|one| one.metadata.deletion_timestamp.is_none()).collect())
}

/// Goes on after a failure, so that one namespace's quota costs the others no snapshot.
async fn create_all(
    snapshots: &[DynamicObject],
    client: &Client,
) -> Result<(), SnapshotScheduleError> {
    let mut result = Ok(());
    for snapshot in snapshots {
        let created = request::create(&api_of(snapshot, client), snapshot).await;
        result = result.and(created.map_err(|error| SnapshotScheduleError::Create {
            namespace: snapshot.namespace().unwrap_or_default(),
            name: snapshot.name_any(),
            error: Box::new(error),
        }));
    }
    result
}
