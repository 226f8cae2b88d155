//! Whole MDS processes with their Raft logs, on simulated hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;

use curve_api::proto::mds_admin_client::MdsAdminClient;
use curve_api::proto::{ClusterStatus, CreatePoolRequest, GetStatusRequest, ListPoolsRequest};
use curve_raft::ReadPolicy;
use curve_store::SimDisk;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_wire::pki::{Authority, CLUSTER_KEY_FILE, generate_cluster_key, write_private};
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::*;
use crate::OUT_AFTER_DEFAULT;
use crate::log::WireId;
use crate::node::peers::PEER_DOWN_AFTER;
use crate::options::Peer;
use crate::testing::{GRPC_PORT, RAFT_PORT, any_address, channel, peer, request_id};

mod floor;
mod restore;

const HOSTS: [Name; 5] = ["mds-0", "mds-1", "mds-2", "mds-3", "mds-4"];
const METRICS_PORT: u16 = 7102;
const DEVICE_SIZE: ByteSize = ByteSize(64 << 20);

struct Process {
    terminate: oneshot::Sender<()>,
    exit: oneshot::Receiver<Result<(), RunError>>,
}

/// MDS processes, by their index in `HOSTS`.
struct Cluster {
    authority: Authority,
    /// The members that the next process is started with.
    peers: Vec<Peer>,
    device_size: ByteSize,
    admins: Vec<MdsAdminClient<Channel>>,
    running: BTreeMap<usize, Process>,
}

/// It also has the certificates.
fn data_dir(n: usize) -> PathBuf {
    script::dir().join(HOSTS[n])
}

fn device_path(n: usize) -> PathBuf {
    data_dir(n).join(DEVICE_FILE)
}

fn disk(n: usize) -> Arc<SimDisk> {
    script::disk(&device_path(n))
}

fn replace_disk(n: usize, disk: SimDisk) {
    script::devices().replace(&device_path(n), disk);
}

fn wipe(n: usize) {
    replace_disk(n, SimDisk::new(DEVICE_SIZE.0));
}

fn device_id(n: usize) -> DeviceId {
    match inspect(&*disk(n)).expect("inspect") {
        DeviceState::Formatted(superblock) => superblock.device,
        other => panic!("{other:?}"),
    }
}

impl Cluster {
    /// Writes the certificates, and starts nothing.
    fn prepare(count: usize) -> Self {
        let authority = Authority::generate("demo").expect("authority");
        let (hosts, key) = (&HOSTS[..count], generate_cluster_key());
        for (n, host) in hosts.iter().enumerate() {
            authority.issue(Role::Mds, host).expect("issue").save(&data_dir(n)).expect("save");
            write_private(&data_dir(n).join(CLUSTER_KEY_FILE), &key).expect("key");
        }
        let admin = authority.issue(Role::Admin, "me").expect("identity");
        Self {
            authority,
            peers: hosts.iter().copied().map(peer).collect(),
            device_size: DEVICE_SIZE,
            admins: hosts.iter().map(|host| MdsAdminClient::new(channel(host, &admin))).collect(),
            running: BTreeMap::new(),
        }
    }

    fn options(&self, n: usize) -> MdsOptions {
        MdsOptions {
            name: HOSTS[n].to_owned(),
            master_key: Default::default(),
            feature_level: None,
            data_dir: data_dir(n),
            device_size: self.device_size,
            peers: self.peers.clone(),
            listen_grpc: any_address(GRPC_PORT),
            listen_raft: any_address(RAFT_PORT),
            listen_metrics: any_address(METRICS_PORT),
            tls_dir: data_dir(n),
            cluster_name: "demo".to_owned(),
            out_after: OUT_AFTER_DEFAULT,
            read_policy: ReadPolicy::Lease,
        }
    }

