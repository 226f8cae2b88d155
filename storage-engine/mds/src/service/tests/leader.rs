//! An MDS leader on a simulated host. Its Raft group is in memory, so that tests can change its state
//! and end its term.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use curve_raft::{ChangeError, GroupReport, Leadership, ProposeError, ReadError};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::Key;
use curve_wire::encryption::Encryption;
use curve_wire::net;
use curve_wire::pki::{Authority, CLUSTER_KEY_FILE, Role};
use curve_wire::tls::Certificates;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::OUT_AFTER_DEFAULT;
use crate::keys::{ClusterKeys, MasterKeys};
use crate::leader::lead;
use crate::log::{Command, command::Kind};
use crate::node::encryption_file::EncryptionFile;
use crate::node::feature_level_hold::FeatureLevelHold;
use crate::node::manifests::ManifestFile;
use crate::node::peers::Peers;
use crate::node::{Node, Parts};
use crate::run::{leader_routes, serve_grpc};
use crate::state_machine::{Replication, SharedState};
use crate::testing::{GRPC_PORT, any_address, channel, peer};

/// An in-memory Raft group of one.
struct SingleNodeGroup {
    device: DeviceId,
    state: SharedState,
    leadership: watch::Sender<Leadership>,
    /// Simulates a partitioned leader that no quorum confirms.
    cut_off: AtomicBool,
    log: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl Replication for SingleNodeGroup {
    async fn propose(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        if !self.leadership.borrow().is_leader {
            return Err(ProposeError::NotLeader { leader: None });
        }
        self.log.lock().push(command.clone());
        Ok(self.state.apply(0, command).expect("a known command"))
    }

    async fn read_barrier(&self) -> Result<(), ReadError> {
        match self.leadership.borrow().is_leader {
            true if self.cut_off.load(Ordering::Relaxed) => Err(ReadError::NoQuorum),
            true => Ok(()),
            false => Err(ReadError::NotLeader { leader: None }),
        }
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn report(&self) -> Option<GroupReport> {
        Some(GroupReport {
            snapshot_received: 0,
            id: CopysetId::MDS,
            term: 1,
            leader: Some(self.device),
            is_leader: true,
            applied: Some(1),
            last: None,
            incomplete: false,
            newest_config: None,
            has_other_voters: false,
            config_index: Some(1),
            changing: false,
            is_change_stuck: false,
            voters: BTreeSet::from([self.device]),
            learners: BTreeSet::new(),
            caught_up: BTreeSet::new(),
            reachable: BTreeSet::new(),
            failure: None,
        })
    }

    async fn change_members(
        &self,
        _expected_config_index: u64,
        _voters: BTreeSet<DeviceId>,
        _learners: BTreeSet<DeviceId>,
    ) -> Result<u64, ChangeError> {
        Err(ChangeError::Invalid("a group of one does not change".to_owned()))
    }
}

/// An MDS that leads, behind its real gRPC server.
pub struct TestMds {
    pub host: Name,
    pub authority: Authority,
    pub node: Arc<Node>,
    /// Has `cluster.key`, and can be given `master.key`.
    pub key_dir: PathBuf,
    pub chunkserver_key: Key,
    group: Arc<SingleNodeGroup>,
}

impl TestMds {
    /// Starts the only MDS of a new cluster.
    pub async fn start(host: Name) -> Self {
        let authority = Authority::generate("demo").expect("authority");
        let identity = Certificates::from(&authority.issue(Role::Mds, host).expect("identity"));
        let (device, state) = (DeviceId::random(), SharedState::default());
        let leads = Leadership { term: 1, leader: Some(device), is_leader: true };
        let group = Arc::new(SingleNodeGroup {
            device,
            state: state.clone(),
            leadership: watch::Sender::new(leads),
            cut_off: AtomicBool::new(false),
            log: Mutex::default(),
        });
        let (cluster_key, dir) = (Key::random(), script::dir().join(host));
        std::fs::create_dir(&dir).expect("directory");
        std::fs::write(dir.join(CLUSTER_KEY_FILE), cluster_key.to_hex()).expect("write");
        let node = Node::new(Parts {
            hold: FeatureLevelHold::load(&dir, None).expect("no file"),
            manifests: ManifestFile::new(&dir),
            device,
            cluster_name: "demo".to_owned(),
            out_after: OUT_AFTER_DEFAULT,
            cluster_keys: ClusterKeys::load(&dir).expect("a key"),
            master_keys: MasterKeys::new(&Default::default(), &dir),
            encryption: Encryption::new(identity.clone(), Role::Mds),
            encryption_file: EncryptionFile::load(&dir).expect("no file"),
            state,
            state_bytes_max: u64::MAX,
            peers: Arc::new(Peers::new(host, &[peer(host)], &identity).expect("peers")),
            group: group.clone(),
        });
        script::start(host, serve(node.clone(), identity)).await;
        let chunkserver_key = cluster_key.chunkserver_peer_key();
        let mds = Self { host, authority, node, key_dir: dir, chunkserver_key, group };
        mds.wait_until_serving().await;
        mds
    }

    async fn wait_until_serving(&self) {
        script::until("the leader to serve", async || self.node.leader_term()).await;
    }

    /// Loses leadership and wins the next term, with empty soft state.
    pub async fn fail_over(&self) {
        let leadership = &self.group.leadership;
        leadership.send_modify(|now| now.is_leader = false);
        script::until_true("the term to end", || self.node.topology.borrow().is_none()).await;
        leadership
            .send_modify(|now| *now = Leadership { term: now.term + 1, is_leader: true, ..*now });
        self.wait_until_serving().await;
    }

    /// All proposed commands, also the refused ones.
    pub fn logged(&self) -> Vec<Kind> {
        let decode = |raw: &Bytes| Command::decode(raw.clone()).expect("valid").kind;
        self.group.log.lock().iter().filter_map(decode).collect()
    }

    /// Makes all later read barriers fail for lack of a quorum.
    pub fn cut_off(&self) {
        self.group.cut_off.store(true, Ordering::Relaxed);
    }

    pub fn channel(&self, role: Role, name: &str) -> Channel {
        channel(self.host, &self.authority.issue(role, name).expect("identity"))
    }
}

async fn serve(node: Arc<Node>, identity: Certificates) {
    let listener = net::bind(any_address(GRPC_PORT)).await.expect("listen");
    tokio::select! {
        served = serve_grpc(leader_routes(&node), listener, &identity, "", || ()) => {
            served.expect("serve");
        }
        () = lead(node.clone()) => {}
        () = node.encryption_file.follow(&node.state, &node.encryption) => {}
    }
}
