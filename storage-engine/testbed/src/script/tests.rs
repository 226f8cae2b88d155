use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;

use curve_wire::net::{self, Stream};
use tokio::io::AsyncReadExt;

use super::*;

/// Starts a server that accepts connections and keeps them open, and connects to it.
async fn connect_to_server() -> Stream {
    start("server", async {
        let listener = net::bind(([0, 0, 0, 0], 1).into()).await.expect("bind");
        let mut streams = Vec::new();
        loop {
            streams.push(listener.accept().await);
        }
    })
    .await;
    until("the server", async || net::connect("server:1").await).await
}

#[test]
fn randomness_follows_the_seed() {
    run(async || {
        // Both generators are seeded once for each thread.
        let draw = |seed| {
            crate::os::begin(seed);
            let thread =
                std::thread::spawn(|| (rand::random::<u64>(), RandomState::new().hash_one(0)));
            thread.join().expect("no panic")
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    });
}

#[test]
fn a_task_of_another_host_wakes_the_script_in_simulated_time() {
    run(async || {
        start("other", pending()).await;
        let started = std::time::Instant::now();
        on("other", async { sleep(Duration::from_secs(600)).await }).await;
        assert_eq!(started.elapsed().as_secs(), 600);
    });
}

#[test]
fn a_kill_closes_connections_at_once() {
    run(async || {
        let mut stream = connect_to_server().await;
        let started = Instant::now();
        kill("server").await;
        assert_eq!(stream.read(&mut [0]).await.expect("the end of the stream"), 0);
        assert!(started.elapsed() < Duration::from_millis(10));
    });
}

#[test]
fn peers_notice_a_power_loss_by_a_timeout() {
    run(async || {
        let mut stream = connect_to_server().await;
        let started = Instant::now();
        cut_power(&["server"]).await;
        assert_eq!(stream.read(&mut [0]).await.expect_err("a timeout").kind(), ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), SILENCE_MAX.as_secs());
    });
}

#[test]
fn an_isolated_host_is_reachable_again_after_the_network_heals() {
    run(async || {
        let mut stream = connect_to_server().await;
        isolate("server");
        assert_eq!(stream.read(&mut [0]).await.expect_err("a timeout").kind(), ErrorKind::TimedOut);
        heal();
        net::connect("server:1").await.expect("connect");
    });
}
