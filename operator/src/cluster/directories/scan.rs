//! Jobs that report the free space below the `hostPath`s of nodes, and the cluster's data there.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::cluster::build::job::{Task, build_job};
use crate::cluster::execute::apply::ApplyError;
use crate::cluster::validate::ValidatedCluster;
use crate::context::scan_results::Scan;
use crate::context::{Context, Settings};
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::object::{short_hash, typed};
use crate::node_tasks::Contents;

const COMPONENT: &str = "survey";
const LABEL_JOB: &str = "batch.kubernetes.io/job-name";
/// Kubernetes removes a finished Job after this time, and it is repeated if it is still needed.
const KEEP_SECONDS: u32 = 120;
/// Allows for an image pull.
const DEADLINE_SECONDS: u32 = 300;
/// Leaves the Job controller's rate limit to other Jobs too.
const RUNNING_MAX: usize = 30;

/// The `hostPath`s to look at, by node.
pub type Wanted = BTreeMap<String, BTreeSet<String>>;
/// By node.
pub type Scans = BTreeMap<String, Scan>;

/// Starts the missing Jobs, and returns the state of each. A new `generation` gets new Jobs.
pub async fn run(
    cluster: &ValidatedCluster,
    generation: Option<i64>,
    wanted: &Wanted,
    context: &Context,
) -> Result<Scans, ApplyError> {
    if wanted.is_empty() {
        return Ok(Scans::new());
    }
    let namespace = &context.settings.namespace;
    let own = ListParams::default().labels(&format!("{LABEL_COMPONENT}={COMPONENT}"));
    let unread =
        |kind: &str, source| ApplyError::Read { kind: kind.into(), name: COMPONENT.into(), source };
    let api = Api::<Job>::namespaced(context.client.clone(), namespace);
    let jobs = api.list(&own).await.map_err(|source| unread("Jobs", source))?;
    let pods = Api::<Pod>::namespaced(context.client.clone(), namespace).list(&own).await;
    let pods = pods.map_err(|source| unread("pods", source))?.items;
    let (mut scans, mut to_start, mut running) = (Scans::new(), Vec::new(), 0);
    for (node, paths) in wanted {
        let job = build(cluster, generation, node, paths, &context.settings);
        let name = job.name_any();
        let live = jobs.iter().find(|live| live.name_any() == name);
        let current = live.map_or(Scan::Running, |live| read(live, &pods, paths));
        running += usize::from(live.is_some() && current == Scan::Running);
        let scan = context.scans.latest(name, current);
        to_start.extend(live.is_none().then(|| (scan != Scan::Running, job)));
        scans.insert(node.clone(), scan);
    }
    // Repetitions come last.
    to_start.sort_by_key(|(is_repeated, _)| *is_repeated);
    for (_, job) in to_start.iter().take(RUNNING_MAX.saturating_sub(running)) {
        let created = api.create(&PostParams::default(), job).await;
        created.map_err(|source| ApplyError::Apply {
            kind: "Job".into(),
            name: job.name_any(),
            source,
        })?;
    }
    context.scans.forget_unused();
    Ok(scans)
}

fn build(
    cluster: &ValidatedCluster,
    generation: Option<i64>,
    node: &str,
    paths: &BTreeSet<String>,
    settings: &Settings,
) -> Job {
    let (key, mut mounts, mut volumes) = (cluster.key(), Vec::new(), Vec::<Value>::new());
    let mut args = vec!["survey".to_owned(), key.host_directory()];
    for (n, path) in paths.iter().enumerate() {
        let name = format!("base-{n}");
        args.push(format!("/{name}"));
        mounts.push(json!({"name": name, "mountPath": format!("/{name}"), "readOnly": true}));
        volumes
            .push(json!({"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}}));
    }
    let container =
        json!({"command": ["/usr/bin/curve-operator"], "args": args, "volumeMounts": mounts});
    let id = short_hash(&format!("{} {generation:?} {node} {paths:?}", cluster.uid));
    let name = format!("curve-survey-{id}");
    let task =
        Task { name, component: COMPONENT, node: Some(node), container, volumes: volumes.into() };
    let mut job = build_job(&key, settings, task);
    job["spec"]["backoffLimit"] = json!(1);
    job["spec"]["ttlSecondsAfterFinished"] = json!(KEEP_SECONDS);
    job["spec"]["activeDeadlineSeconds"] = json!(DEADLINE_SECONDS);
    typed(job)
}

/// The report is the termination message of the Job's pod: one `Contents` for each path.
fn read(job: &Job, pods: &[Pod], paths: &BTreeSet<String>) -> Scan {
    let name = job.name_any();
    let report = |pod: &Pod| {
        let container = pod.status.as_ref()?.container_statuses.as_ref()?.first()?;
        let ended = container.state.as_ref()?.terminated.as_ref().filter(|it| it.exit_code == 0)?;
        let all: Vec<Contents> = serde_json::from_str(ended.message.as_ref()?).ok()?;
        (all.len() == paths.len()).then(|| paths.iter().cloned().zip(all).collect())
    };
    let mut own = pods.iter().filter(|pod| pod.labels().get(LABEL_JOB) == Some(&name));
    let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let has_ended =
        conditions.any(|it| matches!(&*it.type_, "Complete" | "Failed") && it.status == "True");
    match own.find_map(report) {
        Some(report) => Scan::Done(report),
        None if has_ended => {
            Scan::Failed(format!("{}/{name}", job.namespace().unwrap_or_default()))
        }
        None => Scan::Running,
    }
}
