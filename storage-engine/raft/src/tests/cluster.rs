//! Starts a `RaftHost` with the `KeyValue` state machine on each of several simulated hosts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_store::simulate::open_or_create;
use curve_store::{FormatOptions, Group, SimDisk, Store, StoreOptions, format_small};
use curve_testbed::network::Name;
use curve_testbed::script::{self, until, until_true};
use curve_types::{ClusterId, CopysetId, DeviceId};
use curve_wire::auth::{Credentials, Key, Principal};
use curve_wire::net;
use curve_wire::rpc::{self, Connection, Replier, Request, Service};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::key_value::{KeyValue, Map, UnreadPayloads, block_of, pairs};
use crate::{
    Factory, GroupHandle, GroupReport, HostError, HostOptions, RaftHost, ReadPolicy, Resolve,
    StateMachine, Timing, TransferError,
};

pub const GROUP: CopysetId = CopysetId(7);
pub const PORT: u16 = 1;

/// Resolves all devices but the blocked ones. A host is named after its device.
#[derive(Default)]
struct Resolver {
    blocked: Mutex<BTreeSet<DeviceId>>,
}

impl Resolve for Resolver {
    fn address(&self, device: DeviceId) -> Option<String> {
        (!self.blocked.lock().contains(&device)).then(|| format!("{device}:{PORT}"))
    }
}

struct Frames(RaftHost);

impl Service for Frames {
    fn on_connection(&self) {
        self.0.on_connection();
    }

    fn on_request(&self, request: Request, replier: Replier) {
        self.0.on_request(request, replier);
    }
}

/// Passes the frames that arrive at the current simulated host to `host`.
pub async fn serve(host: RaftHost, device: DeviceId, key: Key) {
    let listener = net::bind(([0, 0, 0, 0], PORT).into()).await.expect("bind");
    rpc::serve(listener, device, key, Default::default(), Arc::new(Frames(host))).await;
}

/// One simulated host, whose process may be running.
pub struct Node {
    pub device: DeviceId,
    /// Of the host and of its disk.
    pub name: Name,
    resolver: Arc<Resolver>,
    /// State machine contents, by group.
    pub maps: Arc<Mutex<HashMap<CopysetId, Arc<Mutex<Map>>>>>,
    is_stalled: Arc<AtomicBool>,
    /// Takes effect at the next start.
    pub unread_payloads: Option<UnreadPayloads>,
    /// The groups that the next start suspends.
    pub suspended: BTreeSet<CopysetId>,
    running: Option<Running>,
}

struct Running {
    host: RaftHost,
    store: Store,
    /// The process ends when this is dropped.
    _process: oneshot::Sender<()>,
}

impl Node {
    fn factory(&self) -> Factory {
        let (maps, is_stalled) = (self.maps.clone(), self.is_stalled.clone());
        let unread_payloads = self.unread_payloads;
        Arc::new(move |id, _: &Group, state: Option<Bytes>| {
            let map = Arc::<Mutex<Map>>::default();
            maps.lock().insert(id, map.clone());
            let mut machine = KeyValue { map, is_stalled: is_stalled.clone(), unread_payloads };
            machine.restore(state.unwrap_or_default())?;
            Ok(Box::new(machine) as Box<dyn StateMachine>)
        })
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub key: Key,
    read_policy: ReadPolicy,
    /// Size of the WAL of the next node.
    pub wal_len: u64,
}

impl Cluster {
    /// Starts `count` nodes with blank disks.
    pub async fn start(count: usize) -> Self {
        Self::with_wal(count, 8 << 20).await
    }

    pub async fn with_wal(count: usize, wal_len: u64) -> Self {
        Self::with(count, wal_len, ReadPolicy::Lease).await
    }

    pub async fn with(count: usize, wal_len: u64, read_policy: ReadPolicy) -> Self {
        let mut cluster = Self { nodes: Vec::new(), key: Key::random(), read_policy, wal_len };
        for _ in 0..count {
            cluster.add().await;
        }
        cluster
    }

    /// Three idle replicas that have `pairs(0..5)`, and their numbers with the leader first.
    pub async fn with_pairs() -> (Self, [usize; 3]) {
        let cluster = Self::start(3).await;
        let numbers = cluster.form_with_pairs().await;
        (cluster, numbers)
    }

    /// See `with_pairs`.
    pub async fn form_with_pairs(&self) -> [usize; 3] {
        self.form(3).await;
        self.put_pairs(0..5).await;
        self.agree(&[0, 1, 2], &pairs(0..5)).await;
        // Each node connects to all members, which ends the lease until the next heartbeat.
        sleep(Duration::from_secs(2)).await;
        let leader = self.leader().await;
        [0, 1, 2].map(|offset| (leader + offset) % 3)
    }

