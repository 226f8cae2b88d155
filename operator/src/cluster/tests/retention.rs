//! The volumes of a `volumeClaimTemplate`, whose class deletes them with their claims.

use super::world::World;
use super::*;

const CLAIM: &str = "/api/v1/namespaces/curve/persistentvolumeclaims/device-demo-a-0";

async fn start() -> World {
    let device = json!({"volumeClaimTemplate": {"storageClassName": "fast", "size": "10Gi"}});
    let spec = json!({"nodeSets": [{"name": "a", "count": 3, "device": device}]});
    let world = World::start(3, spec, 1).await;
    world.harness.server.stop_faults();
    world
}

fn volume_of_claim(harness: &Harness) -> String {
    let claim = harness.server.get(CLAIM).expect("the claim");
    format!("/api/v1/persistentvolumes/{}", claim["spec"]["volumeName"].as_str().expect("bound"))
}

fn count_retained(harness: &Harness) -> usize {
    let volumes = harness.server.paths("/persistentvolumes/").into_iter();
    let volumes = volumes.filter_map(|path| harness.server.get(&path));
    volumes.filter(|volume| volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain").count()
}

fn remove_namespace(harness: &Harness) {
    let paths = harness.server.paths("/namespaces/curve/");
    paths.iter().filter(|path| *path != CLUSTER).for_each(|path| harness.server.remove(path));
}

#[tokio::test]
async fn disks_outlive_their_namespace_and_return_to_their_servers() {
    let World { harness, .. } = start().await;
    assert_eq!(count_retained(&harness), 6);
    let (before, volume) = (harness.server.get(CLAIM).expect("there"), volume_of_claim(&harness));
    remove_namespace(&harness);
    harness.edit(CLUSTER, |cluster| {
        (cluster["metadata"]["uid"], cluster["status"]) = (json!("another"), json!({}));
    });
    harness.server.take_writes();
    harness.reconcile().await;
    let writes = harness.server.take_writes();
    let last_claim = writes.iter().rposition(|write| write.contains("/persistentvolumeclaims"));
    let first_set = writes.iter().position(|write| write.contains("/statefulsets/"));
    assert!(last_claim < first_set, "{writes:?}");
    assert_eq!(volume_of_claim(&harness), volume);
    let after = harness.server.get(CLAIM).expect("there");
    assert_eq!(after["metadata"]["labels"], before["metadata"]["labels"]);
    assert_eq!(after["spec"]["resources"], before["spec"]["resources"]);

    harness.reconcile().await;
    let reserved = json!({"namespace": "curve", "name": "device-demo-a-0"});
    assert_eq!(harness.server.get(&volume).expect("there")["spec"]["claimRef"], reserved);
}

#[tokio::test]
async fn the_disks_of_an_existing_cluster_are_retained_even_with_an_invalid_spec() {
    let World { harness, .. } = start().await;
    harness.edit(&volume_of_claim(&harness), |volume| {
        volume["metadata"] = json!({"name": volume["metadata"]["name"]});
        volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
    });
    harness.edit(CLUSTER, |cluster| cluster["spec"]["nodeSets"][0]["count"] = json!(0));
    harness.reconcile().await;
    assert_eq!(count_retained(&harness), 6);
}

#[tokio::test]
async fn a_replaced_disk_is_left_to_its_class() {
    let mut world = start().await;
    let old = volume_of_claim(&world.harness);
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-a-0"]));
    world.until(|world| !world.erased.is_empty()).await;
    world.settle().await;
    assert_ne!(volume_of_claim(&world.harness), old);
    let old = world.harness.server.get(&old).expect("no provisioner deletes it here");
    assert_eq!(old["spec"]["persistentVolumeReclaimPolicy"], "Delete");
    assert_eq!(count_retained(&world.harness), 6);
}

#[tokio::test]
async fn a_deleted_claim_returns_although_its_server_has_a_spent_request_for_a_blank_disk() {
    let mut world = start().await;
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-a-0"]));
    world.until(|world| !world.erased.is_empty()).await;
    world.settle().await;
    let volume = volume_of_claim(&world.harness);
    world.harness.server.remove(CLAIM);
    world.harness.reconcile().await;
    assert_eq!(volume_of_claim(&world.harness), volume);
}

#[tokio::test]
async fn a_deleted_claim_stays_away_if_its_server_is_named_for_a_blank_disk() {
    let World { harness, .. } = start().await;
    let volume = volume_of_claim(&harness);
    harness.edit(CLUSTER, |cluster| cluster["spec"]["replaceDisks"] = json!(["demo-a-0"]));
    harness.reconcile().await;
    harness.server.remove(CLAIM);
    harness.reconcile().await;
    assert!(harness.server.get(CLAIM).is_none());
    let volume = harness.server.get(&volume).expect("there");
    assert_eq!(volume["metadata"]["labels"], json!({}));
    assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], "Retain");
}

#[tokio::test]
async fn destroy_frees_the_disks_also_after_their_claims_have_gone() {
    let World { harness, .. } = start().await;
    remove_namespace(&harness);
    harness.edit(CLUSTER, |cluster| {
        cluster["spec"]["deletionPolicy"] = json!("Destroy");
        cluster["spec"]["destroyConfirmation"] = json!("demo");
        cluster["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    });
    harness.reconcile().await;
    assert_eq!(count_retained(&harness), 0);
}
