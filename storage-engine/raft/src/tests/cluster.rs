//! Test cluster with a key-value state machine, whose nodes can be killed and restarted.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use curve_store::{
    Apply, ChunkView, FormatOptions, Group, Install, LogPosition, SimDisk, Store, StoreOptions,
    Written, format_small,
};
use curve_types::{ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, VolumeId};
use curve_wire::auth::{Credentials, Key, Principal};
use curve_wire::rpc::{Connection, Replier, Request, Service, serve};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::Instant;

use crate::{
    Answer, Factory, GroupHandle, HostError, HostOptions, ProposeError, RaftHost, ReadPolicy,
    Resolve, SnapshotSink, SnapshotSource, Split, StateMachine, Timing,
};

pub const GROUP: CopysetId = CopysetId(7);
/// Timeout for every wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Faster than in production, slow enough for a loaded machine.
pub const QUICK: Timing = Timing {
    heartbeat: Duration::from_millis(150),
    election_min: Duration::from_millis(900),
    election_max: Duration::from_millis(1200),
    lease: Duration::from_millis(280),
    vote_delay: Duration::from_millis(300),
};

/// A command with this key splits chunk 1 off into the group `CHILD`.
pub const SPLIT: &str = "divide";
pub const CHILD: CopysetId = CopysetId(2);

/// A forced recovery inserts this key.
pub const RECOVERED: &str = "recovered";

/// Applying this value fails on every replica, as if the disk were corrupt.
pub const POISON: &str = "poison";

/// Applying this value occupies the thread for 20 ms, as a large batch of mutations does.
pub const SLOW: &str = "slow";

/// A state with this key cannot be synced.
pub const UNSYNCABLE: &str = "unsyncable";

pub type Map = BTreeMap<Bytes, Bytes>;

/// An in-memory map. Each value is also written to the start of a chunk block, so that checkpoints
/// and snapshots contain chunks.
#[derive(Default)]
pub struct KeyValue {
    map: Arc<Mutex<Map>>,
    is_slow: Arc<AtomicBool>,
    unread_payloads: Option<UnreadPayloads>,
    part_gate: Arc<PartGate>,
}

/// Each part of a snapshot passes this gate before it is stored.
#[derive(Default)]
pub struct PartGate {
    pub arrivals: AtomicUsize,
    pub lock: tokio::sync::Mutex<()>,
}

/// The behaviour of a state machine that does not have payloads read for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UnreadPayloads {
    /// Each apply fails, as `Apply::write_payload` does on a corrupt payload that it must read.
    Fail,
    /// The placeholders become the values.
    Store,
}

fn block_of(key: &[u8]) -> (ChunkKey, u32) {
    let hash =
        key.iter().fold(7u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(*byte)));
    let volume = VolumeId::from_bytes([9; 16]);
    (ChunkKey { volume, index: ChunkIndex(hash % 3) }, hash % 64 * 4096)
}

/// Whether `SPLIT` moves the key to the child group.
pub fn moves(key: &[u8]) -> bool {
    block_of(key).0.index == ChunkIndex(1)
}

fn encode(map: &Map) -> Bytes {
    let mut out = BytesMut::new();
    for (key, value) in map {
        out.put_u32_le(key.len() as u32);
        out.put_u32_le(value.len() as u32);
        out.put_slice(key);
        out.put_slice(value);
    }
    out.freeze()
}