    async fn start(&mut self, n: usize) {
        let (terminate, terminated) = oneshot::channel();
        let (exited, exit) = oneshot::channel();
        let main = run(self.options(n), terminated.map(drop));
        script::start(HOSTS[n], main.map(|outcome| drop(exited.send(outcome)))).await;
        self.running.insert(n, Process { terminate, exit });
    }

    /// Like SIGTERM.
    async fn stop(&mut self, n: usize) {
        let Process { terminate, exit } = self.running.remove(&n).expect("running");
        drop(terminate);
        exit.await.expect("an exit").expect("a clean exit");
    }

    async fn start_all(&mut self) {
        for n in 0..self.peers.len() {
            self.start(n).await;
        }
    }

    async fn stop_all(&mut self) {
        for n in 0..self.peers.len() {
            self.stop(n).await;
        }
    }

    async fn ask(&self, n: usize) -> Result<ClusterStatus, Status> {
        Ok(self.admins[n].clone().get_status(GetStatusRequest {}).await?.into_inner())
    }

    /// Waits for a leader whose status satisfies `wanted`.
    async fn wait(&self, wanted: impl Fn(&ClusterStatus) -> bool) -> (usize, ClusterStatus) {
        let check = async || {
            let mut replies = Vec::new();
            for &n in self.running.keys() {
                match self.ask(n).await {
                    Ok(status) if wanted(&status) => return Ok((n, status)),
                    other => replies.push(other),
                }
            }
            Err(format!("{replies:?}"))
        };
        script::until("the status of a leader", check).await
    }

    async fn create_pool(&self, leader: usize, name: &str) {
        let request = CreatePoolRequest {
            name: name.to_owned(),
            replicas: 3,
            request_id: request_id(),
            ..Default::default()
        };
        self.admins[leader].clone().create_pool(request).await.expect("create");
    }

    async fn pools(&self, leader: usize) -> Vec<String> {
        let answer = self.admins[leader].clone().list_pools(ListPoolsRequest {}).await;
        let pools = answer.expect("list").into_inner().pools.into_iter();
        pools.filter_map(|status| Some(status.pool?.name)).collect()
    }
}

/// Forwards a port of the script's host to `to`, and returns its address. A message on `frozen` stalls
/// the open connections, and their ends get no error from TCP.
async fn start_proxy(port: u16, to: String, frozen: watch::Receiver<()>) -> String {
    let listener = net::bind(any_address(port)).await.expect("listen");
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await;
            let (to, mut frozen) = (to.clone(), frozen.clone());
            frozen.mark_unchanged();
            tokio::spawn(async move {
                let Ok(mut far) = net::connect(&to).await else { return };
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    _ = frozen.changed() => pending().await,
                }
            });
        }
    });
    format!("{}:{port}", script::HOST)
}

fn up(status: &ClusterStatus) -> usize {
    status.mds.iter().filter(|mds| mds.up).count()
}

#[test]
fn a_single_mds_keeps_what_it_acknowledged_over_a_restart() {
    script::run(async || {
        let mut cluster = Cluster::prepare(1);
        cluster.start_all().await;
        let (_, formed) = cluster.wait(|_| true).await;
        assert_eq!(formed.cluster_name, "demo");
        cluster.create_pool(0, "fast").await;
        cluster.stop(0).await;
        let device = device_id(0);
        cluster.start(0).await;
        let (_, again) = cluster.wait(|_| true).await;
        assert_eq!(again.cluster_id, formed.cluster_id);
        assert_eq!(again.mds[0].device_id, device.to_wire());
        assert_eq!(cluster.pools(0).await, ["default", "fast"]);
    });
}

