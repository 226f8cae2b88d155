//! Usage alerts of pools with and without overcommit.

use std::time::Duration;

use curve_types::{CopysetId, DeviceId, SHARDS_PER_POOL, ShardRange, VolumeId};

use super::*;
use crate::log::{self, WireId, command::Kind};
use crate::state::{Copyset, Device, State};
use crate::status::health::cluster_status;
use crate::view::{Heartbeat, Report, SoftState};

const GIB: u64 = 1 << 30;
const POOL: PoolId = PoolId(1);

fn device(n: u8) -> DeviceId {
    DeviceId::from_bytes([n; 16])
}

fn volume(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

/// Three devices with a replica of every shard; the pool's capacity is 19 GiB.
struct Cluster {
    state: State,
    soft_state: SoftState,
}

impl Cluster {
    fn new(overcommit_percent: u32) -> Self {
        let mut state = State::default();
        let id = curve_types::ClusterId::from_bytes([1; 16]).to_wire();
        let form =
            log::FormCluster { cluster_id: id, name: "demo".to_owned(), members: Vec::new() };
        apply(&mut state, Kind::FormCluster(form));
        let (name, replicas) = ("default".to_owned(), 3);
        let pool = log::CreatePool { name, replicas, overcommit_percent, ..Default::default() };
        apply(&mut state, Kind::CreatePool(pool));
        for n in 1..=3 {
            let (name, capacity) = (format!("cs-{n}"), 20 * GIB);
            let found = Device { host: name.clone(), name, capacity, ..Device::default() };
            state.devices.insert(device(n), found);
        }
        let copyset = Copyset {
            pool: POOL,
            shards: ShardRange { first: 0, end: SHARDS_PER_POOL },
            voters: (1..=3).map(device).collect(),
            active: true,
            config_index: 1,
            joining: None,
            splitting: None,
            split_from: None,
            first_members: true,
            recovering: None,
            discarded: [].into(),
        };
        state.copysets.insert(CopysetId(1), copyset);
        Self { state, soft_state: SoftState::begin(Duration::ZERO) }
    }

    fn with_volume(mut self, n: u8, size: u64) -> Self {
        let (volume_id, name) = (volume(n).to_wire(), format!("v{n}"));
        let pool = "default".to_owned();
        let create = log::CreateVolume { volume_id, name, pool, size, ..Default::default() };
        apply(&mut self.state, Kind::CreateVolume(create));
        self
    }

    fn with_snapshot(mut self, of: u8, n: u8) -> Self {
        let (volume_id, snapshot_id) = (volume(of).to_wire(), volume(n).to_wire());
        let begin = log::BeginSnapshot { volume_id, name: format!("s{n}"), snapshot_id };
        let begin = log::BeginSnapshots { snapshots: vec![begin] };
        apply(&mut self.state, Kind::BeginSnapshots(begin));
        self
    }

    /// Makes each device report `used` bytes.
    fn storing(mut self, used: u64) -> Self {
        for n in 1..=3 {
            let report = Report { leader: n == 1, term: 1, ..Report::default() };
            let replicas = [(CopysetId(1), report)].into();
            let heard = Heartbeat {
                capacity: 20 * GIB,
                used,
                commit: None,
                replicas,
                ..Heartbeat::default()
            };
            self.soft_state.on_heartbeat(&self.state, device(n), Duration::from_secs(1), heard);
        }
        self
    }

    fn view(&self) -> ClusterView<'_> {
        let (now, out_after) = (Duration::from_secs(1), Duration::from_secs(60));
        ClusterView {
            state: &self.state,
            soft_state: &self.soft_state,
            now,
            now_unix_ms: 0,
            out_after,
        }
    }

    fn health(&self) -> (Health, Vec<String>) {
        let status = cluster_status(self.view(), &[]);
        (status.health(), status.messages)
    }
}

fn apply(state: &mut State, kind: Kind) {
    let answer = state.apply(log::Command { kind: Some(kind), ..Default::default() }).kind;
    assert!(!matches!(answer, Some(log::answer::Kind::Refused(_))), "{answer:?}");
}

#[test]
fn an_overcommitted_pool_that_fills_up_raises_one_alert() {
    let thin = || Cluster::new(200).with_volume(7, 30 * GIB);
    assert_eq!(thin().storing(14 * GIB).health(), (Health::Ok, Vec::new()));
    let filling = "pool \"default\" is filling up: 15 GiB of 19 GiB are used and 30 GiB are \
                   provisioned; writes will stop when it is full: add chunkservers, delete volumes \
                   or snapshots, or trim file systems";
    assert_eq!(thin().storing(15 * GIB).health(), (Health::Warn, vec![filling.to_owned()]));
    let (health, messages) = thin().storing(18 * GIB).health();
    assert_eq!(health, Health::Error);
    let of_pool: Vec<_> = messages.iter().filter(|said| said.starts_with("pool")).collect();
    assert_eq!(of_pool.len(), 1, "{messages:?}");
    assert!(of_pool[0].contains("is nearly full: 18 GiB of 19 GiB"), "{messages:?}");
}

#[test]
fn a_pool_whose_volumes_all_fit_raises_no_alert() {
    let thick = || Cluster::new(200).with_volume(7, 18 * GIB);
    assert_eq!(thick().storing(16 * GIB).health(), (Health::Ok, Vec::new()));
    // A snapshot retains the blocks that its volume overwrites.
    let (health, messages) = thick().with_snapshot(7, 20).storing(16 * GIB).health();
    assert_eq!(health, Health::Warn);
    assert!(messages[0].contains("is filling up"), "{messages:?}");
}

