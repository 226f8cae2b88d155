//! Scale-in, replacement, resizing and relocation, with API faults and a stale cache throughout.

use curve_api::proto::{Duty, PendingGrowth};

use super::world::World;
use super::*;
use crate::kubernetes::labels::LABEL_HOSTNAME;

fn set(name: &str, count: u32) -> Value {
    let directory = |path: &str| json!({"hostPath": format!("/{path}/{name}"), "size": "10Gi"});
    json!({
        "name": name,
        "count": count,
        "device": directory("data"),
        "logDevice": directory("log"),
    })
}

fn duties(world: &World) -> Vec<Duty> {
    world.engine(|status| status.devices.iter().map(|device| device.duty()).collect())
}

#[tokio::test]
async fn servers_and_whole_sets_are_drained_before_anything_is_removed() {
    let mut world = World::start(4, json!({"nodeSets": [set("old", 2), set("new", 4)]}), 1).await;
    world.edit(|spec| spec["nodeSets"] = json!([set("new", 3)]));
    world.settle().await;
    world.erased.sort();
    assert_eq!(world.erased, ["demo-new-3", "demo-old-0", "demo-old-1"]);
    assert!(!world.was_degraded);
    assert_eq!(duties(&world), [Duty::Serve; 3]);
    for name in ["demo-old", "demo-new-3"] {
        assert_eq!(world.harness.server.paths(name), [] as [&str; 0]);
    }
    let mds = world.harness.server.get("/api/v1/persistentvolumes/curve.curve.demo-mds-0");
    assert_eq!(mds.expect("kept")["spec"]["local"]["path"], "/data/old/curve-demo/demo-mds-0");
}

#[tokio::test]
async fn a_scale_in_is_refused_with_numbers_and_can_be_withdrawn() {
    let mut world = World::start(4, json!({"nodeSets": [set("a", 4)]}), 2).await;
    world.edit(|spec| spec["nodeSets"][0]["count"] = json!(2));
    world.stays_at("pool default needs 3 hosts, but only 2 would remain up").await;
    assert_eq!(world.harness.condition("Progressing").0, "OperationRefused");
    world.edit(|spec| spec["nodeSets"][0]["count"] = json!(3));
    world.engine(|status| status.pools[0].used = 9 << 30);
    world.stays_at("has 9 GiB stored, but the remaining disks allow only 8.5 GiB").await;
    assert_eq!(duties(&world), [Duty::Serve; 4]);

    world.engine(|status| status.pools[0].used = 0);
    world.until(|world| duties(world).contains(&Duty::Drain)).await;
    world.edit(|spec| spec["nodeSets"][0]["count"] = json!(4));
    world.settle().await;
    assert_eq!((duties(&world), world.erased.len()), (vec![Duty::Serve; 4], 0));
}

#[tokio::test]
async fn named_disks_are_replaced_once_each_and_drained_first_where_possible() {
    for (count, seed) in [(3, 3), (4, 4)] {
        let mut world =
            World::start(count as usize, json!({"nodeSets": [set("a", count)]}), seed).await;
        let named = ["demo-a-0", "demo-a-2", "demo-mds-1"];
        world.edit(|spec| spec["replaceDisks"] = json!(named));
        world.settle().await;
        world.settle().await;
        assert_eq!(world.erased, named);
        assert_eq!(world.was_degraded, count == 3);
        assert_eq!(duties(&world), vec![Duty::Serve; count as usize]);
    }
}

#[tokio::test]
async fn no_disk_is_erased_while_the_other_replicas_are_in_doubt() {
    let mut world = World::start(3, json!({"mds": {"replicas": 1}}), 5).await;
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-default-1", "demo-mds-0", "sdb"]));
    world.engine(|status| status.copysets_lagging = 1);
    world.stays_at("1 copysets are catching up").await;
    world.engine(|status| (status.copysets_lagging, status.has_foreign_servers) = (0, true));
    world.stays_at("does not know some servers").await;
    world.stays_at("only copy of the cluster's state").await;
    world.stays_at("expected a server's pod, such as demo-default-0").await;

    world.engine(|status| status.has_foreign_servers = false);
    world.harness.server.stop_faults();
    world.until(|world| world.harness.status().to_string().contains("stopping the pod")).await;
    world.engine(|status| status.copysets_unavailable = 2);
    world.stays_at("2 copysets have no quorum").await;
    assert_eq!(world.erased, [] as [&str; 0]);
}