#[test]
fn three_mds_survive_a_leader_failure_and_readmit_a_wiped_or_corrupt_member() {
    script::run(async || {
        let mut cluster = Cluster::prepare(3);
        cluster.start_all().await;
        let (first, formed) = cluster.wait(|status| up(status) == 3).await;
        cluster.create_pool(first, "one").await;

        let follower = (first + 1) % 3;
        let refused = cluster.ask(follower).await.expect_err("only the leader answers");
        assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "not the leader"));

        cluster.stop(first).await;
        let (second, _) = cluster.wait(|status| up(status) == 2).await;
        assert_ne!(second, first);
        cluster.create_pool(second, "two").await;

        // It comes back with a blank disk, under a new identity.
        let old = device_id(first);
        wipe(first);
        cluster.start(first).await;
        let name = cluster.peers[first].name.clone();
        let taken_in = |status: &ClusterStatus| {
            let member = status.mds.iter().find(|mds| mds.name == name);
            member.is_some_and(|mds| mds.up && mds.device_id != old.to_wire()) && up(status) == 3
        };
        let (second, joined) = cluster.wait(taken_in).await;
        assert_eq!(joined.cluster_id, formed.cluster_id);

        // Only with its vote is there a quorum now, and it holds everything.
        let third = (0..3).find(|n| *n != first && *n != second).expect("a third");
        cluster.stop(third).await;
        let (leader, _) = cluster.wait(|status| up(status) == 2).await;
        assert_eq!(cluster.pools(leader).await, ["default", "one", "two"]);
        cluster.create_pool(leader, "three").await;

        let old = device_id(third);
        disk(third).corrupt_text(b"one");
        cluster.start(third).await;
        let is_replaced = |status: &ClusterStatus| {
            up(status) == 3 && status.mds.iter().all(|mds| mds.device_id != old.to_wire())
        };
        cluster.wait(is_replaced).await;
    });
}

/// The old connections stay half-open for many minutes.
#[test]
fn peers_that_were_cut_off_are_heard_again_over_new_connections() {
    script::run(async || {
        let mut cluster = Cluster::prepare(3);
        let (freeze, frozen) = watch::channel(());
        for (port, peer) in (1..).zip(&mut cluster.peers) {
            peer.grpc = start_proxy(port, peer.grpc.clone(), frozen.clone()).await;
        }
        cluster.start_all().await;
        cluster.wait(|status| up(status) == 3).await;
        freeze.send_replace(());
        sleep(PEER_DOWN_AFTER + POLL_INTERVAL).await;
        timeout(POLL_INTERVAL, cluster.wait(|status| up(status) == 3)).await.expect("heard again");
    });
}

#[test]
fn a_wiped_majority_forms_no_second_cluster() {
    script::run(async || {
        let mut cluster = Cluster::prepare(3);
        cluster.start_all().await;
        let (leader, _) = cluster.wait(|status| up(status) == 3).await;
        cluster.stop_all().await;
        for n in (0..3).filter(|n| *n != leader) {
            wipe(n);
        }
        cluster.start_all().await;
        // For many election timeouts, no leader is elected and no new group forms.
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(20) {
            for n in 0..3 {
                let refused = cluster.ask(n).await.expect_err("no quorum");
                assert_eq!(refused.code(), Code::Unavailable);
            }
            sleep(POLL_INTERVAL).await;
        }
    });
}

#[test]
fn an_unauthenticated_client_is_refused_on_the_raft_and_metrics_ports() {
    script::run(async || {
        let mut cluster = Cluster::prepare(1);
        cluster.start(0).await;
        cluster.wait(|_| true).await;
        for port in [RAFT_PORT, METRICS_PORT] {
            let mut stream = net::connect(&format!("mds-0:{port}")).await.expect("connect");
            stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
            let mut answer = Vec::new();
            let read = timeout(Duration::from_secs(1), stream.read_to_end(&mut answer)).await;
            let _ = read.expect("the connection is closed");
            assert!(!answer.starts_with(b"HTTP"), "{port}: {}", String::from_utf8_lossy(&answer));
        }
        cluster.ask(0).await.expect("it still serves");
    });
}