impl StateMachine for KeyValue {
    fn apply(
        &mut self,
        apply: &Apply<'_>,
        _position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer> {
        if payload == POISON || self.unread_payloads == Some(UnreadPayloads::Fail) {
            return Err(io::Error::other("the value is poisoned"));
        }
        if payload == SLOW || self.is_slow.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(20));
        }
        if header == SPLIT {
            let mut map = self.map.lock();
            let (part, rest) =
                std::mem::take(&mut *map).into_iter().partition(|(key, _)| moves(key));
            *map = rest;
            let moves = Box::new(|key: &ChunkKey| key.index == ChunkIndex(1));
            let split = Some(Split { id: CHILD, state: encode(&part), moves });
            return Ok(Answer { reply: Bytes::new(), split });
        }
        let (chunk, offset) = block_of(&header);
        apply.write(chunk, offset, payload.clone()).map_err(io::Error::other)?;
        let before = self.map.lock().insert(header, payload);
        Ok(before.unwrap_or_default().into())
    }

    fn reads_payloads(&self) -> bool {
        self.unread_payloads.is_none()
    }

    fn recovered(&mut self, _position: LogPosition) -> io::Result<()> {
        self.map.lock().insert(RECOVERED.into(), Bytes::new());
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let fails = self.map.lock().contains_key(UNSYNCABLE.as_bytes());
        if fails { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn state(&self) -> Bytes {
        encode(&self.map.lock())
    }

    fn restore(&mut self, mut state: Bytes) -> io::Result<()> {
        let mut map = Map::new();
        while state.has_remaining() {
            let (key, value) = (state.get_u32_le() as usize, state.get_u32_le() as usize);
            map.insert(state.split_to(key), state.split_to(value));
        }
        *self.map.lock() = map;
        Ok(())
    }

    fn snapshot(&self, view: ChunkView) -> Box<dyn SnapshotSource> {
        let runs = view
            .chunks()
            .expect("pages")
            .into_iter()
            .flat_map(|key| {
                let runs = view.block_ranges(key).expect("ranges");
                runs.into_iter().map(move |run| (key, run))
            })
            .collect::<Vec<_>>();
        Box::new(Parts { view, runs: runs.into_iter(), _map: self.map.clone() })
    }

    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(Blocks(self.part_gate.clone()))
    }
}

struct Parts {
    view: ChunkView,
    runs: std::vec::IntoIter<(ChunkKey, std::ops::Range<u32>)>,
    /// Its reference count shows whether a source is open.
    _map: Arc<Mutex<Map>>,
}

impl SnapshotSource for Parts {
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let Some((key, run)) = self.runs.next() else { return Ok(None) };
        let mut out = BytesMut::new();
        out.put_slice(&key.volume.to_bytes());
        out.put_u32_le(key.index.0);
        out.put_u32_le(run.start * 4096);
        out.put_slice(&self.view.read(key, run).map_err(io::Error::other)?);
        Ok(Some(out.freeze()))
    }
}

struct Blocks(Arc<PartGate>);

impl SnapshotSink for Blocks {
    fn put(&mut self, install: &Install, mut part: Bytes) -> io::Result<()> {
        self.0.arrivals.fetch_add(1, Ordering::Relaxed);
        drop(self.0.lock.blocking_lock());
        let mut volume = [0; 16];
        part.copy_to_slice(&mut volume);
        let index = ChunkIndex(part.get_u32_le());
        let offset = part.get_u32_le();
        let key = ChunkKey { volume: VolumeId::from_bytes(volume), index };
        let written = vec![Written::UNKNOWN; part.len() / 4096];
        install.put(key, offset, &part, &written).map_err(io::Error::other)
    }
}

#[derive(Clone, Default)]
pub struct Addresses(pub Arc<Mutex<HashMap<DeviceId, String>>>);

/// A node's resolver: peers' real addresses, unless a test has inserted a proxy.
struct Routes {
    proxies: Addresses,
    addresses: Addresses,
}

impl Resolve for Routes {
    fn address(&self, device: DeviceId) -> Option<String> {
        self.proxies.address(device).or_else(|| self.addresses.address(device))
    }
}

/// A TCP proxy between two nodes that can pause delivery in one direction.
pub struct Proxy {
    pub cut: watch::Sender<bool>,
    task: JoinHandle<()>,
    connections: Arc<Mutex<Vec<AbortHandle>>>,
}

