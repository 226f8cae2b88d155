//! Changes of a `volumeClaimTemplate`. A mistake must cost no data and be easy to correct.

use super::world::World;
use super::*;

const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/fast";
const ALL: [&str; 3] = ["demo-a-0", "demo-a-1", "demo-a-2"];

fn spec(class: &str) -> Value {
    let device = json!({"volumeClaimTemplate": {"storageClassName": class, "size": "10Gi"}});
    json!({"nodeSets": [{"name": "a", "count": 3, "device": device}]})
}

fn set(world: &World, field: &str, value: &str) {
    world.edit(|spec| spec["nodeSets"][0]["device"]["volumeClaimTemplate"][field] = json!(value));
}

fn claim(pod: &str) -> String {
    format!("/api/v1/namespaces/curve/persistentvolumeclaims/device-{pod}")
}

fn requests(world: &World) -> [Value; 3] {
    let claims = ALL.map(|pod| world.harness.server.get(&claim(pod)).expect("there"));
    claims.map(|claim| claim["spec"]["resources"]["requests"]["storage"].clone())
}

#[tokio::test]
async fn claims_are_expanded_and_a_mistyped_size_can_be_withdrawn() {
    let mut world = World::start(3, spec("fast"), 1).await;
    world.harness.server.put(CLASS, json!({"allowVolumeExpansion": true}));
    set(&world, "size", "900Gi");
    world.stays_at("demo-a-0: claim device-demo-a-0 has 10 GiB of 900 GiB").await;
    assert_eq!(requests(&world), ["900Gi"; 3]);
    set(&world, "size", "10Gi");
    world.settle().await;
    assert_eq!(requests(&world), ["10241Mi"; 3]);

    set(&world, "size", "20Gi");
    world.stays_at("has 10 GiB of 20 GiB").await;
    world.until(|world| world.harness.condition("Progressing").0 == "ResizingDisk").await;
    assert_eq!(requests(&world), ["20Gi"; 3]);
    world.harness.edit(&claim(ALL[2]), |claim| {
        let (kind, since) = ("FileSystemResizePending", "2026-01-01T00:00:00Z");
        claim["status"]["conditions"] =
            json!([{"type": kind, "status": "True", "lastTransitionTime": since}]);
    });
    world.until(|world| !world.harness.server.paths("/demo-a-2/eviction/").is_empty()).await;
    // The MDS may still have the capacity of the pod before this one.
    let set_ready_since = |world: &World, time: &str| {
        world.harness.edit("/api/v1/namespaces/curve/pods/demo-a-0", |pod| {
            pod["status"]["conditions"][0]["lastTransitionTime"] = json!(time);
        });
    };
    set_ready_since(&world, "2999-01-01T00:00:00Z");
    for pod in ALL {
        let status = json!({"capacity": {"storage": "20Gi"}});
        world.harness.edit(&claim(pod), |claim| claim["status"] = status.clone());
    }
    world.stays_at("demo-a-0: it grows to 20 GiB").await;
    set_ready_since(&world, "2020-01-01T00:00:00Z");
    world.settle().await;
    set(&world, "size", "15Gi");
    world.stays_at("devices cannot shrink: expected 20 GiB or more").await;
    assert_eq!(world.erased, [] as [&str; 0]);
}

#[tokio::test]
async fn a_claim_that_cannot_be_expanded_is_replaced_only_on_request() {
    let mut world = World::start(3, spec("fast"), 2).await;
    set(&world, "size", "20Gi");
    world.stays_at("demo-a-0: its claim cannot be expanded").await;
    world.until(|world| world.harness.condition("Progressing").0 == "OperationRefused").await;
    assert_eq!(world.erased, [] as [&str; 0]);

    // The mock deletes a claim at once, so a lost request would leave its pod running without one.
    world.harness.server.stop_faults();
    world.edit(|spec| spec["replaceDisks"] = json!(ALL));
    world.settle().await;
    assert_eq!(world.erased, ALL);
    assert_eq!(requests(&world), ["20Gi"; 3]);
}

#[tokio::test]
async fn a_class_can_be_corrected_until_a_claim_is_bound() {
    let mut world = World::new(3, spec("fats"));
    world.until(|world| world.harness.server.paths("/persistentvolumeclaims/").len() == 6).await;
    set(&world, "storageClassName", "fast");
    world.settle().await;
    set(&world, "storageClassName", "slow");
    world.stays_in("conditions", "device.volumeClaimTemplate.storageClassName: is").await;
    set(&world, "storageClassName", "fast");
    world.settle().await;
    assert_eq!(world.erased, [] as [&str; 0]);
}
