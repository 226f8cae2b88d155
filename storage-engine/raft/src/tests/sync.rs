//! State machines that fail to sync what they keep outside the store.

use std::sync::Arc;

use curve_store::Store;
use curve_testbed::script::{self, until_true};

use super::cluster::{Cluster, GROUP};
use super::key_value::UNSYNCABLE;
use crate::core::checkpoint;

#[test]
fn a_checkpoint_repeats_the_last_state_after_a_failed_sync() {
    script::run(async || {
        let mut cluster = Cluster::start(1).await;
        cluster.form(1).await;
        let mut checkpointed = Vec::new();
        for key in ["synced", UNSYNCABLE] {
            cluster.put(key, "value").await;
            checkpoint(cluster.store(0)).await.expect("the other groups get their checkpoint");
            let disk = Arc::new(cluster.copy_disk(0));
            let (_store, groups) = Store::open(disk, Default::default()).expect("open");
            let group = groups.iter().find(|found| found.group.id() == GROUP).expect("its group");
            checkpointed.push(group.applied.expect("a position"));
        }
        assert_eq!(checkpointed[0], checkpointed[1]);
        cluster.kill(0).await;
        cluster.restart(0).await;
        until_true("the replay", || cluster.map(0).len() == 2).await;
    });
}