impl Proxy {
    /// Breaks one of the open connections, which are numbered from the oldest.
    pub fn break_connection(&self, number: usize) {
        let connections = self.connections.lock();
        let mut open = connections.iter().filter(|connection| !connection.is_finished());
        open.nth(number).expect("an open connection").abort();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(from: TcpStream, to: TcpStream, mut cut: watch::Receiver<bool>) -> io::Result<()> {
    let (mut requests, mut replies_to) = from.into_split();
    let (mut replies, mut requests_to) = to.into_split();
    let forth = async {
        let mut buf = vec![0; 64 << 10];
        loop {
            let len = requests.read(&mut buf).await?;
            let _ = cut.wait_for(|cut| !cut).await;
            match len {
                0 => return io::Result::Ok(()),
                len => requests_to.write_all(&buf[..len]).await?,
            }
        }
    };
    tokio::try_join!(forth, tokio::io::copy(&mut replies, &mut replies_to))?;
    Ok(())
}

impl Resolve for Addresses {
    fn address(&self, device: DeviceId) -> Option<String> {
        self.0.lock().get(&device).cloned()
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

/// One process, running or not.
pub struct Node {
    pub device: DeviceId,
    pub disk: Arc<SimDisk>,
    proxies: Addresses,
    /// State machine contents, by group.
    pub maps: Arc<Mutex<HashMap<CopysetId, Arc<Mutex<Map>>>>>,
    /// While set, this node applies every value as if it were `SLOW`.
    pub is_slow: Arc<AtomicBool>,
    pub part_gate: Arc<PartGate>,
    /// Takes effect at the next start.
    pub unread_payloads: Option<UnreadPayloads>,
    /// The groups that the next start suspends.
    pub suspended: BTreeSet<CopysetId>,
    pub running: Option<Running>,
}

pub struct Running {
    pub host: RaftHost,
    pub store: Store,
    server: JoinHandle<()>,
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub addresses: Addresses,
    pub key: Key,
    pub timing: Timing,
    pub read_policy: ReadPolicy,
    /// Size of each device's WAL.
    pub wal_len: u64,
}

impl Cluster {
    /// Starts `count` nodes with blank disks.
    pub async fn start(count: usize) -> Self {
        Self::with(count, QUICK, 8 << 20).await
    }

    pub async fn with(count: usize, timing: Timing, wal_len: u64) -> Self {
        if std::env::var_os("CURVE_LOG").is_some() {
            curve_wire::telemetry::init_logging();
        }
        let mut cluster = Self {
            nodes: Vec::new(),
            addresses: Addresses::default(),
            key: Key::random(),
            timing,
            read_policy: ReadPolicy::Lease,
            wal_len,
        };
        for _ in 0..count {
            cluster.add().await;
        }
        cluster
    }

    /// Starts another node with a blank disk and returns its number.
    pub async fn add(&mut self) -> usize {
        let device = DeviceId::random();
        let size = self.wal_len.max(8 << 20) * 16;
        let disk = Arc::new(SimDisk::new(size));
        let options =
            FormatOptions { cluster: ClusterId::random(), device, name: "test".to_owned(), size };
        format_small(&*disk, &options, self.wal_len, size >> 13).expect("format");
        self.nodes.push(Node {
            device,
            disk,
            proxies: Addresses::default(),
            maps: Arc::default(),
            is_slow: Arc::default(),
            part_gate: Arc::default(),
            unread_payloads: None,
            suspended: BTreeSet::new(),
            running: None,
        });
        let number = self.nodes.len() - 1;
        self.run(number).await;
        number
    }

    pub async fn run(&mut self, number: usize) {
        self.try_run(number).await.expect("start");
    }

    pub async fn try_run(&mut self, number: usize) -> Result<(), HostError> {
        let node = &mut self.nodes[number];
        let (store, recovered) =
            Store::open(node.disk.clone(), StoreOptions::default()).expect("open");
        let maps = node.maps.clone();
        maps.lock().clear();
        let is_slow = node.is_slow.clone();
        let part_gate = node.part_gate.clone();
        let unread_payloads = node.unread_payloads;
        let factory: Factory = Arc::new(move |id, _: &Group, state: Option<Bytes>| {
            let map = Arc::<Mutex<Map>>::default();
            maps.lock().insert(id, map.clone());
            let (is_slow, part_gate) = (is_slow.clone(), part_gate.clone());
            let mut machine = KeyValue { map, is_slow, unread_payloads, part_gate };
            machine.restore(state.unwrap_or_default())?;
            Ok(Box::new(machine) as Box<dyn StateMachine>)
        });
        let options = HostOptions {
            device: node.device,
            store: store.clone(),
            recovered,
            suspended: node.suspended.clone(),
            peer_key: self.key.clone().into(),
            encryption: Default::default(),
            resolver: Arc::new(Routes {
                proxies: node.proxies.clone(),
                addresses: self.addresses.clone(),
            }),
            timing: self.timing,
            read_policy: self.read_policy,
        };
        let host = RaftHost::start(options, factory).await?;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address").to_string();
        self.addresses.0.lock().insert(node.device, address);
        let frames = Arc::new(Frames(host.clone()));
        let server = tokio::spawn(serve(
            listener.into(),
            node.device,
            self.key.clone(),
            Default::default(),
            frames,
        ));
        node.running = Some(Running { host, store, server });
        Ok(())
    }

    /// Inserts a proxy between two running nodes that have not connected yet.
    pub async fn proxy(&self, from: usize, to: usize) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address").to_string();
        let to = self.nodes[to].device;
        let target = self.addresses.address(to).expect("address");
        self.nodes[from].proxies.0.lock().insert(to, address);
        let cut = watch::Sender::new(false);
        let watch = cut.subscribe();
        let connections = Arc::<Mutex<Vec<AbortHandle>>>::default();
        let accepted = connections.clone();
        let task = tokio::spawn(async move {
            let mut relays = JoinSet::new();
            while let Ok((from, _)) = listener.accept().await {
                let Ok(to) = TcpStream::connect(&target).await else { continue };
                accepted.lock().push(relays.spawn(relay(from, to, watch.clone())));
            }
        });
        Proxy { cut, task, connections }
    }

    pub async fn connect(&self, credentials: &Credentials, to: usize) -> Connection {
        let device = self.nodes[to].device;
        let address = self.addresses.address(device).expect("address");
        Connection::open(&address, credentials, device).await.expect("open")
    }

    /// Connects to a node in the name of the peer `device`.
    pub async fn connect_as(&self, device: DeviceId, to: usize) -> Connection {
        self.connect(&Credentials::peer(Principal::Peer { device }, &self.key), to).await
    }

    /// Lets a node's dials fail, to exactly these nodes. It still accepts their connections.
    pub fn block_dials(&self, from: usize, to: &[usize]) {
        let blocked = to.iter().map(|number| (self.nodes[*number].device, String::new()));
        *self.nodes[from].proxies.0.lock() = blocked.collect();
    }

    /// Simulates a power loss: connections break and unsynced writes are lost.
    pub async fn kill(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let Running { host, store, server } = node.running.take().expect("running");
        server.abort();
        let _ = server.await;
        node.disk = Arc::new(node.disk.after_crash(|| false));
        host.kill().await;
        drop((host, store));
    }

    pub async fn restart(&mut self, number: usize) {
        self.run(number).await;
    }

    pub fn devices(&self, numbers: &[usize]) -> BTreeSet<DeviceId> {
        numbers.iter().map(|n| self.nodes[*n].device).collect()
    }

    pub fn host(&self, number: usize) -> &RaftHost {
        &self.nodes[number].running.as_ref().expect("running").host
    }

    pub fn group(&self, number: usize) -> GroupHandle {
        self.host(number).group(GROUP).expect("group")
    }

    pub fn map(&self, number: usize) -> Map {
        self.map_of(GROUP, number)
    }

    /// Empty if it has no such group.
    pub fn map_of(&self, id: CopysetId, number: usize) -> Map {
        let maps = self.nodes[number].maps.lock();
        maps.get(&id).map(|map| map.lock().clone()).unwrap_or_default()
    }

    /// Forms `GROUP` of the first `count` nodes.
    pub async fn form(&self, count: usize) {
        self.form_group(GROUP, count).await;
    }

    pub async fn form_group(&self, id: CopysetId, count: usize) {
        let numbers: Vec<usize> = (0..count).collect();
        let voters = self.devices(&numbers);
        for number in numbers {
            self.host(number).initialize(id, voters.clone()).await.expect("initialize");
        }
    }

    fn running(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].running.is_some())
    }

    /// The node that leads, once there is one.
    pub async fn leader(&self) -> usize {
        self.leader_of(GROUP).await
    }

    pub async fn leader_of(&self, id: CopysetId) -> usize {
        let leads = |n: &usize| self.host(*n).group(id).is_some_and(|group| group.is_leader());
        wait_for("a leader", || self.running().find(leads)).await
    }

    /// The node that `elect_first_leader` makes the leader.
    pub fn first_leader(&self) -> usize {
        (0..self.nodes.len()).max_by_key(|n| self.nodes[*n].device).expect("some")
    }

    /// Makes `first_leader` lead without waiting for an election timeout. Any voter may win the
    /// group's own first election, and then hands over.
    pub async fn elect_first_leader(&self) {
        let first = self.first_leader();
        let deadline = Instant::now() + TIMEOUT;
        let mut candidates = (0..self.nodes.len()).cycle().skip(first);
        while !self.group(first).is_leader() {
            assert!(Instant::now() < deadline, "node {first} did not become the leader");
            if let Some(leader) = self.running().find(|n| self.group(*n).is_leader()) {
                let _ = self.group(leader).transfer_leader(self.nodes[first].device).await;
            } else {
                // Without a pre-vote, a candidate whose log is behind would depose every leader.
                let candidate = self.group(candidates.next().expect("endless"));
                candidate.core.raft.trigger().elect(true).await.expect("Raft runs");
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Proposes to the current leader, retrying until the write is acknowledged.
    pub async fn put(&self, key: &str, value: &str) {
        self.put_to(GROUP, key, value).await;
    }

    pub async fn put_to(&self, id: CopysetId, key: &str, value: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader_of(id).await;
            let (header, payload) = (key.to_owned().into(), value.to_owned().into());
            let group = self.host(leader).group(id).expect("it leads");
            match group.propose(header, payload).await {
                Ok(_) => return,
                Err(ProposeError::TooLong(_)) => panic!("too long"),
                Err(error) => assert!(Instant::now() < deadline, "put {key}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Writes `pairs(range)`.
    pub async fn put_pairs(&self, range: std::ops::Range<usize>) {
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
            let same = || (self.map_of(id, *number) == *expected).then_some(());
            wait_for(&format!("node {number} to hold {} keys", expected.len()), same).await;
        }
    }

    /// Checks the chunks that `KeyValue` wrote, skipping keys that share a block.
    pub fn check_chunks(&self, number: usize, expected: &Map) {
        self.check_chunks_of(GROUP, number, expected);
    }

    pub fn check_chunks_of(&self, id: CopysetId, number: usize, expected: &Map) {
        let store = &self.nodes[number].running.as_ref().expect("running").store;
        let group = store.group(id).expect("group");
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

pub async fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited too long for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn pairs(range: std::ops::Range<usize>) -> Map {
    range.map(|n| (Bytes::from(format!("key {n}")), Bytes::from(format!("value {n}")))).collect()
}
