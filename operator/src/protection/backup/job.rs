//! The pods and Jobs that run `curve` with a bucket, their S3 credentials, and their results.

use std::collections::BTreeMap;

use curve_api::proto::{Bucket, BucketOptions};
use curve_backup::EXIT_SKIPPED;
use k8s_openapi::ByteString;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::BackupError;
use crate::cluster::image_pull_secrets;
use crate::cluster::validate::validate;
use crate::context::Settings;
use crate::crd::{BackupBucket, CurveCluster, Placement};
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::pod::error_lines;
use crate::kubernetes::request::at;
use crate::kubernetes::security;

const KEYS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", SESSION_TOKEN];
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const CA: &str = "ca.crt";
const LABEL_JOB_UID: &str = "batch.kubernetes.io/controller-uid";
const RETRIES: u32 = 2;
/// A Job whose pod cannot start never fails, and blocks the later runs of its schedule.
const START_OVERDUE: SignedDuration = SignedDuration::from_mins(5);

/// The entries of the bucket's Secrets that a Job uses.
pub async fn read_secrets(
    client: &Client,
    namespace: &str,
    s3: &BackupBucket,
) -> Result<BTreeMap<String, ByteString>, BackupError> {
    let (api, mut found) = (Api::<Secret>::namespaced(client.clone(), namespace), BTreeMap::new());
    let ca = s3.ca_secret.as_ref().map(|name| (name, &[CA][..]));
    let keys = (!s3.credentials_secret.is_empty()).then_some((&s3.credentials_secret, &KEYS[..]));
    for (name, keys) in keys.into_iter().chain(ca) {
        let path = || format!("{namespace}/{name}");
        let secret = api.get_opt(name).await.map_err(at("read a Secret"))?;
        let mut data = secret
            .ok_or_else(|| BackupError::NoSecret { secret: path() })?
            .data
            .unwrap_or_default();
        for key in keys {
            match data.remove_entry(*key) {
                None if *key != SESSION_TOKEN => {
                    return Err(BackupError::NoKey { secret: path(), key });
                }
                entry => found.extend(entry),
            }
        }
    }
    Ok(found)
}

/// The spec of a Job that runs `curve NOUN ARGS`, in which `$(JOB_UID)` is the Job's UID. It mounts the
/// Secret `credential`, or else that of the administrator.
pub fn spec(
    cluster: &CurveCluster,
    credential: Option<String>,
    s3: Option<&BackupBucket>,
    noun: &str,
    mut args: Vec<String>,
    settings: &Settings,
) -> Result<Value, BackupError> {
    let invalid = |problem| BackupError::InvalidCluster { name: cluster.name_any(), problem };
    let cluster = validate(cluster, &settings.image).map_err(invalid)?;
    args.extend(s3.into_iter().flat_map(bucket_flags));
    let key = |name| {
        let entry = json!({"name": s3?.credentials_secret, "key": name, "optional": true});
        Some(json!({"name": name, "valueFrom": {"secretKeyRef": entry}}))
    };
    let mut env = Vec::from_iter(KEYS.into_iter().filter_map(key));
    let uid = json!({"fieldPath": format!("metadata.labels['{LABEL_JOB_UID}']")});
    env.push(json!({"name": "JOB_UID", "valueFrom": {"fieldRef": uid}}));
    env.push(json!({"name": "CURVE_CONFIG", "value": "/etc/curve/client/client.toml"}));
    let credential = credential.unwrap_or_else(|| cluster.key().admin_secret());
    let secrets = [("client", Some(credential)), ("s3", s3.and_then(|s3| s3.ca_secret.clone()))];
    let mount = |(name, secret): (&str, Option<String>)| {
        let volume = json!({"name": name, "secret": {"secretName": secret?, "defaultMode": 0o440}});
        Some((
            volume,
            json!({"name": name, "mountPath": format!("/etc/curve/{name}"), "readOnly": true}),
        ))
    };
    let (volumes, mounts): (Vec<_>, Vec<_>) = secrets.into_iter().filter_map(mount).unzip();
    Ok(json!({
        "backoffLimit": RETRIES,
        "template": {
            "metadata": {"labels": {"app.kubernetes.io/name": "curve", LABEL_COMPONENT: "backup"}},
            "spec": {
                "restartPolicy": "Never",
                "automountServiceAccountToken": false,
                "tolerations": cluster.mds.tolerations,
                "enableServiceLinks": false,
                "imagePullSecrets": image_pull_secrets(&cluster, settings),
                "securityContext": security::non_root_pod(false),
                "containers": [{
                    "name": "backup",
                    "image": cluster.image,
                    "imagePullPolicy": cluster.pull_policy,
                    "command": ["/usr/bin/curve", noun],
                    "args": args,
                    "env": env,
                    "resources": {"requests": {"cpu": "50m", "memory": "256Mi"}},
                    "securityContext": security::container(),
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "volumeMounts": mounts,
                }],
                "volumes": volumes,
            },
        },
    }))
}

