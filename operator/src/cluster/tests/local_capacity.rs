//! The room for local volumes that the scheduler is told of.

use curve_api::proto::{HostRoom, LocalRooms};

use super::*;
use crate::storage::local_capacity::publish;

/// Publishes the rooms, in bytes by host, or nothing for an MDS that is down. Returns the result.
async fn published(harness: &Harness, rooms: Option<&[(&str, u64)]>) -> Vec<String> {
    *harness.service.status.lock() = rooms.map(|rooms| {
        let hosts = rooms.iter().map(|&(host, bytes)| HostRoom { host: host.into(), bytes });
        let mut status = engine();
        let mut local = status.pools[0].clone();
        local.pool.as_mut().expect("a pool").name = "local".into();
        local.local_rooms = Some(LocalRooms { hosts: hosts.collect() });
        status.pools.push(local);
        status
    });
    let class = |(name, cluster, pool)| {
        let class = json!({
            "metadata": {"name": name},
            "provisioner": "block.csi.curve.io",
            "volumeBindingMode": "WaitForFirstConsumer",
            "parameters": {"cluster": cluster, "pool": pool},
        });
        Arc::new(serde_json::from_value(class).expect("a StorageClass"))
    };
    let classes = [
        ("local", "curve/demo", "local"),
        ("replicated", "curve/demo", "default"),
        ("foreign", "curve/other", "local"),
    ];
    let cluster = serde_json::from_value(short_form()).expect("a CurveCluster");
    let nodes = Vec::from_iter(nodes(3).into_iter().map(Arc::new));
    publish(&cluster, &classes.map(class), &nodes, &harness.context).await.expect("published");
    let describe = |path: &String| {
        let it = harness.server.get(path).expect("there");
        let node = &it["nodeTopology"]["matchLabels"][LABEL_HOSTNAME];
        format!("{} {node} {}", it["storageClassName"], it["maximumVolumeSize"]).replace('"', "")
    };
    let mut all =
        Vec::from_iter(harness.server.paths("/csistoragecapacities/").iter().map(describe));
    all.sort();
    all
}

#[tokio::test]
async fn each_node_that_takes_local_volumes_has_a_capacity_of_its_own() {
    let harness = Harness::running().await;
    let rooms = [("node1", (5 << 20) + 1), ("node2", 1 << 30), ("deleted", 1 << 30)];
    let expected = ["local node1 5Mi", "local node2 1024Mi"];
    assert_eq!(published(&harness, Some(&rooms)).await, expected);
    harness.server.take_writes();
    assert_eq!(published(&harness, Some(&rooms)).await, expected);
    assert_eq!(published(&harness, None).await, expected);
    assert_eq!(harness.server.take_writes(), [] as [&str; 0]);
    assert_eq!(published(&harness, Some(&[("node2", 7 << 20)])).await, ["local node2 7Mi"]);
}
