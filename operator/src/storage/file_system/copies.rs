//! The requests and the status of a CurveFileSystem's metadata copies and of its restore. Pure.

use curve_client::FileStore;
use curve_wire::proto::policy_change::Kind as Change;
use curve_wire::proto::{CopySchedule, FileSystem, FileSystemRestore, RestoreFileSystemRequest};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::crd::{CurveFileSystem, CurveFileSystemSpec, CurveFileSystemStatus, Phase};
use crate::kubernetes::condition::{ConditionState, set_condition};

const CONDITION: &str = "MetadataCopied";
/// An ordinary copy is complete this long after it was due.
const LATE_SECS: i64 = 120;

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
    let age_secs = now.as_second() - last_secs.unwrap_or((found.created_unix_ms / 1000) as i64);
    let copied = policy.active_copies().and_then(|schedule| match (error, last_secs) {
        ("", _) if age_secs > schedule.every_secs as i64 + LATE_SECS => {
            Some(late_state(schedule, status, now))
        }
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
    for (type_, state) in [(CONDITION, copied), ("Writable", writable)] {
        match state {
            Some(state) => set_condition(&mut status.conditions, type_, state, generation, now),
            None => status.conditions.retain(|condition| condition.type_ != type_),
        }
    }
}

/// A late copy may be a large one, or the first of a new schedule. It gets one more interval from
/// when it was first seen to be late.
fn late_state(
    schedule: CopySchedule,
    status: &CurveFileSystemStatus,
    now: Timestamp,
) -> ConditionState {
    let patience_secs = LATE_SECS.max(schedule.every_secs as i64);
    let old = status.conditions.iter().find(|it| it.type_ == CONDITION);
    let is_overdue = old.is_some_and(|old| {
        let waited_secs = now.duration_since(old.last_transition_time.0).as_secs();
        old.reason == "Overdue" || old.reason == "Due" && waited_secs > patience_secs
    });
    match is_overdue {
        true => ConditionState::no("Overdue", "no metaserver has finished the copy that is due"),
        false => ConditionState::unknown("Due", "a copy is due"),
    }
}

#[cfg(test)]
mod tests {
    use curve_wire::proto::DataPolicy;

    use super::*;
    use crate::testing::fixtures::at;

    #[test]
    fn a_copy_that_never_ends_becomes_overdue() {
        let copies = Some(CopySchedule { every_secs: 3600, keep: 1 });
        let found = FileSystem {
            created_unix_ms: at(0).as_millisecond() as u64,
            policy: Some(DataPolicy { copies, ..DataPolicy::default() }),
            ..FileSystem::default()
        };
        let mut status = CurveFileSystemStatus::default();
        for (second, reason) in
            [(3700, ""), (9000, "Due"), (12_600, "Due"), (12_601, "Overdue"), (12_602, "Overdue")]
        {
            summarize(&found, None, &mut status, at(second));
            assert_eq!(status.conditions.first().map_or("", |it| &it.reason), reason, "{second}");
        }
    }
}
