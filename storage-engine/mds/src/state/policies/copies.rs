//! Changes to the schedule of metadata copies, and to the state of a restore.

use curve_api::proto::{CopySchedule, DataPolicy, RestoreProgress};

use crate::state::refusal::invalid;
use crate::state::{Reason, Refusal, Volume};

fn refuse(volume: &Volume, problem: &str) -> Refusal {
    Refusal::new(Reason::Precondition, format!("file system {:?} {problem}", volume.name))
}

pub fn set_schedule(
    volume: &Volume,
    policy: &mut DataPolicy,
    schedule: CopySchedule,
) -> Result<(), Refusal> {
    schedule.validate().map_err(invalid)?;
    if volume.bucket().is_none() {
        return Err(refuse(volume, "has no bucket for copies of its metadata"));
    }
    policy.copies = Some(schedule);
    Ok(())
}

pub fn request(volume: &Volume, policy: &mut DataPolicy) -> Result<(), Refusal> {
    if policy.is_read_only() {
        return Err(refuse(volume, "is read-only, and stores nothing in the bucket"));
    }
    if policy.active_copies().is_none() {
        return Err(refuse(volume, "makes no copies of its metadata: set an interval"));
    }
    policy.copy_request += 1;
    Ok(())
}

pub fn take_over(volume: &Volume, policy: &mut DataPolicy) -> Result<(), Refusal> {
    if policy.is_displaced {
        let problem = "has lost its objects to another one: restore the newest copy instead";
        return Err(refuse(volume, problem));
    }
    let restore = policy.restore.as_mut().ok_or_else(|| refuse(volume, "is not a restore"))?;
    restore.takes_over = true;
    Ok(())
}

/// Ignores a report that is behind, which a metaserver may send just after it has lost the job.
pub fn record_progress(policy: &mut DataPolicy, progress: RestoreProgress) {
    let stage = |it: &RestoreProgress| (it.owns_objects, it.is_loaded, it.segments);
    if let Some(restore) = &mut policy.restore
        && !restore.has_lost_records
        && restore.progress.as_ref().is_none_or(|old| stage(old) <= stage(&progress))
    {
        restore.progress = Some(progress);
    }
}
