//! Followers supply parts of the snapshot that their leader sends.

use std::time::Duration;

use super::cluster::{Cluster, GROUP, pairs};
use super::divergence::purge_logs;
use super::failure::SLOW_ELECTIONS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_connected_but_silent_supplies_no_part() {
    let mut cluster = Cluster::with(5, SLOW_ELECTIONS, 8 << 20).await;
    let leader = cluster.first_leader();
    let [receiver, silent, one, other] = [1, 2, 3, 4].map(|offset| (leader + offset) % 5);
    let proxy = cluster.proxy(leader, silent).await;
    // Among five candidates the first election can fail, and the next one would take a minute.
    for number in [receiver, silent, one, other] {
        cluster.host(number).create_group(GROUP).await.expect("create").allow_blank_vote();
    }
    let voters = cluster.devices(&[0, 1, 2, 3, 4]);
    cluster.host(leader).initialize(GROUP, voters).await.expect("initialize");
    cluster.elect_first_leader().await;
    cluster.put_pairs(0..1).await;
    cluster.agree(&[receiver], &pairs(0..1)).await;
    cluster.kill(receiver).await;
    cluster.put_pairs(1..100).await;
    cluster.agree(&[silent, one, other], &pairs(0..100)).await;
    purge_logs(&cluster, &[leader]).await;

    proxy.cut.send_replace(true);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.restart(receiver).await;
    cluster.agree(&[receiver], &pairs(0..100)).await;
    cluster.check_chunks(receiver, &pairs(0..100));
    let sent = |number| cluster.group(number).core.shared.metrics.snapshot_sent_bytes.get();
    assert_eq!(sent(silent), 0);
    assert!(sent(one) + sent(other) > 0);
}