/// On a real file, because opening one can preallocate it.
#[test]
fn a_foreign_device_file_is_not_overwritten() {
    let dir = tempfile::tempdir().expect("directory");
    let (path, foreign) = (dir.path().join(DEVICE_FILE), vec![0x5a; DEVICE_SIZE.0 as usize]);
    std::fs::write(&path, &foreign).expect("write");
    let error = open_device(dir.path(), DEVICE_SIZE, "mds-0").err().expect("refused").to_string();
    assert!(error.contains("is not a Curve device"), "{error}");
    assert!(std::fs::read(&path).expect("read") == foreign, "it is untouched");
}

#[test]
fn the_device_of_another_mds_is_refused_and_kept() {
    script::run(async || {
        let cluster = Cluster::prepare(1);
        drop(open_device(&data_dir(0), DEVICE_SIZE, "mds-7").expect("format"));
        let operations = disk(0).operations();
        let error = run(cluster.options(0), pending()).await.expect_err("refused").to_string();
        assert!(error.contains("belongs to MDS \"mds-7\", this is \"mds-0\""), "{error}");
        assert_eq!(disk(0).operations(), operations);
    });
}

#[test]
fn invalid_options_are_named_in_the_error() {
    script::run(async || {
        let cluster = Cluster::prepare(1);
        let options = cluster.options(0);
        let missing = MdsOptions { tls_dir: "/nonexistent".into(), ..options.clone() };
        let error = run(missing, pending()).await.expect_err("refused");
        assert!(curve_wire::with_causes(&error).contains("/nonexistent/ca.crt"), "{error}");
        write_private(&options.tls_dir.join(CLUSTER_KEY_FILE), "short").expect("write");
        let error = run(options, pending()).await.expect_err("refused").to_string();
        assert!(error.contains("cluster.key does not contain 64 hexadecimal digits"), "{error}");
    });
}

#[test]
fn the_group_grows_to_five_and_its_first_client_follows() {
    script::run(async || {
        let mut cluster = Cluster::prepare(5);
        let all = cluster.peers.clone();
        let identity = cluster.authority.issue(Role::Admin, "me").expect("identity");
        let client =
            curve_client::MdsClient::connect(&[all[0].grpc.clone()], &identity).expect("client");
        let mut ids = BTreeSet::new();
        for count in [1, 3, 5] {
            cluster.peers = all[..count].to_vec();
            for n in 0..count {
                if cluster.running.contains_key(&n) {
                    cluster.stop(n).await;
                }
                cluster.start(n).await;
            }
            cluster.wait(|status| up(status) == count).await;
            ids.insert(client.status().await.expect("status").cluster_id);
        }
        cluster.stop(0).await;
        cluster.stop(1).await;
        ids.insert(client.status().await.expect("three of five are a quorum").cluster_id);
        assert_eq!(ids.len(), 1);
    });
}

/// It would elect itself, and serve its old state beside the real leader.
#[test]
fn an_mds_that_is_reverted_to_when_it_was_alone_exits_and_can_rejoin() {
    script::run(async || {
        let mut cluster = Cluster::prepare(3);
        let others = cluster.peers.split_off(1);
        cluster.start(0).await;
        cluster.wait(|status| up(status) == 1).await;
        cluster.stop(0).await;
        let backup = disk(0).after_kill();
        cluster.peers.extend(others);
        cluster.start_all().await;
        cluster.wait(|status| up(status) == 3).await;

        // The second time, the member has another id.
        for _ in 0..2 {
            cluster.stop(0).await;
            replace_disk(0, backup.after_kill());
            cluster.start(0).await;
            let mut process = cluster.running.remove(&0).expect("running");
            let outcome = (&mut process.exit).await.expect("an exit");
            assert!(matches!(outcome, Err(RunError::Reverted { .. })), "{outcome:?}");
            cluster.wait(|status| up(status) == 2).await;

            wipe(0);
            cluster.start(0).await;
            cluster.wait(|status| up(status) == 3).await;
        }
    });
}
