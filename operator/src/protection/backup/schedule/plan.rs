//! Builds the CronJob of a CurveBackupSchedule. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::CronJob;
use kube::{Resource, ResourceExt};
use serde_json::json;

use crate::context::Settings;
use crate::crd::{CurveBackupSchedule, CurveCluster};
use crate::kubernetes::object::typed;
use crate::protection::backup::{BackupError, LABEL_OWNER, job};
use crate::protection::claim_selection::Volume;

/// `volumes` are the selected ones by `NAMESPACE/CLAIM`.
pub fn build(
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
    volumes: &BTreeMap<String, Volume>,
    settings: &Settings,
) -> Result<CronJob, BackupError> {
    let name = schedule.name_any();
    let spec = &schedule.spec;
    // `curve backup create` needs at least one directory.
    let has_files = volumes.values().any(|volume| matches!(volume, Volume::Files(_)));
    let [noun, verb] = if has_files { ["backup", "create"] } else { ["volume", "backup"] };
    let mut args = vec![verb.into(), "--request-id=$(JOB_UID)".into()];
    args.extend([format!("--keep={}", spec.keep), format!("--snapshot-owner={name}")]);
    args.extend(spec.max_data_age_days.map(|days| format!("--max-data-age={days}d")));
    args.extend(volumes.iter().map(|(claim, volume)| {
        let flag = if has_files && matches!(volume, Volume::Block(_)) { "--volume=" } else { "" };
        // Kubelet would expand `$(NAME)`.
        format!("{flag}{name}/{claim}=id:{volume}").replace('$', "$$")
    }));
    let mut job = job::spec(cluster, None, &spec.s3, noun, args, settings)?;
    if let Some(placement) = &spec.placement {
        job["template"]["spec"]["nodeSelector"] = json!(placement.node_selector);
        job["template"]["spec"]["tolerations"] = json!(placement.tolerations);
    }
    let labels = json!({"app.kubernetes.io/name": "curve", LABEL_OWNER: schedule.uid()});
    Ok(typed(json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {
            "name": format!("{name}-backup"),
            "namespace": schedule.namespace(),
            "labels": labels,
            "ownerReferences": schedule.controller_owner_ref(&()).as_slice(),
        },
        "spec": {
            "schedule": spec.schedule.trim(),
            "timeZone": spec.time_zone.as_deref().unwrap_or("Etc/UTC"),
            "suspend": spec.suspend || volumes.is_empty(),
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {"metadata": {"labels": labels}, "spec": job},
        },
    })))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::fixtures::{cluster_with, resource, settings};

    const ID: &str = "00000000-0000-0000-0000-000000000001";

    fn cron_job(claims: &[&str]) -> Value {
        let spec = json!({
            "cluster": "demo", "schedule": "@daily", "selector": {}, "keep": 3, "maxDataAgeDays": 20,
            "s3": {"bucket": "b", "credentialsSecret": "keys"},
        });
        let volume = Volume::Block(ID.parse().expect("an ID"));
        let volumes = claims.iter().map(|claim| (claim.to_string(), volume.clone()));
        let cluster = cluster_with(json!({}));
        json!(
            build(&resource("nightly", spec), &cluster, &volumes.collect(), &settings())
                .expect("valid")
        )
    }

    #[test]
    fn each_claim_is_a_series_of_the_one_job() {
        let spec = &cron_job(&["app/db"])["spec"];
        let args = &spec["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"];
        for arg in ["--keep=3", "--max-data-age=20d", &format!("nightly/app/db=id:{ID}")] {
            assert!(args.as_array().expect("a list").contains(&json!(arg)), "{arg}: {args}");
        }
        assert_eq!(spec["suspend"], false);
    }

    #[test]
    fn a_schedule_without_claims_starts_no_job() {
        assert_eq!(cron_job(&[])["spec"]["suspend"], true);
    }
}