/// Adds a volume, which has a name, to the pod of a spec.
pub fn mount(spec: &mut Value, volume: Value, path: &str) {
    let pod = &mut spec["template"]["spec"];
    if let Some(mounts) = pod["containers"][0]["volumeMounts"].as_array_mut() {
        mounts.push(json!({"name": volume["name"], "mountPath": path}));
    }
    if let Some(volumes) = pod["volumes"].as_array_mut() {
        volumes.push(volume);
    }
}

/// A restore of files keeps a large table of hard links there.
pub fn mount_temporary_directory(spec: &mut Value) {
    mount(spec, json!({"name": "tmp", "emptyDir": {}}), "/tmp");
}

pub fn place(spec: &mut Value, placement: Option<&Placement>) {
    if let Some(placement) = placement {
        spec["template"]["spec"]["nodeSelector"] = json!(placement.node_selector);
        spec["template"]["spec"]["tolerations"] = json!(placement.tolerations);
    }
}

/// The settings with which the operator itself reads a bucket. `secrets` come from `read_secrets`.
pub fn bucket(s3: &BackupBucket, secrets: &BTreeMap<String, ByteString>) -> Bucket {
    let text = |key| secrets.get(key).map(|it| String::from_utf8_lossy(&it.0).into_owned());
    let [access_key, secret_key, session_token] = KEYS.map(|key| text(key).unwrap_or_default());
    let BackupBucket { bucket: name, endpoint, region, prefix, virtual_hosted, proxy, .. } =
        s3.clone();
    let ca_certificates = text(CA).unwrap_or_default();
    let options = BucketOptions {
        virtual_hosted,
        ca_certificates,
        proxy,
        session_token,
        ..Default::default()
    };
    let options = Some(options);
    let mut bucket = Bucket {
        name,
        endpoint,
        region,
        prefix,
        access_key,
        secret_key,
        options,
        ..Bucket::default()
    };
    curve_bucket::trim_location(&mut bucket);
    bucket
}

fn bucket_flags(s3: &BackupBucket) -> Vec<String> {
    let BackupBucket { bucket, endpoint, region, prefix, virtual_hosted, ca_secret, proxy, .. } =
        s3;
    let texts = [
        ("bucket", bucket),
        ("endpoint", endpoint),
        ("region", region),
        ("prefix", prefix),
        ("proxy", proxy),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    // Kubelet would expand `$(NAME)`.
    let mut args =
        Vec::from_iter(texts.map(|(flag, text)| format!("--{flag}={}", text.replace('$', "$$"))));
    args.extend(virtual_hosted.then(|| "--virtual-hosted".to_owned()));
    args.extend(ca_secret.as_ref().map(|_| format!("--ca-file=/etc/curve/s3/{CA}")));
    args
}

fn has_condition(job: &Job, kind: &str) -> bool {
    let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|one| one.type_ == kind && one.status == "True")
}

/// Whether the Job has given up.
pub fn has_failed(job: &Job) -> bool {
    has_condition(job, "Failed")
}

/// Whether the Job will run no further pod.
pub fn has_ended(job: &Job) -> bool {
    has_failed(job) || has_condition(job, "Complete")
}

/// Oldest first.
async fn pods(client: &Client, job: &Job) -> Result<Vec<Pod>, BackupError> {
    let own =
        ListParams::default().labels(&format!("{LABEL_JOB_UID}={}", job.uid().unwrap_or_default()));
    let api = Api::<Pod>::namespaced(client.clone(), &job.namespace().unwrap_or_default());
    let mut pods = api.list(&own).await.map_err(at("list a Job's pods"))?.items;
    pods.sort_by_key(ResourceExt::creation_timestamp);
    Ok(pods)
}

/// The error with which a pod has ended. The last error of a backup only counts the earlier ones.
fn first_error(pod: &Pod) -> Option<&str> {
    error_lines(end_of(pod)?.message.as_ref()?).next()
}

fn end_of(pod: &Pod) -> Option<&ContainerStateTerminated> {
    let container = pod.status.as_ref()?.container_statuses.as_ref()?.last()?;
    container.state.as_ref()?.terminated.as_ref()
}

/// What the last pod of a Job has written to its termination log.
pub async fn summary(client: &Client, job: &Job) -> Result<Option<String>, BackupError> {
    Ok(pods(client, job).await?.last().and_then(|pod| end_of(pod)?.message.clone()))
}