#[tokio::test]
async fn a_disk_with_a_local_volume_that_cannot_move_is_not_erased() {
    let mut world = World::start(3, json!({}), 5).await;
    world.engine(|status| status.devices[1].local_replicas = 1);
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-default-1"]));
    world.stays_at("it has the only copy of 1 local volumes").await;
    assert_eq!(world.erased, [] as [&str; 0]);
    world.engine(|status| status.devices[1].local_replicas = 0);
    world.settle().await;
    assert_eq!(world.erased, ["demo-default-1"]);
}

#[tokio::test]
async fn running_servers_that_are_both_marked_stop_one_after_the_other() {
    let mut world = World::start(3, json!({}), 9).await;
    for n in 0..2 {
        world.harness.edit(
            &format!("/api/v1/persistentvolumes/curve.curve.demo-default-{n}"),
            |it| {
                it["metadata"]["annotations"][names::ANNOTATION_DISCARD] = json!("earlier");
            },
        );
    }
    world.settle().await;
    assert_eq!(world.erased, ["demo-default-0", "demo-default-1"]);
}

#[tokio::test]
async fn a_new_curve_cluster_ignores_old_replacement_requests() {
    let world = World::start(3, json!({"replaceDisks": ["demo-default-1"]}), 10).await;
    assert_eq!(world.erased, [] as [&str; 0]);
}

#[tokio::test]
async fn servers_are_drained_even_if_their_set_was_being_recreated() {
    let mut world = World::start(4, json!({"nodeSets": [set("a", 4)]}), 11).await;
    world.harness.server.stop_faults();
    world.harness.server.remove("/apis/apps/v1/namespaces/curve/statefulsets/demo-a");
    world.harness.edit("/api/v1/namespaces/curve/pods/demo-a-3", |pod| {
        pod["metadata"]["ownerReferences"] = json!([])
    });
    world.edit(|spec| spec["nodeSets"][0]["count"] = json!(3));
    world.settle().await;
    assert!(world.erased == ["demo-a-3"] && !world.was_degraded);
}

#[tokio::test]
async fn all_new_nodes_may_join_before_the_first_old_one_is_deleted() {
    let mut world = World::start(3, json!({"nodeSets": [set("a", 6)]}), 12).await;
    let server = world.harness.server.clone();
    for name in ["new1", "new2", "new3"] {
        let mut node = json!(crate::testing::fixtures::node(name, ""));
        node["metadata"]["labels"][LABEL_HOSTNAME] = json!(format!("host-{name}"));
        server.put(&format!("/api/v1/nodes/{name}"), node);
    }
    for n in 1..=3 {
        server.remove(&format!("/api/v1/nodes/node{n}"));
        world.settle().await;
    }
    server.remove("/api/v1/nodes/new1");
    world.stays_at("add a node").await;
    let volume = server.get("/api/v1/persistentvolumes/curve.curve.demo-a-0").expect("kept");
    assert!(volume["spec"]["nodeAffinity"].to_string().contains("host-new1"), "it is immutable");
}

#[tokio::test]
async fn devices_grow_in_place_from_level_3_on_and_never_shrink() {
    let mut spec = json!({"mds": {"replicas": 1}, "nodeSets": [set("a", 3)]});
    spec["mds"]["storage"] = json!({"hostPath": "/mds", "size": "1Gi"});
    let mut world = World::start(3, spec, 6).await;
    world.edit(|spec| {
        spec["nodeSets"][0]["device"]["size"] = json!("20Gi");
        spec["nodeSets"][0]["logDevice"]["size"] = json!("11Gi");
        spec["mds"]["storage"]["size"] = json!("2Gi");
    });
    world.stays_at("demo-mds-0: growing a device needs feature level 3; the cluster is at 2").await;
    let (name, reason) = ("demo-a-1".to_owned(), "the disk is full".to_owned());
    world.engine(|status| {
        status.growths = vec![PendingGrowth { name, reason, needs_restart: false }]
    });
    world.set_level(3);
    world.stays_at("demo-a-1: the disk is full").await;
    world.until(|world| world.harness.condition("Progressing").0 == "ResizingDisk").await;

    world.engine(|status| status.growths[0].needs_restart = true);
    world.until(|world| !world.harness.server.paths("/demo-a-1/eviction/").is_empty()).await;
    world.engine(|status| status.growths.clear());
    world.settle().await;
    world.edit(|spec| spec["nodeSets"][0]["device"]["size"] = json!("15Gi"));
    world.stays_at("size is 15 GiB, but devices cannot shrink: expected 20 GiB or more").await;
    world.edit(|spec| spec["nodeSets"][0]["device"]["size"] = json!(20_u64 << 30));
    world.settle().await;
    assert_eq!(world.erased, [] as [&str; 0]);
}