#[test]
fn device_usage_is_divided_among_pools() {
    let mut cluster = Cluster::new(100).storing(6 * GIB);
    let fill = PoolUsage::of_pools(cluster.view())[&POOL];
    assert_eq!((fill.used, fill.capacity), (6 * GIB, 19 * GIB));
    let other = Copyset { pool: PoolId(2), ..cluster.state.copysets[&CopysetId(1)].clone() };
    cluster.state.copysets.insert(CopysetId(2), other);
    assert_eq!(PoolUsage::of_pools(cluster.view())[&POOL].used, 3 * GIB);
}

#[test]
fn a_status_carries_limit_and_fill_of_each_pool() {
    let cluster = Cluster::new(200).with_volume(7, 30 * GIB).storing(15 * GIB);
    let pools = cluster_status(cluster.view(), &[]).pools;
    assert_eq!(pools[0].pool.as_ref().expect("a pool").overcommit_percent, 200);
    assert_eq!((pools[0].provisioned_limit, pools[0].fill()), (38 * GIB, Health::Warn));
}

#[test]
fn metrics_show_each_pool() {
    let cluster = Cluster::new(200).with_volume(7, 30 * GIB).storing(15 * GIB);
    let pools = cluster_status(cluster.view(), &[]).pools;
    let (mut registry, mut shown) = (Default::default(), String::new());
    curve_wire::telemetry::on_scrape(&mut registry, move |out| {
        crate::status::metrics::write_pools(out, &pools)
    });
    prometheus_client::encoding::text::encode(&mut shown, &registry).expect("text");
    for (name, gib) in
        [("capacity", 19), ("used", 15), ("provisioned", 30), ("provisioned_limit", 38)]
    {
        let line = format!("curve_mds_pool_{name}_bytes{{pool=\"default\"}} {}\n", gib * GIB);
        assert!(shown.contains(&line), "{line}{shown}");
    }
    assert!(shown.contains("curve_mds_pool_fill_level{pool=\"default\"} 1\n"), "{shown}");
}

#[test]
fn the_bytes_left_to_rebuild_fall_as_the_snapshot_arrives() {
    let mut cluster = Cluster::new(100).storing(8 * GIB);
    let left = |cluster: &Cluster| {
        let left = cluster_status(cluster.view(), &[]).rebuild.expect("always set");
        (left.replicas, left.bytes / GIB)
    };
    assert_eq!(left(&cluster), (0, 0));
    cluster.state.devices.get_mut(&device(3)).expect("known").superseded = true;
    assert_eq!(left(&cluster), (1, 8));
    cluster.state.copysets.get_mut(&CopysetId(1)).expect("known").joining =
        Some(crate::state::Joining { add: device(4), remove: device(3) });
    for (received, expected) in [(3, 5), (9, 0)] {
        let replicas =
            [(CopysetId(1), Report { snapshot_received: received * GIB, ..Report::default() })]
                .into();
        cluster.soft_state.on_heartbeat(
            &cluster.state,
            device(4),
            Duration::ZERO,
            Heartbeat { replicas, ..Heartbeat::default() },
        );
        assert_eq!(left(&cluster), (1, expected));
    }
}

#[test]
fn files_and_block_volumes_leave_each_other_their_space() {
    let with_files = |volume_size| {
        let mut cluster = Cluster::new(100).with_volume(7, volume_size).storing(6 * GIB);
        cluster.state.volumes.add_file_data(volume(8), POOL);
        for n in 1..=3 {
            cluster.soft_state.file_room.on_report(&cluster.state, device(n), 6 * GIB);
        }
        cluster
    };
    let cluster = with_files(10 * GIB);
    let orders = crate::plan::heartbeat_response(cluster.view(), device(1), 0, 1);
    assert_eq!(orders.host[0].file_room, Some(3 * GIB));
    assert_eq!(orders.file_volumes, [volume(8).to_wire()]);
    assert_eq!(room(cluster.view(), POOL, 19 * GIB), Some(3 * GIB - (1 << 20)));
    assert_eq!(cluster_status(cluster.view(), &[]).pools[0].provisioned_limit, 13 * GIB);

    let create = |name: &str, size| {
        let (volume_id, name) = (volume(9).to_wire(), name.to_owned());
        let pool = "default".to_owned();
        Kind::CreateVolume(log::CreateVolume { volume_id, name, pool, size, ..Default::default() })
    };
    let resize =
        |size| Kind::ResizeVolume(log::ResizeVolume { volume_id: volume(7).to_wire(), size });
    for (kind, fits) in [
        (create("new", 3 * GIB), true),
        (create("new", 4 * GIB), false),
        (create("v7", 10 * GIB), true),
        (resize(13 * GIB), true),
        (resize(14 * GIB), false),
    ] {
        let capacity = crate::view::file_room::capacity(cluster.view());
        assert_eq!(cluster.state.check_provisioning(capacity, &kind).is_ok(), fits, "{kind:?}");
    }

    let cluster = with_files(13 * GIB);
    assert_eq!(room(cluster.view(), POOL, 19 * GIB), Some(0));
    assert_eq!(cluster.health().0, Health::Warn);
    assert!(cluster.health().1.iter().any(|it| it.contains("no room for more file data")));
}