/// The error of the latest attempt that has failed. The Job gives up only a minute after the first.
pub async fn last_error(client: &Client, job: &Job) -> Result<Option<String>, BackupError> {
    if job.status.as_ref().and_then(|status| status.failed).unwrap_or(0) == 0 {
        return Ok(None);
    }
    Ok(pods(client, job).await?.iter().rev().find_map(first_error).map(str::to_owned))
}

/// Whether the Job has succeeded. If it has given up, the error has the reason from its last pod.
pub async fn has_succeeded(client: &Client, job: &Job) -> Result<bool, BackupError> {
    let now = Timestamp::now();
    let needs_pod = has_failed(job) || is_idle(job, now);
    let pod = if needs_pod { pods(client, job).await?.pop() } else { None };
    judge(job, &pod.unwrap_or_default(), now)
}

/// `pod` is the newest one. It is empty if there is none, or if it does not matter.
fn judge(job: &Job, pod: &Pod, now: Timestamp) -> Result<bool, BackupError> {
    let path = format!("{}/{}", job.namespace().unwrap_or_default(), job.name_any());
    if has_failed(job) {
        let why = first_error(pod).unwrap_or("see its pods").to_owned();
        return Err(
            match end_of(pod).is_some_and(|end| end.exit_code == i32::from(EXIT_SKIPPED)) {
                true => BackupError::GroupSkipped { job: path, why },
                false => BackupError::JobFailed { job: path, why },
            },
        );
    }
    if is_idle(job, now) && is_start_overdue(job, pod, now) {
        return Err(BackupError::JobNotStarted { job: path });
    }
    Ok(has_condition(job, "Complete"))
}

/// Whether the Job started long ago and has no ready pod. That also holds for a healthy Job between
/// retries, and until its finished pod is counted.
fn is_idle(job: &Job, now: Timestamp) -> bool {
    let idle = job.status.as_ref().filter(|own| own.ready.max(own.succeeded).unwrap_or(0) == 0);
    let start = idle.and_then(|own| own.start_time.as_ref());
    start.is_some_and(|start| now.duration_since(start.0) > START_OVERDUE)
}

/// Whether the newest pod has been pending for too long, or the Job has been without a pod.
fn is_start_overdue(job: &Job, pod: &Pod, now: Timestamp) -> bool {
    let is_overdue = |time: &Time| now.duration_since(time.0) > START_OVERDUE;
    match pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Running" | "Succeeded") => false,
        Some("Pending") => pod.creation_timestamp().as_ref().is_some_and(is_overdue),
        // The last pod ended when the Job controller last changed the status.
        _ => {
            let writes = job
                .managed_fields()
                .iter()
                .filter(|it| it.subresource.as_deref() == Some("status"));
            let ended = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
            // The Job controller may not have seen the pod fail yet.
            let ended = ended.filter_map(|condition| condition.last_transition_time.as_ref());
            writes.filter_map(|it| it.time.as_ref()).chain(ended).all(is_overdue)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures;

    fn judge_at(second: i64, job: Value, pod: Value) -> Result<bool, String> {
        let metadata = json!({"namespace": "curve", "name": "run"});
        let job = serde_json::from_value(json!({"metadata": metadata, "status": job}));
        let metadata = json!({"creationTimestamp": fixtures::at(100).to_string()});
        let pod = serde_json::from_value(json!({"metadata": metadata, "status": pod}));
        let judged = judge(&job.expect("a Job"), &pod.expect("a Pod"), fixtures::at(second));
        judged.map_err(|error| error.to_string())
    }

    #[test]
    fn a_failed_job_reports_its_first_error() {
        let failed = || json!({"conditions": [{"type": "Failed", "status": "True"}]});
        let log = "warning: slow\nerror: no bucket\nerror: 1 of 2 backups failed\n";
        let state = json!({"terminated": {"exitCode": 1, "message": log}});
        let pod = json!({"containerStatuses": [{"state": state}]});
        assert_eq!(judge_at(0, failed(), pod), Err("Job curve/run failed: no bucket".into()));
        assert_eq!(
            judge_at(0, failed(), json!({})),
            Err("Job curve/run failed: see its pods".into())
        );
    }

    #[test]
    fn only_a_pod_that_stays_pending_fails_a_running_job() {
        let started = || json!({"startTime": fixtures::at(0).to_string()});
        assert_eq!(judge_at(400, started(), json!({"phase": "Pending"})), Ok(false));
        assert!(judge_at(401, started(), json!({"phase": "Pending"})).is_err());
        assert_eq!(judge_at(401, started(), json!({"phase": "Running"})), Ok(false));
    }
}