    /// Starts another node with a blank disk and returns its number.
    pub async fn add(&mut self) -> usize {
        let device = DeviceId::random();
        let name: Name = device.to_string().leak();
        let size = self.wal_len.max(8 << 20) * 16;
        let disk = open_or_create(Path::new(name), size).expect("create");
        let options =
            FormatOptions { cluster: ClusterId::random(), device, name: "test".to_owned(), size };
        format_small(&*disk, &options, self.wal_len, size >> 13).expect("format");
        self.nodes.push(Node {
            device,
            name,
            resolver: Arc::default(),
            maps: Arc::default(),
            is_stalled: Arc::default(),
            unread_payloads: None,
            suspended: BTreeSet::new(),
            running: None,
        });
        let number = self.nodes.len() - 1;
        self.restart(number).await;
        number
    }

    pub async fn restart(&mut self, number: usize) {
        self.try_restart(number).await.expect("start");
    }

    /// Returns the host's reports at the instant at which its start has ended.
    pub async fn try_restart(&mut self, number: usize) -> Result<Vec<GroupReport>, HostError> {
        let (disk, key, read_policy) = (self.disk(number), self.key.clone(), self.read_policy);
        let node = &self.nodes[number];
        node.maps.lock().clear();
        let (device, factory) = (node.device, node.factory());
        let (suspended, resolver) = (node.suspended.clone(), node.resolver.clone());
        let (process, dropped) = oneshot::channel();
        script::start(node.name, dropped.map(drop)).await;
        let start = async move {
            let (store, recovered) = Store::open(disk, StoreOptions::default()).expect("open");
            let options = HostOptions {
                device,
                store: store.clone(),
                recovered,
                suspended,
                peer_key: key.clone().into(),
                encryption: Default::default(),
                resolver,
                timing: Timing::default(),
                read_policy,
            };
            let host = RaftHost::start(options, factory).await?;
            tokio::spawn(serve(host.clone(), device, key));
            Ok::<_, HostError>((host.reports(), Running { host, store, _process: process }))
        };
        let (reports, running) = script::on(node.name, start).await?;
        self.nodes[number].running = Some(running);
        Ok(reports)
    }

    /// Ends the process. Its connections close, and its unsynced writes are lost.
    pub async fn kill(&mut self, number: usize) {
        let name = self.nodes[number].name;
        script::with_hosts(move |hosts| {
            script::devices().lose_power(Path::new(name), || false);
            hosts.stop(name);
        })
        .await;
        self.nodes[number].running = None;
    }

    /// Stops the node in order, and returns the successor that its replica of `GROUP` waited for.
    pub async fn shut_down(&mut self, number: usize) -> Option<usize> {
        let group = self.group(number);
        self.on(number, async |host| host.shutdown().await).await;
        self.kill(number).await;
        let leader = group.core.report().leader?;
        self.nodes.iter().position(|node| node.device == leader).filter(|found| *found != number)
    }

    /// Lets a node's dials fail, to exactly these nodes. It still accepts their connections.
    pub fn block_dials(&self, from: usize, to: &[usize]) {
        *self.nodes[from].resolver.blocked.lock() = self.devices(to);
    }

    /// A stalled node accepts entries, but applies no command.
    pub fn set_stalled(&self, number: usize, is_stalled: bool) {
        self.nodes[number].is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub fn disk(&self, number: usize) -> Arc<SimDisk> {
        script::disk(Path::new(self.nodes[number].name))
    }

    /// The disk as a power loss would leave it.
    pub fn copy_disk(&self, number: usize) -> SimDisk {
        self.disk(number).after_crash(|| false)
    }

    pub fn replace_disk(&self, number: usize, disk: SimDisk) {
        script::devices().replace(Path::new(self.nodes[number].name), disk);
    }

    pub fn set_disk_latency(&self, number: usize, latency: Duration) {
        script::devices().set_latency(Path::new(self.nodes[number].name), latency);
    }

    pub async fn connect(&self, credentials: &Credentials, to: usize) -> Connection {
        let Node { device, name, .. } = self.nodes[to];
        Connection::open(&format!("{name}:{PORT}"), credentials, device).await.expect("open")
    }

    /// Connects to a node in the name of the peer `device`.
    pub async fn connect_as(&self, device: DeviceId, to: usize) -> Connection {
        self.connect(&Credentials::peer(Principal::Peer { device }, &self.key), to).await
    }

    pub fn devices(&self, numbers: &[usize]) -> BTreeSet<DeviceId> {
        numbers.iter().map(|n| self.nodes[*n].device).collect()
    }

    pub fn host(&self, number: usize) -> &RaftHost {
        &self.nodes[number].running.as_ref().expect("running").host
    }

    pub fn store(&self, number: usize) -> &Store {
        &self.nodes[number].running.as_ref().expect("running").store
    }

    pub fn group(&self, number: usize) -> GroupHandle {
        self.host(number).group(GROUP).expect("group")
    }

    pub fn map(&self, number: usize) -> Map {
        self.map_of(GROUP, number)
    }

    /// Empty if it has no such group.
    fn map_of(&self, id: CopysetId, number: usize) -> Map {
        let maps = self.nodes[number].maps.lock();
        maps.get(&id).map(|map| map.lock().clone()).unwrap_or_default()
    }

    /// Runs `work` in the node's process, as every call must that spawns a task or dials a peer.
    pub async fn on<T: 'static>(
        &self,
        number: usize,
        work: impl AsyncFnOnce(RaftHost) -> T + 'static,
    ) -> T {
        let host = self.host(number).clone();
        script::on(self.nodes[number].name, async move { work(host).await }).await
    }

