//! Builds the pods of a CurveStandby, computes its status, and chooses the state that a claim gets. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_backup::Followed;
use curve_backup::standby::{Copy, Records, State};
use curve_types::parse_duration;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};
use serde_json::json;

use crate::context::Settings;
use crate::context::readiness::Readiness;
use crate::crd::{CurveCluster, CurveStandby, CurveStandbyStatus, StandbyGroup};
use crate::kubernetes::object::{short_hash, typed};
use crate::protection::backup::claim_manifest::{
    ANNOTATION_POINT, ANNOTATION_SOURCE, original, path,
};
use crate::protection::backup::{BackupError, LABEL_OWNER, job};

/// Claims that are made within this time of each other come from the same state.
const SIBLING_WINDOW: Duration = Duration::from_secs(600);
/// The pod has the keys in its environment, so it is replaced when they change.
const ANNOTATION_SECRETS: &str = "curve.io/secrets-hash";

/// Returns the longest lag that is in order.
pub fn validate(standby: &CurveStandby) -> Result<Duration, BackupError> {
    let invalid =
        |field, text: &String, why| BackupError::InvalidField { field, text: text.clone(), why };
    let (series, max_lag) = (&standby.spec.series, &standby.spec.max_lag);
    series.parse::<Followed>().map_err(|why| invalid("series", series, why.to_owned()))?;
    parse_duration(max_lag, 1..=u64::MAX).map_err(|why| invalid("maxLag", max_lag, why.to_string()))
}

pub fn build_follower(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    secrets: &BTreeMap<String, ByteString>,
    settings: &Settings,
) -> Result<Deployment, BackupError> {
    let (name, spec) = (standby.name_any(), &standby.spec);
    let mut args = vec![
        "follow".to_owned(),
        name.clone(),
        spec.series.clone(),
        format!("--keep={}", spec.keep),
    ];
    args.extend(spec.exclude.iter().map(|namespace| format!("--exclude={namespace}")));
    args.extend(spec.pool.iter().map(|pool| format!("--pool={pool}")));
    args.extend(spec.file_system.iter().map(|name| format!("--file-system={name}")));
    let mut pods = job::spec(cluster, None, Some(&spec.s3), "standby", args, settings)?;
    job::place(&mut pods, spec.placement.as_ref());
    job::mount_temporary_directory(&mut pods);
    let template = &mut pods["template"];
    template["spec"]["restartPolicy"] = json!("Always");
    template["metadata"]["labels"][LABEL_OWNER] = json!(standby.uid());
    template["metadata"]["annotations"][ANNOTATION_SECRETS] =
        json!(short_hash(&json!(secrets).to_string()));
    Ok(typed(json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {
            "name": format!("{name}-standby"),
            "namespace": standby.namespace(),
            "labels": {"app.kubernetes.io/name": "curve", LABEL_OWNER: standby.uid()},
            "ownerReferences": standby.controller_owner_ref(&()).as_slice(),
        },
        "spec": {
            "replicas": 1,
            "strategy": {"type": "Recreate"},
            "selector": {"matchLabels": {LABEL_OWNER: standby.uid()}},
            "template": template,
        },
    })))
}

/// It has no owner, because the garbage collector may be deleting the standby's dependents.
pub fn build_deletion(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    settings: &Settings,
) -> Result<Job, BackupError> {
    let args = vec!["delete".to_owned(), standby.name_any()];
    let mut spec = job::spec(cluster, None, None, "standby", args, settings)?;
    job::place(&mut spec, standby.spec.placement.as_ref());
    let metadata = json!({
        "name": format!("{}-standby-delete", standby.name_any()),
        "namespace": standby.namespace(),
        "labels": {"app.kubernetes.io/name": "curve", LABEL_OWNER: standby.uid()},
    });
    Ok(typed(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})))
}

/// Rounded down to seconds, as the API stores it.
fn time_of(state: &State) -> Timestamp {
    Timestamp::from_second((state.time_unix_ms / 1000).cast_signed()).unwrap_or_default()
}

pub fn describe_states(records: &Records, status: &mut CurveStandbyStatus) {
    let newest =
        records.groups.iter().filter_map(|(name, record)| Some((name, record.states.last()?)));
    let groups = newest.map(|(name, state)| StandbyGroup {
        name: name.clone(),
        point: state.point.clone(),
        claims: state.copies.len() as i32,
        last_sync_time: Time(time_of(state)),
        last_sync_duration: format!("{}s", state.duration_ms as f64 / 1000.0),
        last_sync_bytes: state.bytes.cast_signed(),
    });
    status.groups = groups.collect();
    status.claims = status.groups.iter().map(|group| group.claims).sum();
    status.last_sync_time = status.groups.iter().map(|group| group.last_sync_time.clone()).min();
}

