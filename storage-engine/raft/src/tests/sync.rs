//! State machines that fail to sync what they keep outside the store.

use super::cluster::{Cluster, GROUP, UNSYNCABLE, wait_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_repeats_the_last_state_after_a_failed_sync() {
    let mut cluster = Cluster::start(1).await;
    cluster.form(1).await;
    let mut checkpointed = Vec::new();
    for key in ["synced", UNSYNCABLE] {
        cluster.put(key, "value").await;
        let store = cluster.nodes[0].running.as_ref().expect("running").store.clone();
        let (done, result) = tokio::sync::oneshot::channel();
        store.checkpoint(Box::new(move |result| drop(done.send(result))));
        result.await.expect("an answer").expect("the other groups get their checkpoint");
        let disk = std::sync::Arc::new(cluster.nodes[0].disk.after_crash(|| false));
        let (_store, groups) = curve_store::Store::open(disk, Default::default()).expect("open");
        let group = groups.iter().find(|found| found.group.id() == GROUP).expect("its group");
        checkpointed.push(group.applied.expect("a position"));
    }
    assert_eq!(checkpointed[0], checkpointed[1]);
    cluster.kill(0).await;
    cluster.restart(0).await;
    wait_for("the replay", || (cluster.map(0).len() == 2).then_some(())).await;
}
