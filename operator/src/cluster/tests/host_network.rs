//! Moving the servers to the host network and back, also with mistakes.

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::world::{FOREIGN_RANGE, World};
use super::*;

const PODS: &str = "/api/v1/namespaces/curve/pods";

fn network(ranges: &[&str]) -> Value {
    json!({"provider": "host", "addressRanges": {"public": ranges}})
}

fn pod(world: &World, name: &str) -> Value {
    world.harness.server.get(&format!("{PODS}/demo-{name}")).unwrap_or_default()
}

/// The ordinals of the chunkservers whose pod mentions `text`.
fn chunkservers_with(world: &World, text: &str) -> Vec<u32> {
    let mentions = |n: &u32| pod(world, &format!("default-{n}"))["spec"].to_string().contains(text);
    (0..3).filter(mentions).collect()
}

fn block(world: &World, prefix: Option<&str>) {
    *world.harness.service.blocked.lock() = prefix.map(str::to_owned);
}

#[tokio::test]
async fn chunkservers_move_to_the_host_network_and_the_mds_stay() {
    let mut world = World::start(3, json!({}), 1).await;
    let mds = pod(&world, "mds-0");
    world.edit(|spec| spec["network"] = network(&["192.0.2.0/24"]));
    world.until(|world| chunkservers_with(world, "192.0.2.0/24").len() == 3).await;
    world.settle().await;
    assert_eq!(pod(&world, "mds-0"), mds);
    let moved = pod(&world, "default-1");
    let annotations = &moved["metadata"]["annotations"];
    assert_eq!(annotations[names::ANNOTATION_ADDRESS], "192.0.2.2:7704");
    assert_eq!(annotations[names::ANNOTATION_METRICS_ADDRESS], "10.0.0.1:7705");
    let (spec, container) = (&moved["spec"], &moved["spec"]["containers"][0]);
    assert_eq!(spec["hostNetwork"], true);
    assert_eq!(spec["dnsPolicy"], "ClusterFirstWithHostNet");
    assert!(container["ports"].is_null() && !container.to_string().contains("--advertise"));
    assert_eq!(container.to_string().matches(r#""--address-file","/tmp/"#).count(), 3);
}

#[tokio::test]
async fn an_unreachable_range_stops_at_one_server_on_another_node_until_it_is_corrected() {
    let mut world = World::start(3, json!({}), 2).await;
    block(&world, Some("198.51.100."));
    world.edit(|spec| spec["network"] = network(&["198.51.100.0/24"]));
    let paused = "paused: the operator cannot connect to demo-default-1 at 198.51.100.2:7705";
    world.stays_in("conditions", paused).await;
    assert_eq!(chunkservers_with(&world, "198.51.100.0/24"), [1]);
    assert_eq!(world.harness.status()["health"], "Warn");

    // Under load its replicas fall behind, which closes the disruption budget.
    world.engine(|status| status.copysets_lagging = 8);
    world.edit(|spec| spec["network"] = network(&["192.0.2.0/24"]));
    world.until(|world| chunkservers_with(world, "192.0.2.0/24") == [1]).await;
    world.stays_in("conditions", "paused: replicas of 8 copysets are catching up").await;
    world.engine(|status| status.copysets_lagging = 0);
    world.settle().await;
    assert_eq!(chunkservers_with(&world, "192.0.2.0/24"), [0, 1, 2]);
}

#[tokio::test]
async fn a_cluster_that_is_unreachable_as_a_whole_is_healed_by_another_range() {
    let mut world = World::start(3, json!({"network": network(&["198.51.100.0/24"])}), 3).await;
    block(&world, Some("198.51.100."));
    world.engine(|status| status.copysets_unavailable = 8);
    world.stays_in("conditions", "3 servers are unreachable").await;
    world.edit(|spec| spec["network"] = network(&["192.0.2.0/24"]));
    world.until(|world| chunkservers_with(world, "192.0.2.0/24").len() == 3).await;
}

#[tokio::test]
async fn an_unreachable_server_keeps_running_while_a_restarted_one_catches_up() {
    let mut world = World::start(3, json!({"network": network(&["198.51.100.0/24"])}), 3).await;
    let set_ready_since = |world: &World, since: Timestamp| {
        world.harness.edit(&format!("{PODS}/demo-default-0"), |pod| {
            pod["status"]["conditions"][0]["lastTransitionTime"] = json!(since.to_string());
        });
    };
    // At first both ranges are blocked, which stops the update at one server.
    block(&world, Some("19"));
    world.engine(|status| status.copysets_lagging = 8);
    world.edit(|spec| spec["network"] = network(&["192.0.2.0/24"]));
    world.stays_in("conditions", "cannot connect to demo-default-0 at 192.0.2.1").await;
    set_ready_since(&world, Timestamp::now() - SignedDuration::from_secs(60));
    block(&world, Some("198.51.100."));
    world.stays_in("conditions", "paused: replicas of 8 copysets are catching up").await;
    assert_eq!(chunkservers_with(&world, "192.0.2.0/24"), [0]);

    // Now the lag is that of the unreachable servers.
    set_ready_since(&world, Timestamp::now() - SignedDuration::from_secs(180));
    world.until(|world| chunkservers_with(world, "192.0.2.0/24").len() == 3).await;
}

#[tokio::test]
async fn no_server_is_erased_or_evicted_while_another_is_unreachable() {
    let mut world = World::start(3, json!({"network": network(&["192.0.2.0/24"])}), 5).await;
    block(&world, Some("192.0.2.1"));
    world.edit(|spec| spec["replaceDisks"] = json!(["demo-default-1"]));
    world.stays_at("the operator cannot connect to demo-default-0").await;
    assert!(world.erased.is_empty());
    let budget = "/apis/policy/v1/namespaces/curve/poddisruptionbudgets/demo-chunkserver";
    assert_eq!(world.harness.server.get(budget).expect("there")["spec"]["maxUnavailable"], 0);

    block(&world, None);
    world.settle().await;
    assert_eq!(world.erased, ["demo-default-1"]);
    block(&world, Some("192.0.2."));
    world.stays_in("conditions", "ServersUnreachable").await;
    assert_eq!(world.harness.condition("Ready").0, "ServersUnreachable");
}

#[tokio::test]
async fn the_status_has_the_error_of_a_server_without_an_address() {
    let mut world = World::start(3, json!({}), 4).await;
    world.edit(|spec| spec["network"] = network(&[FOREIGN_RANGE]));
    world.stays_in("conditions", "default-1 is updated but not ready (no address in 203.").await;
    assert_eq!(chunkservers_with(&world, FOREIGN_RANGE), [1]);
    world.edit(|spec| spec["network"] = network(&["192.0.2.0/24"]));
    world.until(|world| chunkservers_with(world, "192.0.2.0/24").len() == 3).await;
}

#[tokio::test]
async fn a_network_that_cannot_work_is_refused_before_any_restart() {
    let harness = Harness::running().await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let namespace = json!({"metadata": {"name": "curve", "labels": labels}});
    harness.server.put("/api/v1/namespaces/curve", namespace);
    for (network, words) in [
        (network(&["2001:db8::/64", "192.0.2.0"]), r#"public[1]: \"192.0.2.0\" is not a range"#),
        (network(&["192.0.2.0/33"]), "public[0]"),
        (json!({"provider": "pod", "addressRanges": {"public": ["::/0"]}}), "addressRanges needs"),
        (json!({"provider": "host"}), "forbidden by the namespace's Pod Security level"),
    ] {
        harness.edit(CLUSTER, |cluster| cluster["spec"]["network"] = network);
        harness.reconcile().await;
        let (reason, message) = harness.condition("Ready");
        assert!(reason == "InvalidSpec" && message.contains(words), "{message}");
    }
    harness.server.remove("/api/v1/namespaces/curve");
    harness.reconcile().await;
    let set = harness.server.get("/apis/apps/v1/namespaces/curve/statefulsets/demo-default");
    assert!(set.expect("there").to_string().contains(r#""--address-ranges","$(POD_IP)""#));
}
