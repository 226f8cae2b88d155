//! Clusters below feature level 2. The tests play the StatefulSet controller and the kubelets.

use curve_api::proto::FeatureStatus;

use super::node_loss::add_claim;
use super::*;

const SETS: &str = "/apis/apps/v1/namespaces/curve/statefulsets";
const PODS: &str = "/api/v1/namespaces/curve/pods";
const OLD_IMAGE: &str = "curve:old";
const IMAGE: &str = "/spec/template/spec/containers/0/image";

/// An idle cluster as an earlier operator has left it. `None` is the level of version 0.1.0.
async fn old_cluster(level: Option<u32>) -> Harness {
    let harness = Harness::running().await;
    for path in harness.server.paths(SETS) {
        harness.edit(&path, |set| {
            set["metadata"]["annotations"] = json!({});
            *set.pointer_mut(IMAGE).expect("an image") = json!(OLD_IMAGE);
        });
    }
    let role =
        "/apis/rbac.authorization.k8s.io/v1/namespaces/curve-system/roles/curve-curve-demo-node";
    harness.edit(role, |role| role["rules"][0]["resources"] = json!(["secrets"]));
    harness.edit(CLUSTER, |cluster| cluster["status"]["featureLevel"] = json!(level));
    let features = level.map(|level| FeatureStatus { level, ..FeatureStatus::default() });
    harness.serve(ClusterStatus { features, ..engine() });
    harness
}

fn edit_engine(harness: &Harness, edit: impl FnOnce(&mut ClusterStatus)) {
    edit(harness.service.status.lock().as_mut().expect("served"));
}

/// Expects that the status has `words`, and that nothing else is written.
async fn expect_wait(harness: &Harness, words: &str) {
    harness.server.take_writes();
    harness.reconcile().await;
    harness.reconcile().await;
    let (_, message) = harness.condition("Ready");
    assert!(message.contains(words), "{message}");
    let writes = harness.server.take_writes();
    assert!(writes.iter().all(|it| it.contains(CLUSTER) || it.ends_with("/events")), "{writes:?}");
}

fn expect_sets(harness: &Harness, replicas: u32, image: &str) {
    for name in ["demo-mds", "demo-default"] {
        let set = harness.server.get(&format!("{SETS}/{name}")).expect(name);
        assert_eq!(set["spec"]["replicas"], replicas, "{name}");
        assert_eq!(set.pointer(IMAGE), Some(&json!(image)), "{name}");
    }
}

#[tokio::test]
async fn all_servers_stop_once_no_volume_is_in_use_and_none_starts_before_the_last_has_gone() {
    for level in [None, Some(0), Some(1)] {
        let harness = old_cluster(level).await;
        add_claim(&harness, "db", "file.csi.curve.io");
        let bound = json!({"namespace": "app", "name": "db", "uid": "db"});
        harness.edit("/api/v1/persistentvolumes/db", |it| it["spec"]["claimRef"] = bound);
        let (user, claim) = ("/api/v1/namespaces/app/pods/db", json!({"claimName": "db"}));
        let spec = json!({"volumes": [{"name": "data", "persistentVolumeClaim": claim}]});
        let metadata = json!({"name": "db", "namespace": "app"});
        harness.server.put(user, json!({"metadata": metadata, "spec": spec}));
        expect_wait(&harness, "(pod app/db)").await;
        harness.server.remove(user);
        edit_engine(&harness, |status| status.attached_volumes = 2);
        expect_wait(&harness, "2 attached volumes").await;
        edit_engine(&harness, |status| (status.attached_volumes, status.mounts) = (0, 2));
        expect_wait(&harness, "2 mounts").await;
        expect_wait(&harness, "with version 0.3.0").await;

        edit_engine(&harness, |status| status.mounts = 0);
        harness.reconcile().await;
        assert_eq!(harness.server.take_writes()[0], format!("PATCH {SETS}/demo-mds"));
        expect_sets(&harness, 0, OLD_IMAGE);
        *harness.service.status.lock() = None;
        for ordinal in 0..3 {
            expect_wait(&harness, &format!("waiting for demo-mds-{ordinal}")).await;
            harness.server.remove(&format!("{PODS}/demo-mds-{ordinal}"));
        }
        // The status has the old level until a new MDS answers.
        for _ in 0..2 {
            harness.reconcile().await;
            expect_sets(&harness, 3, OWN_IMAGE);
            harness.start_pods();
        }
        harness.serve(engine());
        harness.reconcile().await;
        assert_eq!(harness.status()["featureLevel"], 2);
        assert_eq!(harness.status()["phase"], "Ready");
    }
}

#[tokio::test]
async fn an_interrupted_stop_continues_without_the_mds() {
    let harness = old_cluster(Some(1)).await;
    *harness.service.status.lock() = None;
    expect_wait(&harness, "cannot tell whether volumes are in use").await;
    harness.edit(&format!("{SETS}/demo-mds"), |set| set["spec"]["replicas"] = json!(0));
    harness.server.paths(PODS).iter().for_each(|pod| harness.server.remove(pod));
    harness.reconcile().await;
    expect_sets(&harness, 0, OLD_IMAGE);
}

#[tokio::test]
async fn a_hold_an_own_image_or_a_removal_leaves_the_servers_alone() {
    let mut fewer = short_form()["spec"]["nodeSets"].clone();
    fewer[0]["count"] = json!(2);
    for (field, value, words) in [
        ("featureLevel", json!(1), "spec.featureLevel: is 1, but this version needs level 2"),
        ("image", json!({"repository": "curve", "tag": "old"}), "remove spec.image"),
        ("nodeSets", fewer, "put demo-default-2 back into the spec"),
    ] {
        let harness = old_cluster(Some(1)).await;
        harness.edit(CLUSTER, |cluster| cluster["spec"][field] = value);
        expect_wait(&harness, words).await;
    }
}

#[tokio::test]
async fn the_mds_tells_the_level_of_a_cluster_that_has_lost_its_status() {
    let harness = old_cluster(Some(1)).await;
    edit_engine(&harness, |status| status.attached_volumes = 2);
    harness.edit(CLUSTER, |cluster| cluster["status"] = Value::Null);
    expect_wait(&harness, "at feature level 1").await;
    let cluster = serde_json::from_value(harness.server.get(CLUSTER).expect("there"));
    let target = find_target(&cluster.expect("a CurveCluster"), &harness.context).await;
    assert!(matches!(target, Err(FindTargetError::BelowLevelMin)));
}

#[tokio::test]
async fn a_cluster_at_level_2_or_a_new_one_gets_another_image_without_a_stop() {
    let harness = old_cluster(Some(2)).await;
    edit_engine(&harness, |status| status.attached_volumes = 2);
    harness.reconcile().await;
    expect_sets(&harness, 3, OWN_IMAGE);

    let harness = Harness::new(3);
    harness.reconcile().await;
    let image = json!({"repository": "curve", "tag": "old"});
    harness.edit(CLUSTER, |cluster| cluster["spec"]["image"] = image);
    harness.reconcile().await;
    expect_sets(&harness, 3, OLD_IMAGE);
}