#[tokio::test]
async fn the_servers_of_each_deleted_node_wait_for_a_new_one() {
    let mut world = World::start(3, json!({"nodeSets": [set("a", 6)]}), 7).await;
    for n in 1..=3 {
        world.harness.server.remove(&format!("/api/v1/nodes/node{n}"));
        world.stays_at("already has a server of demo-a: add a node").await;
        for path in world.harness.server.paths("/poddisruptionbudgets/") {
            assert_eq!(
                world.harness.server.get(&path).expect("there")["spec"]["maxUnavailable"],
                0
            );
        }
        let new = format!("new{n}");
        world
            .harness
            .server
            .put(&format!("/api/v1/nodes/{new}"), json!(crate::testing::fixtures::node(&new, "")));
        world.settle().await;
        for pod in [
            format!("demo-mds-{}", n - 1),
            format!("demo-a-{}", n - 1),
            format!("demo-a-{}", n + 2),
        ] {
            assert_eq!(world.node_of(&pod).as_ref(), Some(&new), "{pod}");
        }
    }
    assert_eq!(world.erased, [] as [&str; 0], "a lost node keeps its data");
}

#[tokio::test]
async fn new_mds_start_after_the_old_ones_know_them() {
    let mut world = World::start(4, json!({"mds": {"replicas": 1}}), 8).await;
    world.edit(|spec| spec["mds"]["replicas"] = json!(3));
    world.until(|world| world.node_of("demo-mds-2").is_some()).await;
    let first = world.harness.server.get("/api/v1/namespaces/curve/pods/demo-mds-0");
    assert!(first.expect("runs").to_string().contains("demo-mds-2,"));
    world.settle().await;
    world.edit(|spec| spec["mds"]["replicas"] = json!(5));
    world.stays_at("demo-mds-4 has no node yet").await;
    assert_eq!(world.node_of("demo-mds-3"), None);
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-default-0"]));
    world.until(|world| world.erased == ["demo-default-0"]).await;
}

#[tokio::test]
async fn new_servers_on_claims_are_not_root_and_existing_ones_keep_their_user() {
    let (harness, path) =
        (Harness::new(3), "/apis/apps/v1/namespaces/curve/statefulsets/demo-default");
    let user = "/spec/template/spec/securityContext/runAsUser";
    let reconciled_user = async || {
        harness.reconcile().await;
        harness.server.get(path).expect("there").pointer(user).expect("set").clone()
    };
    harness.edit(CLUSTER, |it| {
        it["spec"]["nodeSets"][0]["device"] = json!({"volumeClaimTemplate": {"size": "2Gi"}})
    });
    assert_eq!(reconciled_user().await, 65532);
    harness.edit(path, |set| *set.pointer_mut(user).expect("set") = json!(0));
    assert_eq!(reconciled_user().await, 0);
    harness.edit(CLUSTER, |it| it["spec"]["runAsNonRoot"] = json!(true));
    assert_eq!(reconciled_user().await, 65532);
}

#[tokio::test]
async fn a_rolling_update_ends_only_when_its_last_server_serves_and_warns_only_if_that_fails() {
    let mut world = World::start(3, json!({}), 1).await;
    world.harness.server.stop_faults();
    let harness = &world.harness;
    let (pod, made) = ("/api/v1/namespaces/curve/pods/demo-default-2", "2999-01-01T00:00:00Z");
    let running = harness.server.get(pod).expect("there");
    harness.edit(pod, |it| {
        (it["metadata"]["creationTimestamp"], it["status"]) = (json!(made), json!({}))
    });
    harness.edit(CLUSTER, |cluster| {
        let mut all = cluster["status"]["conditions"].as_array_mut().expect("a list").iter_mut();
        let progressing = all.find(|it| it["type"] == "Progressing").expect("there");
        (progressing["status"], progressing["reason"]) = (json!("True"), json!("RollingUpdate"));
    });
    harness.reconcile().await;
    assert_eq!(harness.condition("Ready").0, "RollingUpdate");
    let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    harness.edit(pod, |it| it["status"] = json!({"containerStatuses": [{"state": state}]}));
    harness.reconcile().await;
    assert_eq!(harness.condition("Ready").0, "WaitingForHealth");
    harness.server.put(pod, running);
    world.settle().await;
}
