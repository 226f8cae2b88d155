//! Builds the Job of a CurveRestore, and computes its status. Pure.

use curve_backup::BackupRef;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::context::Settings;
use crate::context::readiness::{NotReady, Readiness, Reason, Report};
use crate::crd::{CurveCluster, CurveRestore, CurveRestoreStatus};
use crate::kubernetes::object::typed;
use crate::protection::backup::{BackupError, job};
use crate::protection::claim_selection::{FileVolume, Volume};

/// `claims` is the number of claims that refer to the restore.
pub fn validate(restore: &CurveRestore, claims: usize) -> Result<(), BackupError> {
    let text = &restore.spec.backup;
    match text.parse::<BackupRef>() {
        Err(why) => Err(BackupError::InvalidBackup { text: text.clone(), why: why.to_string() }),
        Ok(_) if claims == 0 => Err(BackupError::NoClaim),
        Ok(_) => Ok(()),
    }
}

/// The one to report of the reasons why claims are not restored: the first failure, or else the
/// last wait.
pub fn most_urgent(obstacles: Vec<BackupError>) -> Option<BackupError> {
    obstacles.into_iter().reduce(|first, next| {
        let is_failure =
            first.reason() != Reason::Waiting || matches!(first, BackupError::Request(_));
        if is_failure { first } else { next }
    })
}

/// The status after one reconciliation. `restored` has the number of claims if all are restored.
pub fn summarize(
    restore: &CurveRestore,
    restored: Result<usize, BackupError>,
    now: Timestamp,
) -> Report<CurveRestoreStatus> {
    let readiness = match restored {
        Ok(count) => Readiness::ready("Restored", format!("{count} claims are restored")),
        Err(error) => Readiness::of_error(&error),
    };
    readiness.report(restore.status.clone().unwrap_or_default(), restore.metadata.generation, now)
}

/// The Job has the name of the Secret with its credentials. `files` is set for a file claim.
pub fn build_job(
    restore: &CurveRestore,
    cluster: &CurveCluster,
    metadata: &Value,
    (volume_name, files): (&str, Option<FileVolume>),
    credential: Option<String>,
    settings: &Settings,
) -> Result<Job, BackupError> {
    let s3 = restore.spec.s3.with_secret(metadata["name"].as_str().unwrap_or_default());
    let mut args = Vec::from(["restore", &restore.spec.backup, "--overwrite"].map(String::from));
    args.extend(restore.spec.decrypt.then(|| "--decrypt".to_owned()));
    let spec = match files {
        Some(files) => {
            // No pod has used the staging claim, so a repeated Job may delete its files.
            args.extend([format!("id:{}", Volume::Files(files)), "--delete-replaced".to_owned()]);
            let mut spec = job::spec(cluster, credential, Some(&s3), "backup", args, settings)?;
            job::mount_temporary_directory(&mut spec);
            spec
        }
        None => {
            args.extend(["--no-verify", "--name", volume_name].map(String::from));
            job::spec(cluster, credential, Some(&s3), "volume", args, settings)?
        }
    };
    Ok(typed(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protection::backup::staging::Step;

    #[test]
    fn a_failure_of_one_claim_is_not_hidden_by_the_progress_of_others() {
        let waits =
            |claim: &str| BackupError::Populating { claim: claim.into(), step: Step::Binding };
        let fails = |job: &str| BackupError::JobFailed { job: job.into(), why: "x".into() };
        let reported = |all| most_urgent(all).map(|error| error.to_string());
        let mixed = vec![waits("a"), fails("b"), fails("c"), waits("d")];
        assert_eq!(reported(mixed).as_deref(), Some("Job b failed: x"));
        assert_eq!(reported(vec![waits("a"), waits("b")]).as_deref(), Some("claim b: binding"));
        assert_eq!(reported(Vec::new()), None);
    }
}
