//! The requests and the status of a CurveFileSystem's metadata copies and of its restore. Pure.

use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{CopySchedule, FileSystem, FileSystemRestore, RestoreFileSystemRequest};
use curve_client::FileStore;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::crd::{CurveFileSystem, CurveFileSystemSpec, CurveFileSystemStatus, Phase};
use crate::kubernetes::condition::{ConditionState, set_condition};

pub fn plan_schedule(
    spec: &CurveFileSystemSpec,
    found: &FileSystem,
) -> Result<Option<Change>, String> {
    let Some(wanted) = &spec.metadata_copies else { return Ok(None) };
    let mut new = CopySchedule::default_for(!found.data_pool.is_empty());
    if let Some(text) = &wanted.every {
        new.every_secs = CopySchedule::parse_interval("metadataCopies.every", text)?;
    }
    new.keep = wanted.keep.unwrap_or(new.keep);
    let old = found.policy.as_ref().and_then(|policy| policy.copies);
    Ok((old != Some(new)).then_some(Change::Copies(new)))
}

pub fn restore_request(
    file_system: &CurveFileSystem,
    store: &FileStore,
) -> Option<RestoreFileSystemRequest> {
    let restore = file_system.spec.restore.as_ref()?;
    Some(RestoreFileSystemRequest {
        name: file_system.name_any(),
        bucket: store.bucket.clone(),
        source: restore.from.clone(),
        copy: restore.copy.unwrap_or(0),
        takes_over: restore.take_over,
        skips_damaged: restore.skip_damaged,
        ..RestoreFileSystemRequest::default()
    })
}

pub fn pending_restore(found: &FileSystem) -> Option<&FileSystemRestore> {
    found.policy.as_ref()?.restore.as_ref().filter(|restore| !restore.is_complete())
}

/// The phase and the condition `Ready` while a restore is pending.
pub fn restore_state(found: &FileSystem) -> (Phase, ConditionState) {
    let restore = pending_restore(found).cloned().unwrap_or_default();
    match restore.progress.as_ref().is_some_and(|progress| progress.has_failed) {
        true => (Phase::Failed, ConditionState::no("RestoreFailed", restore.to_string())),
        false => (Phase::Pending, ConditionState::no("Restoring", restore.to_string())),
    }
}

pub fn summarize(
    found: &FileSystem,
    generation: Option<i64>,
    status: &mut CurveFileSystemStatus,
    now: Timestamp,
) {
    let policy = found.policy.clone().unwrap_or_default();
    let last_secs = policy.last_copy().map(|copy| (copy.created_unix_ms / 1000) as i64);
    status.last_metadata_copy = last_secs.and_then(|it| Timestamp::from_second(it).ok()).map(Time);
    let error = policy.copy_status.as_ref().map_or("", |status| &status.error);
    let copied = policy.active_copies().and_then(|schedule| match (error, last_secs) {
        ("", None) => None,
        ("", Some(_)) => Some(ConditionState::yes("Copied", schedule.to_string())),
        (error, _) => Some(ConditionState::no("Failed", error)),
    });
    let writable = match &policy.restore {
        _ if policy.is_displaced => {
            Some(ConditionState::no("TakenOver", "a restore has taken the objects over"))
        }
        Some(restore) if policy.is_read_only() => {
            let message = format!("{restore}: set restore.takeOver to make it writable");
            Some(ConditionState::no("ReadOnlyRestore", message))
        }
        restore => restore.as_ref().map(|it| ConditionState::yes("TookOver", it.to_string())),
    };
    for (type_, state) in [("MetadataCopied", copied), ("Writable", writable)] {
        match state {
            Some(state) => set_condition(&mut status.conditions, type_, state, generation, now),
            None => status.conditions.retain(|condition| condition.type_ != type_),
        }
    }
}
