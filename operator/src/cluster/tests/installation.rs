//! What a cluster needs from its surroundings: registry credentials, zones, directories, nodes.

use curve_api::proto::FailureDomain;

use super::*;
use crate::kubernetes::labels::LABEL_ZONE;
use crate::testing::fixtures::on_host_devices;

const MDS_POD: &str = "/api/v1/namespaces/curve/pods/demo-mds-0";

#[tokio::test]
async fn the_operators_pull_secret_is_copied_to_the_cluster_and_follows_its_changes() {
    let harness = Harness::new(3);
    let source = "/api/v1/namespaces/curve-system/secrets/registry";
    let copy = "/api/v1/namespaces/curve/secrets/demo-pull-registry";
    let secret = |type_: &str, value: &str| json!({"metadata": {"name": "registry"}, "type": type_, "data": {".dockerconfigjson": value}});
    harness.server.put(source, secret("Opaque", "e30="));
    harness.reconcile().await;
    assert_eq!(harness.server.get(copy), None, "only registry credentials are copied");
    for value in ["e30=", "eyB9"] {
        let secret = secret("kubernetes.io/dockerconfigjson", value);
        harness.server.put(source, secret.clone());
        harness.reconcile().await;
        let copy = harness.server.get(copy).expect("a copy");
        assert_eq!((&copy["type"], &copy["data"]), (&secret["type"], &secret["data"]));
    }
    for set in harness.server.paths("/statefulsets/") {
        let pod = &harness.server.get(&set).expect("a set")["spec"]["template"]["spec"];
        assert_eq!(pod["imagePullSecrets"], json!([{"name": "demo-pull-registry"}]));
    }
}

#[tokio::test]
async fn a_pod_is_annotated_with_the_zone_of_its_node() {
    let harness = Harness::running().await;
    harness.edit(MDS_POD, |pod| pod["spec"] = json!({"nodeName": "node2", "containers": []}));
    for zone in ["a", "b"] {
        harness.edit("/api/v1/nodes/node2", |node| {
            node["metadata"]["labels"][LABEL_ZONE] = json!(zone);
        });
        harness.reconcile().await;
        let pod = harness.server.get(MDS_POD).expect("the pod");
        assert_eq!(pod["metadata"]["annotations"][names::ANNOTATION_ZONE], zone);
    }
    harness.server.take_writes();
    harness.reconcile().await;
    assert!(harness.server.take_writes().iter().all(|write| !write.contains("/pods/")));
}

#[tokio::test]
async fn a_directory_is_created_for_a_new_volume_and_again_if_its_pod_cannot_mount_it() {
    let harness = Harness::running().await;
    let jobs = || harness.server.paths("/curve-system/jobs/curve-directories-");
    assert_eq!(jobs().len(), 3);
    jobs().iter().for_each(|job| harness.server.remove(job));
    harness.reconcile().await;
    assert_eq!(jobs(), [] as [&str; 0]);
    harness.edit(MDS_POD, |pod| {
        pod["status"]["conditions"] = json!([{
            "type": "ContainersReady", "status": "False",
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        }]);
    });
    harness.reconcile().await;
    let [job] = &jobs()[..] else { panic!("{:?}", jobs()) };
    let pod = &harness.server.get(job).expect("a Job")["spec"]["template"]["spec"];
    assert_eq!(pod["nodeName"], "node1");
    assert_eq!(pod["volumes"][0]["hostPath"]["path"], "/var/lib/curve/curve-demo/demo-mds-0");
}

#[tokio::test]
async fn a_host_path_volume_of_an_earlier_version_keeps_its_type() {
    let harness = Harness::running().await;
    let path = "/api/v1/persistentvolumes/curve.curve.demo-mds-0";
    harness.edit(path, |volume| {
        let local = volume["spec"].as_object_mut().expect("a spec").remove("local").expect("local");
        volume["spec"]["hostPath"] = json!({"path": local["path"], "type": "DirectoryOrCreate"});
    });
    let before = harness.server.get(path);
    harness.reconcile().await;
    assert_eq!(harness.server.get(path), before);
}

#[tokio::test]
async fn a_chunkserver_is_placed_on_the_node_of_its_host_device() {
    let harness = Harness::new(3);
    harness.edit(CLUSTER, |cluster| cluster["spec"] = on_host_devices(&["node3", "node3", "typo"]));
    harness.reconcile().await;
    let volumes = harness.server.paths("/persistentvolumes/curve.curve.demo-raw-");
    assert_eq!(volumes.len(), 2);
    for volume in volumes {
        let volume = harness.server.get(&volume).expect("a volume");
        assert_eq!(volume["metadata"]["annotations"][names::ANNOTATION_NODE], "node3");
        assert_eq!(volume["spec"]["volumeMode"], "Block");
    }
    let (reason, message) = harness.condition("Progressing");
    assert!(reason == "NotEnoughNodes" && message.contains("typo (no such Node)"), "{message}");
}

#[tokio::test]
async fn one_node_suffices_with_failure_domain_disk_and_the_status_says_what_that_costs() {
    let harness = Harness::new(1);
    harness.reconcile().await;
    assert!(harness.condition("Progressing").1.contains("set spec.failureDomain to disk"));
    harness.edit(CLUSTER, |cluster| {
        cluster["spec"]["failureDomain"] = json!("disk");
        cluster["spec"]["metaserver"] = json!({});
    });
    harness.reconcile().await;
    assert_eq!(harness.server.paths("/persistentvolumes/").len(), 9);
    assert!(harness.condition("SurvivesNodeLoss").1.contains("does not survive the loss"));

    harness.start_pods();
    let mut unplaced = engine();
    unplaced.pools[0].copysets = 0;
    for status in [unplaced, engine()] {
        harness.serve(status);
        harness.reconcile().await;
    }
    let created = harness.service.created.lock().clone();
    let created: Vec<_> = created.iter().map(|pool| (&*pool.name, pool.failure_domain)).collect();
    assert_eq!(created, [("default", FailureDomain::Disk)]);
}

#[tokio::test]
async fn an_object_is_applied_again_only_if_it_or_its_spec_has_changed() {
    const SET: &str = "/apis/apps/v1/namespaces/curve/statefulsets/demo-default";
    let harness = Harness::new(3);
    harness.reconcile().await;
    let applies = async || {
        harness.server.take_writes();
        harness.reconcile().await;
        harness.server.take_writes().contains(&format!("PATCH {SET}"))
    };
    harness.edit(SET, |set| set["metadata"]["resourceVersion"] = json!("1"));
    assert!(applies().await);
    assert!(!applies().await);
    assert!(!applies().await);

    harness.edit(SET, |set| set["metadata"]["resourceVersion"] = json!("2"));
    assert!(applies().await, "another writer has changed it");
    assert!(!applies().await);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["podLabels"] = json!({"team": "a"}));
    assert!(applies().await, "the spec has changed");
    harness.server.remove(SET);
    assert!(applies().await, "it was deleted");
}
