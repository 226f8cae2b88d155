use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ObjectMeta;
use serde_json::json;

use super::*;
use crate::cluster::build::build_volumes;
use crate::cluster::plan::placement::Bindings;
use crate::cluster::validate::ValidatedCluster;
use crate::testing::fixtures::{
    at as second, cluster_with, nodes, on_host_devices, pod, settings, stateful_set, validated_with,
};

fn key() -> ClusterKey {
    ClusterKey { namespace: "curve".into(), name: "demo".into() }
}

fn destroying() -> CurveCluster {
    cluster_with(json!({"deletionPolicy": "Destroy", "destroyConfirmation": "demo"}))
}

fn observed(pods: Vec<Pod>, sets: Vec<StatefulSet>) -> Observed {
    let cluster = validated_with(json!({}));
    let bound =
        |count: u32| (0..count).map(|i| (i, format!("node{}", i + 1))).collect::<Bindings>();
    let secret = |name: &str| (name.to_owned(), Secret::default());
    let metadata = ObjectMeta { name: Some("curve-curve-demo-csi".into()), ..Default::default() };
    Observed {
        nodes: nodes(3),
        volumes: build_volumes(
            &cluster,
            &[bound(3), bound(3)],
            &Default::default(),
            &Observed::default(),
        ),
        pods,
        stateful_sets: sets,
        secrets: [secret("demo-ca"), secret("demo-mds-tls")].into(),
        connections: [secret("curve-curve-demo-csi")].into(),
        roles: vec![Role { metadata: metadata.clone(), ..Role::default() }],
        role_bindings: vec![RoleBinding { metadata, ..RoleBinding::default() }],
        ..Observed::default()
    }
}

fn claims(count: usize) -> Vec<PersistentVolumeClaim> {
    let claim = |i| {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some(format!("device-demo-default-{i}"));
        claim
    };
    (0..count).map(claim).collect()
}

fn job(name: String, succeeded: i32, failed: i32) -> Job {
    serde_json::from_value(json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "status": {"succeeded": succeeded, "failed": failed},
    }))
    .expect("a Job")
}

#[test]
fn retain_keeps_data_claims_and_keys() {
    let sets = vec![stateful_set("demo-mds", None)];
    let observed = observed(vec![pod("demo-mds", 0, "new")], sets);
    let leftovers = Leftovers { claims: claims(3), ..Leftovers::default() };
    let plan = plan_teardown(&cluster_with(json!({})), &key(), &observed, &leftovers);
    let expected = TeardownPlan {
        delete_stateful_sets: vec!["demo-mds".into()],
        delete_role_bindings: vec!["curve-curve-demo-csi".into()],
        delete_roles: vec!["curve-curve-demo-csi".into()],
        delete_connections: vec!["curve-curve-demo-csi".into()],
        ..TeardownPlan::default()
    };
    assert_eq!(plan, expected);
}

#[test]
fn destroy_waits_for_the_volumes_of_users() {
    let leftovers = Leftovers { dependents: vec!["pvc-1".into()], ..Leftovers::default() };
    let sets = vec![stateful_set("demo-mds", None)];
    let plan = plan_teardown(&destroying(), &key(), &observed(Vec::new(), sets), &leftovers);
    let waiting = plan.waiting_for.clone().expect("waits");
    assert!(waiting.starts_with("1 PersistentVolumes still use this cluster (pvc-1)"), "{waiting}");
    let nothing = TeardownPlan { waiting_for: plan.waiting_for.clone(), ..TeardownPlan::default() };
    assert_eq!(plan, nothing);
}

#[test]
fn destroy_erases_only_after_every_process_has_stopped() {
    let observed = observed(vec![pod("demo-mds", 0, "new")], Vec::new());
    let plan = plan_teardown(&destroying(), &key(), &observed, &Leftovers::default());
    assert_eq!(plan.waiting_for.as_deref(), Some("1 pods are stopping"));
    assert!(plan.erase.is_empty() && plan.delete_volumes.is_empty());
}

#[test]
fn destroy_erases_each_node_once_and_then_deletes_volumes_and_keys() {
    let observed = observed(Vec::new(), Vec::new());
    let mut leftovers = Leftovers { claims: claims(3), ..Leftovers::default() };
    let plan = plan_teardown(&destroying(), &key(), &observed, &leftovers);
    assert_eq!(plan.erase.len(), 3);
    assert_eq!(plan.delete_claims.len(), 3);
    assert!(plan.delete_volumes.is_empty() && plan.waiting_for.is_some());

    leftovers.claims.clear();
    let names: Vec<String> = plan.erase.iter().map(|target| target.job_name(&key())).collect();
    leftovers.jobs = names.iter().map(|name| job(name.clone(), 0, 1)).collect();
    let plan = plan_teardown(&destroying(), &key(), &observed, &leftovers);
    assert_eq!(plan.waiting_for.as_deref(), Some("data is being erased on node1, node2, node3"));
    assert!(plan.erase.is_empty());

    leftovers.jobs = names.iter().map(|name| job(name.clone(), 1, 0)).collect();
    let plan = plan_teardown(&destroying(), &key(), &observed, &leftovers);
    assert_eq!(plan.waiting_for, None);
    assert_eq!(plan.delete_volumes.len(), 6);
    assert_eq!(plan.delete_secrets, ["demo-ca", "demo-mds-tls"]);
    assert_eq!(plan.delete_jobs.len(), 3);
}

