//! Mistakes in a `volumeClaimTemplate`, which must cost no data and be easy to correct.

use super::world::World;
use super::*;
use crate::labels::LABEL_HOSTNAME;

const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/fast";
const ALL: [&str; 3] = ["demo-a-0", "demo-a-1", "demo-a-2"];

fn spec(class: &str) -> Value {
    let device = json!({"volumeClaimTemplate": {"storageClassName": class, "size": "10Gi"}});
    json!({"nodeSets": [{"name": "a", "count": 3, "device": device}]})
}

fn set(world: &World, field: &str, value: &str) {
    world.edit(|spec| spec["nodeSets"][0]["device"]["volumeClaimTemplate"][field] = json!(value));
}

fn add_class(world: &World, provisioner: &str) {
    let class = json!({"metadata": {"name": "fast"}, "provisioner": provisioner});
    world.harness.server.put(CLASS, class);
}

fn end_trials(world: &World, status: &Value) {
    for path in world.harness.server.paths("/jobs/curve-trial-") {
        world.harness.edit(&path, |job| job["status"] = status.clone());
    }
}

#[tokio::test]
async fn claims_grow_only_after_a_trial_of_the_new_size() {
    let mut world = World::start(3, spec("fast"), 1).await;
    let server = world.harness.server.clone();
    add_class(&world, "disks.example.com");
    set(&world, "size", "8Ti");
    world.stays_at("has a volume of 8Ti").await;
    let trial = server.paths("/persistentvolumeclaims/curve-trial-").remove(0);
    world.harness.edit(&trial, |claim| claim["metadata"]["uid"] = json!("u7"));
    let volume = json!({
        "metadata": {"name": "pvc-u7"}, "spec": {"persistentVolumeReclaimPolicy": "Retain"},
    });
    server.put("/api/v1/persistentvolumes/pvc-u7", volume);
    end_trials(&world, &json!({"conditions": [{"type": "Failed", "status": "True"}]}));
    world.stays_at("did not find 8Ti on a new volume").await;
    let volume = server.get("/api/v1/persistentvolumes/pvc-u7").expect("there");
    assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], "Delete");

    set(&world, "size", "10Gi");
    world.settle().await;
    assert!(world.erased.is_empty() && server.paths("curve-trial-").is_empty());

    // The mock deletes a claim at once, so a lost request would leave its pod running without one.
    server.stop_faults();
    set(&world, "size", "20Gi");
    world
        .until(|world| {
            end_trials(world, &json!({"succeeded": 1}));
            world.erased == ALL
        })
        .await;
    world.settle().await;
    assert_eq!(server.paths("curve-trial-"), [] as [&str; 0]);
}

#[tokio::test]
async fn a_trial_runs_only_where_its_server_could_follow_the_volume() {
    // Of five nodes, two have no server.
    for (mode, nodes) in [("Immediate", 3), ("WaitForFirstConsumer", 1)] {
        let mut world = World::start(5, spec("fast"), 1).await;
        add_class(&world, "disks.example.com");
        world.harness.edit(CLASS, |class| class["volumeBindingMode"] = json!(mode));
        set(&world, "size", "20Gi");
        world.stays_at("has a volume of 20Gi").await;
        let server = &world.harness.server;
        let job = server.get(&server.paths("/jobs/curve-trial-")[0]).expect("there");
        let affinity = &job["spec"]["template"]["spec"]["affinity"]["nodeAffinity"];
        let terms =
            &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
        assert_eq!(terms.as_array().map(Vec::len), Some(nodes), "{affinity}");
    }
}

#[tokio::test]
async fn without_a_provisioner_each_claim_waits_for_a_volume_that_its_server_can_use() {
    let mut world = World::start(3, spec("fast"), 2).await;
    let server = world.harness.server.clone();
    let offer = |name: &str, size: &str, node: &str| {
        let on_node = json!({"key": LABEL_HOSTNAME, "operator": "In", "values": [node]});
        let spec = json!({
            "storageClassName": "fast", "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": size},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        });
        let volume = json!({"metadata": {"name": name}, "spec": spec});
        server.put(&format!("/api/v1/persistentvolumes/{name}"), volume);
    };
    set(&world, "size", "20Gi");
    // The class itself does not exist yet.
    world.stays_at("neither a provisioner nor an available PersistentVolume of 20Gi").await;
    add_class(&world, "kubernetes.io/no-provisioner");
    offer("small", "15Gi", "node1");
    offer("elsewhere", "20Gi", "node3");
    world.stays_at("neither a provisioner").await;
    assert_eq!(world.erased, [] as [&str; 0]);
    server.stop_faults();
    offer("large", "30Gi", "node1");
    world.until(|world| !world.erased.is_empty()).await;
    world.stays_at("neither a provisioner").await;
    assert_eq!(world.erased, ALL[..1]);

    world.edit(|spec| spec["replaceDisks"] = json!([ALL[1]]));
    world.settle().await;
    assert_eq!(world.erased, ALL);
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
