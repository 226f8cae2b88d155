//! Follows the MDS's topology stream: copyset members and device addresses. While the MDS is
//! unreachable the last map stays in use; it is only a hint, which chunkservers correct.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::mds_topology_client::MdsTopologyClient;
use curve_api::proto::{CopysetInfo, Topology, WatchRequest};
use curve_types::{Backoff, CopysetId, DeviceId, PoolId, ShardId, ShardRange};
use curve_wire::encryption::Encryption;
use curve_wire::pki::Role;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::MdsClient;
use super::leader::ANSWER_BYTES_MAX;

const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The copyset that owns a range of shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Route {
    pub copyset: CopysetId,
    pub shards: ShardRange,
    pub voters: Vec<DeviceId>,
    /// As last reported to the MDS; may be stale.
    pub leader: Option<DeviceId>,
}

/// One version of the cluster's map.
#[derive(Clone, Default, Debug)]
pub(crate) struct TopologyMap {
    pub version: u64,
    addresses: HashMap<DeviceId, String>,
    /// Per pool, in order of shards.
    routes: HashMap<PoolId, Vec<Arc<Route>>>,
}

impl TopologyMap {
    fn of(topology: Topology) -> Self {
        let devices = topology.devices.unwrap_or_default().devices;
        let addresses = devices
            .into_iter()
            .filter_map(|device| Some((device_id(&device.device_id)?, device.address)))
            .collect();
        let mut routes: HashMap<PoolId, Vec<Arc<Route>>> = HashMap::new();
        for copyset in topology.copysets {
            let pool = routes.entry(PoolId(copyset.pool)).or_default();
            pool.push(Arc::new(Route::of(&copyset)));
        }
        routes.values_mut().for_each(|pool| pool.sort_by_key(|route| route.shards.first));
        Self { version: topology.version, addresses, routes }
    }

    /// The copyset that owns a shard.
    pub fn route(&self, pool: PoolId, shard: ShardId) -> Option<&Arc<Route>> {
        let routes = self.routes.get(&pool)?;
        let after = routes.partition_point(|route| route.shards.first <= shard.0);
        routes.get(after.checked_sub(1)?).filter(|route| route.shards.contains(shard))
    }

    pub fn routes(&self, pool: PoolId) -> impl Iterator<Item = &Route> {
        self.routes.get(&pool).into_iter().flatten().map(Arc::as_ref)
    }

    /// Whether every shard of the pool has an owner.
    pub fn covers(&self, pool: PoolId) -> bool {
        let shards = self.routes(pool).map(|route| route.shards.end - route.shards.first);
        shards.sum::<u32>() == curve_types::SHARDS_PER_POOL
    }

    pub fn address(&self, device: DeviceId) -> Option<&str> {
        self.addresses.get(&device).map(String::as_str)
    }
}

impl Route {
    fn of(info: &CopysetInfo) -> Self {
        Self {
            copyset: CopysetId(info.id),
            shards: ShardRange { first: info.shard_first, end: info.shard_end },
            voters: info.voters.iter().filter_map(device_id).collect(),
            leader: device_id(&info.leader),
        }
    }
}

/// `None` if the id is nil or not 16 bytes long.
fn device_id(bytes: &Bytes) -> Option<DeviceId> {
    let raw: [u8; 16] = bytes[..].try_into().ok()?;
    Some(DeviceId::from_bytes(raw)).filter(|id| !id.is_nil())
}

/// Follows the map until dropped.
pub(crate) struct TopologyWatch {
    map: watch::Receiver<Arc<TopologyMap>>,
    /// For connections to the devices, in the mode of the newest map.
    pub encryption: Encryption,
    task: JoinHandle<()>,
}

impl Drop for TopologyWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl TopologyWatch {
    pub fn start(mds: MdsClient) -> Arc<Self> {
        let (sender, map) = watch::channel(Arc::new(TopologyMap::default()));
        let encryption = Encryption::new(mds.certificates().clone(), Role::Chunkserver);
        let task = tokio::spawn(follow(mds, sender, encryption.clone()));
        Arc::new(Self { map, encryption, task })
    }

    pub fn current(&self) -> Arc<TopologyMap> {
        self.map.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<TopologyMap>> {
        self.map.clone()
    }
}

async fn follow(mds: MdsClient, sender: watch::Sender<Arc<TopologyMap>>, encryption: Encryption) {
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    loop {
        for channel in mds.channels() {
            let mut client =
                MdsTopologyClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let Ok(answer) = client.watch(WatchRequest {}).await else { continue };
            let mut stream = answer.into_inner();
            while let Ok(Some(topology)) = stream.message().await {
                backoff.reset();
                accept(&sender, &encryption, topology);
            }
            tracing::debug!("MDS topology stream ended; reconnecting");
        }
        tokio::time::sleep(backoff.next_jittered()).await;
    }
}

/// Publishes a map unless it is stale. An older version comes from a deposed leader, and a map
/// without devices from an MDS group that has lost its state.
fn accept(sender: &watch::Sender<Arc<TopologyMap>>, encryption: &Encryption, topology: Topology) {
    let mode = topology.encryption;
    let map = TopologyMap::of(topology);
    sender.send_if_modified(|current| {
        let lost = map.addresses.is_empty() && !current.addresses.is_empty();
        let newer = map.version >= current.version && !lost;
        if newer {
            encryption.set_mode(mode);
            *current = Arc::new(map);
        }
        newer
    });
}
