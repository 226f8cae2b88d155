//! Computes the MDS request and the status of a CurveWarmup. Pure.

use curve_api::proto::{FileSystem, Warmup, WarmupProgress};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use uuid::Uuid;

use super::WarmupError;
use crate::context::readiness::{Readiness, Reason, Report};
use crate::crd::{CurveWarmup, CurveWarmupStatus, Quantity};

/// The job to start. Its ID changes with the spec, so that an edit starts it again.
pub fn request(warmup: &CurveWarmup) -> Result<Warmup, String> {
    let spec = &warmup.spec;
    let uid = warmup.uid().and_then(|uid| uid.parse::<Uuid>().ok()).unwrap_or_default();
    let rate = Quantity::of_field("bytesPerSecond", spec.bytes_per_second.as_ref())?;
    Ok(Warmup {
        name: warmup.name_any(),
        id: uid.as_u64_pair().1.wrapping_add_signed(warmup.metadata.generation.unwrap_or(1)),
        paths: spec.paths.iter().map(|path| path.clone().into()).collect(),
        file_list: spec.file_list.clone(),
        bytes_per_second: rate.unwrap_or(0),
        pin: spec.pin,
        progress: None,
    })
}

/// The job that the MDS has for `request`, or `None` if it must be started.
pub fn find_job<'a>(
    file_system: &'a FileSystem,
    request: &Warmup,
) -> Result<Option<&'a Warmup>, WarmupError> {
    match &file_system.policy {
        Some(policy) if policy.cache.is_some() => {
            Ok(policy.warmups.iter().find(|job| job.id == request.id))
        }
        _ => Err(WarmupError::NoCache { name: file_system.name.clone() }),
    }
}

/// The status after one reconciliation. A job without progress is queued.
pub fn summarize(
    warmup: &CurveWarmup,
    outcome: Result<Option<WarmupProgress>, WarmupError>,
    now: Timestamp,
) -> Report<CurveWarmupStatus> {
    let mut status = warmup.status.clone().unwrap_or_default();
    let readiness = match outcome {
        Ok(progress) => {
            status.progress = progress.as_ref().map(ToString::to_string).unwrap_or_default();
            describe(progress)
        }
        Err(error) => Readiness::of_error(&error),
    };
    readiness.report(status, warmup.metadata.generation, now)
}

fn describe(progress: Option<WarmupProgress>) -> Readiness {
    let waiting = |message| Readiness::not_ready(Reason::Waiting, message);
    let Some(progress) = progress else { return waiting("queued".to_owned()) };
    match (progress.has_ended, progress.error.is_empty()) {
        (true, true) => Readiness::ready("Loaded", progress.to_string()),
        (true, false) => Readiness::not_ready(Reason::JobFailed, progress.error),
        (false, true) => waiting("loading".to_owned()),
        (false, false) => waiting(format!("retrying: {}", progress.error)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::crd::Phase;
    use crate::testing::fixtures::{at, resource};

    fn warmup() -> CurveWarmup {
        resource("images", json!({"fileSystem": "data", "paths": ["/images"]}))
    }

    #[test]
    fn a_job_needs_a_cache_and_starts_again_after_an_edit() {
        let mut warmup = warmup();
        let first = request(&warmup).expect("valid");
        let mut file_system = FileSystem::default();
        assert!(matches!(find_job(&file_system, &first), Err(WarmupError::NoCache { .. })));
        let policy = file_system.policy.get_or_insert_default();
        policy.cache = Some(Default::default());
        policy.warmups.push(first.clone());
        assert!(matches!(find_job(&file_system, &first), Ok(Some(_))));
        warmup.metadata.generation = Some(2);
        assert!(matches!(find_job(&file_system, &request(&warmup).expect("valid")), Ok(None)));
    }

    #[test]
    fn only_a_job_that_has_ended_is_ready_or_failed() {
        let progress = |has_ended, error: &str| {
            Some(WarmupProgress { has_ended, error: error.into(), ..Default::default() })
        };
        for (progress, phase, message) in [
            (None, Phase::Pending, "queued"),
            (progress(false, ""), Phase::Pending, "loading"),
            (progress(false, "timeout"), Phase::Pending, "retrying: timeout"),
            (progress(true, "no such file"), Phase::Failed, "no such file"),
            (progress(true, ""), Phase::Ready, "0 of 0 files"),
        ] {
            let is_queued = progress.is_none();
            let status = summarize(&warmup(), Ok(progress), at(0)).status;
            assert_eq!(status.phase, phase, "{message}");
            assert!(status.conditions[0].message.starts_with(message), "{status:?}");
            assert_eq!(status.progress.is_empty(), is_queued);
        }
    }
}