#[test]
fn a_node_that_cannot_be_erased_is_named() {
    let observed = observed(Vec::new(), Vec::new());
    let targets = directory_targets(&key(), &observed.volumes);
    let jobs = targets.iter().enumerate().map(|(i, target)| {
        let failed = if i == 0 { ATTEMPTS + 1 } else { 0 };
        job(target.job_name(&key()), i32::from(i > 0), failed)
    });
    let leftovers = Leftovers { jobs: jobs.collect(), ..Leftovers::default() };
    let plan = plan_teardown(&destroying(), &key(), &observed, &leftovers);
    let waiting = plan.waiting_for.expect("waits");
    assert!(waiting.contains("failed to erase data on node1"), "{waiting}");
    assert!(plan.delete_volumes.is_empty());
}

#[test]
fn a_node_that_left_the_cluster_is_not_waited_for() {
    let mut observed = observed(Vec::new(), Vec::new());
    observed.nodes.clear();
    let plan = plan_teardown(&destroying(), &key(), &observed, &Leftovers::default());
    assert_eq!(plan.waiting_for, None);
    assert_eq!(plan.delete_volumes.len(), 6);
}

#[test]
fn only_directories_of_this_cluster_are_erased() {
    let mut observed = observed(Vec::new(), Vec::new());
    for (volume, path) in observed.volumes.iter_mut().zip([
        "/",
        "/etc",
        "/var/lib/curve/other-demo/x",
        "curve-demo/x",
    ]) {
        let source = volume.spec.as_mut().and_then(|spec| spec.local.as_mut());
        source.expect("a host path").path = path.into();
    }
    let targets = directory_targets(&key(), &observed.volumes[..4]);
    assert!(targets.is_empty(), "{targets:?}");
    let targets = directory_targets(&key(), &observed.volumes[4..]);
    let is_ours = |target: &EraseTarget| matches!(target, EraseTarget::Directories { base, .. } if base == "/var/lib/curve");
    assert!(!targets.is_empty() && targets.iter().all(is_ours), "{targets:?}");
}

#[test]
fn clusters_that_share_a_directory_erase_their_own_pods_data() {
    let [one, other] = [("a", "b-c"), ("a-b", "c")].map(|(namespace, name)| {
        let key = ClusterKey { namespace: namespace.into(), name: name.into() };
        let cluster = ValidatedCluster {
            namespace: namespace.into(),
            name: name.into(),
            ..validated_with(json!({}))
        };
        let bound: Bindings = (0..3).map(|n| (n, format!("node{}", n + 1))).collect();
        let volumes = build_volumes(
            &cluster,
            &[bound.clone(), bound],
            &Default::default(),
            &Observed::default(),
        );
        let targets = directory_targets(&key, &volumes);
        assert_eq!(targets.len(), 3);
        let jobs = targets.iter().map(|target| build_erase_job(&key, target, &settings(), false));
        let arguments = jobs.flat_map(|job| {
            let pod = job.spec.expect("spec").template.spec.expect("a pod");
            pod.containers[0].args.clone().expect("arguments").into_iter().skip(1)
        });
        arguments.collect::<BTreeSet<String>>()
    });
    assert_eq!((one.len(), other.len()), (6, 6));
    let is_within = |path: &String| other.iter().any(|other| other.starts_with(path));
    assert!(!one.iter().any(is_within), "{one:?}, {other:?}");
}

#[test]
fn destroy_erases_a_raw_disk_before_it_deletes_its_claim() {
    let mut cluster = destroying();
    cluster.status.get_or_insert_default().cluster_id = "the-id".into();
    let raw = validated_with(on_host_devices(&["node1"]));
    let bindings = [Bindings::new(), [(0, "node1".to_owned())].into()];
    let volumes = build_volumes(&raw, &bindings, &Default::default(), &Observed::default());
    let observed = Observed { nodes: nodes(1), volumes, ..Observed::default() };
    let claim = |name: &str, class: &str| {
        let spec = json!({"volumeMode": "Block", "volumeName": "pv", "storageClassName": class});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).expect("a claim")
    };
    let claims = vec![claim("of-host-device", ""), claim("of-class", "nvme")];
    let mut leftovers = Leftovers { claims, ..Leftovers::default() };
    let plan = plan_teardown(&cluster, &key(), &observed, &leftovers);
    assert_eq!(plan.delete_claims, ["of-host-device"]);
    let build = |target| build_erase_job(&key(), target, &settings(), false);
    leftovers.jobs = plan.erase.iter().map(build).collect();
    let [disk, claim] = &leftovers.jobs.iter().map(|job| json!(job)).collect::<Vec<_>>()[..] else {
        panic!("{plan:?}")
    };
    for (job, namespace, secret) in
        [(disk, "curve-system", "registry"), (claim, "curve", "demo-pull-registry")]
    {
        let pod = &job["spec"]["template"]["spec"];
        assert_eq!(job["metadata"]["namespace"], namespace);
        assert_eq!(pod["imagePullSecrets"], json!([{"name": secret}]));
        let args = json!(["disk", "erase-device", "/dev/curve-device", "--cluster-id", "the-id"]);
        assert_eq!(pod["containers"][0]["args"], args);
    }

    for job in &mut leftovers.jobs {
        job.status.get_or_insert_default().succeeded = Some(1);
    }
    let plan = plan_teardown(&cluster, &key(), &observed, &leftovers);
    assert_eq!((plan.delete_claims.len(), plan.delete_claim_jobs.len()), (2, 0));
    leftovers.claims.remove(0);
    leftovers.claims[0].metadata.deletion_timestamp = Some(Time(second(0)));
    let plan = plan_teardown(&cluster, &key(), &observed, &leftovers);
    assert_eq!(plan.delete_claim_jobs, [leftovers.jobs[1].name_any()]);
    assert!(plan.erase.is_empty() && plan.waiting_for.is_some());
}
