//! A WAL that filled up in a crash loop in which no checkpoint completed.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use curve_store::{SimDisk, Store, StoreError, StoreOptions};
use futures::future::join_all;

use super::cluster::{Cluster, Map};

/// Saves the group's vote again and again until the WAL refuses it.
fn fill_with_votes(disk: &Arc<SimDisk>) {
    let options = StoreOptions { wal_full_wait: Duration::ZERO, ..StoreOptions::default() };
    let (_store, found) = Store::open(disk.clone(), options).expect("open");
    let vote = found[0].vote.expect("a vote");
    let save = |_| {
        let (done, saved) = mpsc::channel();
        found[0].group.save_vote(vote, Box::new(move |result| drop(done.send(result))));
        saved.recv().expect("a result").err()
    };
    let error = (0..10_000).find_map(save);
    assert!(matches!(error, Some(StoreError::WalFull { .. })), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_whose_wal_has_no_room_for_a_vote_start_and_elect_a_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    // More than the store relocates, and less than starts a checkpoint.
    let value = "v".repeat(3_000);
    for _ in 0..10 {
        join_all((0..40).map(|_| cluster.put("key", &value))).await;
    }
    cluster.put("last", "value").await;
    let mut expected = Map::from([("key".into(), value.into()), ("last".into(), "value".into())]);
    cluster.agree(&[0, 1, 2], &expected).await;
    for number in 0..3 {
        let core = cluster.group(number).core;
        let applied = core.replica.applied().expect("applied");
        let (done, purged) = tokio::sync::oneshot::channel();
        core.stop().await;
        core.group.purge(applied, Box::new(|result| drop(done.send(result)))).expect("purge");
        purged.await.expect("a result").expect("durable");
        cluster.kill(number).await;
        fill_with_votes(&cluster.nodes[number].disk);
    }

    for number in 0..3 {
        cluster.restart(number).await;
    }
    cluster.put("after", "value").await;
    expected.insert("after".into(), "value".into());
    cluster.agree(&[0, 1, 2], &expected).await;
    cluster.check_chunks(0, &expected);
}