    pub async fn create_group(&self, id: CopysetId, number: usize) -> GroupHandle {
        self.on(number, async move |host| host.create_group(id).await).await.expect("create")
    }

    pub async fn initialize(&self, id: CopysetId, number: usize, voters: &[usize]) -> GroupHandle {
        let voters = self.devices(voters);
        let initialized = self.on(number, async move |host| host.initialize(id, voters).await);
        initialized.await.expect("initialize")
    }

    pub async fn force_recover(&self, number: usize, config: u64) -> Result<(), HostError> {
        self.on(number, async move |host| host.force_recover(GROUP, config).await).await
    }

    pub async fn transfer_leader(&self, from: usize, to: usize) -> Result<(), TransferError> {
        let (group, to) = (self.group(from), self.nodes[to].device);
        self.on(from, async move |_| group.transfer_leader(to).await).await
    }

    pub async fn hand_over(&self, from: usize, to: usize) -> Result<(), TransferError> {
        let (group, to) = (self.group(from), self.nodes[to].device);
        self.on(from, async move |_| group.hand_over(to).await).await
    }

    /// Forms `GROUP` of the first `count` nodes.
    pub async fn form(&self, count: usize) {
        self.form_group(GROUP, count).await;
    }

    pub async fn form_group(&self, id: CopysetId, count: usize) {
        let voters = Vec::from_iter(0..count);
        for number in 0..count {
            self.initialize(id, number, &voters).await;
        }
    }

    /// The node that leads, once there is one.
    pub async fn leader(&self) -> usize {
        self.leader_of(GROUP).await
    }

    pub async fn leader_of(&self, id: CopysetId) -> usize {
        let leads = |node: &Node| {
            let group = node.running.as_ref().and_then(|running| running.host.group(id));
            group.is_some_and(|group| group.is_leader())
        };
        until_some("a leader", || self.nodes.iter().position(leads)).await
    }

    /// Transfers the leadership of `GROUP` to this node.
    pub async fn make_leader(&self, number: usize) {
        let transfer = async || self.transfer_leader(self.leader().await, number).await;
        until("the transfer", transfer).await;
        until_true("the successor to lead", || self.group(number).is_leader()).await;
    }

    /// Waits until a replica of the node has failed, and returns the cause.
    pub async fn failure(&self, number: usize) -> String {
        until_some("a failure", || self.host(number).failure().now_or_never()).await.1
    }

    /// Proposes to the current leader, retrying until the write is acknowledged.
    pub async fn put(&self, key: &str, value: &str) {
        self.put_to(GROUP, key, value).await;
    }

    pub async fn put_to(&self, id: CopysetId, key: &str, value: &str) {
        let (header, payload) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        let propose = async || {
            let group = self.host(self.leader_of(id).await).group(id).expect("it leads");
            group.propose(header.clone(), payload.clone()).await
        };
        until("a write", propose).await;
    }

    /// Writes `pairs(range)`.
    pub async fn put_pairs(&self, range: Range<usize>) {
        for n in range {
            self.put(&format!("key {n}"), &format!("value {n}")).await;
        }
    }

    /// Waits until these nodes hold exactly `expected`.
    pub async fn agree(&self, numbers: &[usize], expected: &Map) {
        self.agree_on(GROUP, numbers, expected).await;
    }

    pub async fn agree_on(&self, id: CopysetId, numbers: &[usize], expected: &Map) {
        for number in numbers {
            let what = format!("node {number} to hold {} keys", expected.len());
            until_true(&what, || self.map_of(id, *number) == *expected).await;
        }
    }

    /// Checks the chunks that `KeyValue` wrote, skipping keys that share a block.
    pub fn check_chunks(&self, number: usize, expected: &Map) {
        self.check_chunks_of(GROUP, number, expected);
    }

    pub fn check_chunks_of(&self, id: CopysetId, number: usize, expected: &Map) {
        let group = self.store(number).group(id).expect("group");
        let mut owners = BTreeMap::<_, Vec<_>>::new();
        for (key, value) in expected {
            owners.entry(block_of(key)).or_default().push(value);
        }
        for ((chunk, offset), values) in owners {
            if let [value] = values[..] {
                let found = group.read(chunk, offset, value.len() as u32).expect("read");
                assert_eq!(found, *value);
            }
        }
    }
}

/// Polls `look` until it returns a value.
pub async fn until_some<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    until(what, async || look().ok_or("none")).await
}
