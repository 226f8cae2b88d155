//! Health messages about background jobs that fail or are overdue. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_api::proto::DataPolicy;
use curve_types::{CHUNK_SIZE, CopysetId, VolumeId, abbreviate};

use crate::plan::{SCRUB_PERIOD, due_metadata_copy};
use crate::state::Volume;
use crate::view::delays::DueWork;
use crate::view::{ClusterView, Condition, lost_blocks};

/// A copy of the state is stored within seconds, and the kubelet updates a Secret within two minutes.
const DELAY_MAX: Duration = Duration::from_mins(5);
/// A metadata copy may take its whole interval, within these bounds.
const COPY_DELAY_MAX: Duration = Duration::from_hours(1);
/// For a copyset whose last scrub is two periods old. Leaders change, so it cannot be a whole period.
const OLD_SCRUB_DELAY_MAX: Duration = Duration::from_hours(24);
/// One bucket can fail the jobs of thousands of file systems.
const SHOWN_MAX: usize = 5;

pub fn job_messages(view: ClusterView<'_>) -> Vec<String> {
    let file_systems = view.state.volumes.file_systems_after("");
    let mut messages = Vec::from_iter(file_systems.flat_map(|(id, it)| job_problems(view, id, it)));
    if let more @ 1.. = messages.len().saturating_sub(SHOWN_MAX) {
        messages.truncate(SHOWN_MAX);
        messages.push(format!("file systems have {more} more problems: see `curve fs list`"));
    }
    messages.extend(overdue_messages(view));
    messages
}

/// All that the owner of a file system needs to know.
pub fn file_system_problems(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> Vec<String> {
    let (mut problems, name) = (job_problems(view, id, volume), &volume.name);
    if let count @ 1.. = count_without_quorum(view, id, volume) {
        problems.push(format!(
            "file system {name} has {count} copysets without a quorum, so IO waits: see \
             `curve copyset list`"
        ));
    }
    if !lost_blocks::damaged_chunks(view, volume).is_empty() {
        problems.push(format!(
            "file system {name} has corrupt blocks with no intact replica: `curve fs check {name}` \
             lists the files"
        ));
    }
    problems
}

/// Counts the copysets of a file system's partitions and data. An election is no outage, and neither
/// is a server that has had no time to report to a new MDS leader.
fn count_without_quorum(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> usize {
    let (copysets, volumes) = (&view.state.copysets, &view.state.volumes);
    let lacks_quorum = |id: &CopysetId| {
        let copyset = &copysets[id];
        let up = copyset.voters.iter().filter(|it| !view.soft_state.is_down(**it, view.now));
        up.count() < copyset.quorum()
            && matches!(view.shown_condition(*id, copyset), Condition::Unavailable)
    };
    let mut own = copysets.of_partitions(id, volume.pool);
    own.truncate((volume.size / CHUNK_SIZE) as usize);
    if let Some(data_id) = volumes.data_volume(volume)
        && let Some(data) = volumes.get(&data_id)
    {
        own.extend(copysets.with_data(data_id, data));
    }
    own.into_iter().filter(lacks_quorum).count()
}

fn job_problems(view: ClusterView<'_>, id: VolumeId, volume: &Volume) -> Vec<String> {
    let mut texts = BTreeSet::from_iter(view.soft_state.job_problems.of(id, view.now).cloned());
    if let Some(policy) = volume.policy() {
        let due = due_metadata_copy(view, id, volume);
        let delay = due.map(|work| view.soft_state.delays.of(work, view.now)).unwrap_or_default();
        texts.extend(policy_problems(policy, delay));
    }
    texts.iter().map(|text| format!("file system {} {text}", volume.name)).collect()
}

/// `copy_delay` is the time since a metadata copy became due.
fn policy_problems(policy: &DataPolicy, copy_delay: Duration) -> Vec<String> {
    if policy.is_displaced {
        return vec!["is read-only: a restore has taken it over".to_owned()];
    }
    let mut problems = Vec::new();
    let restore = policy.restore.as_ref().filter(|restore| !restore.is_complete());
    let failed = restore.filter(|it| it.progress.as_ref().is_some_and(|it| it.has_failed));
    problems.extend(failed.map(|restore| format!("cannot be restored: {restore}")));
    let run = policy.last_run.as_ref().filter(|run| !run.error.is_empty());
    problems.extend(run.map(|run| format!("cannot apply its lifecycle rules: {}", run.error)));
    for import in &policy.imports {
        problems
            .extend(import.error().map(|error| format!("cannot import {}: {error}", import.path)));
    }
    let status = policy.copy_status.as_ref().filter(|status| !status.error.is_empty());
    match (policy.active_copies(), status) {
        (Some(_), Some(status)) => {
            problems.push(format!("cannot copy its metadata: {}", status.error));
        }
        (None, Some(status)) if status.count > 0 => {
            problems.push(format!("cannot delete its metadata copies: {}", status.error));
        }
        (Some(schedule), None) => {
            let limit = Duration::from_secs(schedule.every_secs).clamp(DELAY_MAX, COPY_DELAY_MAX);
            let text = || format!("has an overdue metadata copy ({schedule}): check its bucket");
            problems.extend((copy_delay > limit).then(text));
        }
        (None, _) => {}
    }
    problems
}

fn overdue_messages(view: ClusterView<'_>) -> Vec<String> {
    let (mut messages, mut unscrubbed, mut servers) = (Vec::new(), 0, Vec::new());
    for (work, delay) in view.soft_state.delays.all(view.now) {
        match work {
            DueWork::Scrub { last_unix_ms, .. } => {
                let age = Duration::from_millis(view.now_unix_ms.saturating_sub(last_unix_ms));
                let is_old = last_unix_ms > 0 && age > 2 * SCRUB_PERIOD;
                let limit = if is_old { OLD_SCRUB_DELAY_MAX } else { SCRUB_PERIOD };
                unscrubbed += u32::from(delay > limit);
            }
            DueWork::StateCopy { device, .. } if delay > DELAY_MAX => {
                servers.extend(view.state.devices.get(&device).map(|it| it.name.clone()));
            }
            DueWork::ClusterKeySwitch if delay > DELAY_MAX => {
                let reasons = view.soft_state.keys.iter().map(|keys| &keys.rotation_waiting_for);
                messages
                    .extend(reasons.map(|it| format!("the new cluster key is not in use: {it}")));
            }
            _ => {}
        }
    }
    if unscrubbed > 0 {
        messages.push(format!(
            "the scrubs of {unscrubbed} copysets are overdue: see `curve scrub status`, and widen \
             their window if they have one"
        ));
    }
    if !servers.is_empty() {
        let servers = abbreviate(&servers, SHOWN_MAX);
        messages
            .push(format!("the copy of the MDS state is outdated on {servers}: see their logs"));
    }
    messages
}