/// The message changes only with the cause, because each new one is an event.
pub fn judge(
    records: &Records,
    follower: &Deployment,
    max_lag: Duration,
    now: Timestamp,
) -> Result<Readiness, BackupError> {
    let groups = || records.groups.iter();
    let is_running = follower.status.as_ref().is_some_and(|status| status.ready_replicas > Some(0));
    let stopped = (!is_running)
        .then(|| format!("Deployment {} has no running pod: see its events", follower.name_any()));
    let failed = groups()
        .find(|(_, it)| !it.error.is_empty())
        .map(|(name, it)| format!("{name}: {}", it.error));
    let first = groups()
        .find(|(_, it)| it.states.is_empty())
        .map(|(name, _)| format!("{name} has no complete state yet"));
    let is_late = |state: &State| now.duration_since(time_of(state)).unsigned_abs() > max_lag;
    let late = groups().find(|(_, it)| it.states.last().is_some_and(is_late)).map(|(name, _)| {
        format!(
            "the lag of {name} exceeds spec.maxLag: check the source's backup schedule and clock, or \
             add the namespace to spec.exclude if it is no longer needed"
        )
    });
    let unsearchable = records.error.clone().filter(|error| !error.is_empty());
    let count: usize =
        groups().filter_map(|(_, it)| it.states.last()).map(|it| it.copies.len()).sum();
    match stopped.or(unsearchable).or(failed).or(late).or(first) {
        Some(why) if count > 0 => Err(BackupError::Lagging(why)),
        Some(why) => Err(BackupError::FirstSync(why)),
        None if count > 0 => {
            Ok(Readiness::ready("Following", format!("{count} claims can be cloned")))
        }
        None => Err(BackupError::FirstSync("it is searching the bucket".to_owned())),
    }
}

/// The `NAMESPACE/CLAIM` whose copy a claim asks for.
pub fn source_path(claim: &PersistentVolumeClaim) -> String {
    claim.annotations().get(ANNOTATION_SOURCE).cloned().unwrap_or_else(|| path(claim))
}

fn namespace_of(path: &str) -> &str {
    path.split('/').next().unwrap_or_default()
}

/// Fails unless a claim in `namespace` may have the data of the claim `source`.
pub fn check_access(
    standby: &CurveStandby,
    namespace: &str,
    source: &str,
) -> Result<(), BackupError> {
    match namespace_of(source) == namespace
        || standby.spec.drill_namespaces.iter().any(|it| it == namespace)
    {
        true => Ok(()),
        false => Err(BackupError::ForeignCopy(namespace.to_owned())),
    }
}

/// The states that have a copy of the claim `source`, oldest first. A schedule names a series after its
/// claim, which spares the parsing of all other manifests.
pub fn copies_of<'a>(records: &'a Records, source: &str) -> Vec<(&'a State, &'a Copy)> {
    let is_copy = |copy: &&Copy| {
        source.rsplit('/').next() == Some(&copy.member.name)
            && original(&copy.member).is_some_and(|claim| path(&claim) == source)
    };
    // Several schedules may have it.
    let mut groups = Vec::from_iter(records.groups.values());
    groups.sort_by_key(|record| record.states.last().map(|state| state.time_unix_ms));
    let states = groups.into_iter().flat_map(|record| &record.states);
    states.filter_map(|state| Some((state, state.copies.iter().find(is_copy)?))).collect()
}

pub fn is_recent(claim: &PersistentVolumeClaim, now: Timestamp) -> bool {
    claim
        .creation_timestamp()
        .is_some_and(|it| now.duration_since(it.0).unsigned_abs() < SIBLING_WINDOW)
}

/// The point for a claim that names none. `siblings` are the standby's claims in its namespace. It gets
/// their point, so that the claims of one database never come from two runs.
pub fn choose_point(
    records: &Records,
    claim: &PersistentVolumeClaim,
    siblings: &[PersistentVolumeClaim],
    now: Timestamp,
) -> Result<String, BackupError> {
    let source = source_path(claim);
    let copies = copies_of(records, &source);
    let (newest, _) = copies.last().ok_or_else(|| BackupError::NoCopy(source.clone()))?;
    let siblings =
        siblings.iter().filter(|it| namespace_of(&source_path(it)) == namespace_of(&source));
    let chosen = siblings.filter_map(|it| Some((it, it.annotations().get(ANNOTATION_POINT)?)));
    let Some((sibling, point)) = chosen.max_by_key(|(it, _)| it.creation_timestamp()) else {
        return Ok(newest.point.clone());
    };
    let has_copy = copies.iter().any(|(state, _)| state.point == *point);
    match *point == newest.point || (has_copy && is_recent(sibling, now)) {
        true => Ok(point.clone()),
        false => {
            Err(BackupError::MixedPoints { sibling: sibling.name_any(), point: point.clone() })
        }
    }
}
