//! The file system as the MDS last described it, and the choice of a partition for new directories.

use curve_api::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_api::proto;
use curve_types::SessionId;
use parking_lot::Mutex;

use crate::attachment::partition_count;

pub struct Placement(Mutex<State>);

struct State {
    info: proto::FileSystem,
    /// Round-robin position among the partitions that accept new directories.
    cursor: usize,
}

impl Placement {
    pub fn new(info: &proto::FileSystem, session: SessionId) -> Self {
        // Many sessions create a single directory, so the start must be spread evenly. Session ids
        // can grow by any stride, hence the hash.
        let cursor = (session.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize;
        Self(Mutex::new(State { info: info.clone(), cursor }))
    }

    pub fn update(&self, info: proto::FileSystem) {
        self.0.lock().info = info;
    }

    pub fn has_feature(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.0.lock().info.feature_level)
    }

    /// Whether a mount of 0.1.0 may be attached, which cannot read inline data, reports no open
    /// orphans and does not check slow reads. Until the MDS raises the format, this client therefore
    /// stores nothing inline and deletes no garbage. Only an MDS of 0.3.0 still serves format 0.
    pub fn has_format_0(&self) -> bool {
        self.0.lock().info.format < FILE_SYSTEM_FORMAT_1
    }

    /// Whether the objects in the bucket belong to another file system.
    pub fn is_read_only(&self) -> bool {
        self.0.lock().info.policy.as_ref().is_some_and(proto::DataPolicy::is_read_only)
    }

    /// Whether a restore has not loaded all records yet.
    pub fn is_loading(&self) -> bool {
        self.0.lock().info.policy.as_ref().is_some_and(proto::DataPolicy::is_loading)
    }

    /// The snapshots that the tenant's quota leaves for this file system.
    pub fn snapshots_max(&self) -> Option<u64> {
        self.0.lock().info.snapshots_max
    }

    /// The data pool's room and capacity, in bytes.
    pub fn pool_room(&self) -> Option<(u64, u64)> {
        let info = &self.0.lock().info;
        Some((info.room?, info.capacity))
    }

    pub fn has_imports(&self) -> bool {
        self.0.lock().info.policy.as_ref().is_some_and(|policy| !policy.imports.is_empty())
    }

    pub fn shared_cache(&self) -> Option<proto::SharedCache> {
        self.0.lock().info.policy.as_ref()?.cache.clone()
    }

    /// The shortest age of a lifecycle rule that goes by access times.
    pub fn access_rule_secs(&self) -> Option<u64> {
        let state = self.0.lock();
        let rules = &state.info.policy.as_ref()?.lifecycle.as_ref()?.rules;
        rules.iter().filter(|rule| rule.by_access).map(|rule| rule.after_secs).min()
    }

    /// Whether `unlink` moves files to the trash.
    pub fn deletes_to_trash(&self) -> bool {
        self.0
            .lock()
            .info
            .policy
            .as_ref()
            .and_then(|policy| policy.trash)
            .is_some_and(|trash| trash.on_delete)
    }

    pub fn partition_count(&self) -> u16 {
        partition_count(&self.0.lock().info)
    }

    /// The partition for a new directory, should the metaserver not keep it with its parent.
    pub fn next_partition(&self) -> Option<u32> {
        let mut state = self.0.lock();
        state.cursor += 1;
        let open = &state.info.open_partitions;
        Some(open[state.cursor.checked_rem(open.len())?])
    }

    /// Whether there is space for optional rewrites, which store blocks twice for some minutes.
    pub fn has_spare_capacity(&self) -> bool {
        let info = &self.0.lock().info;
        info.used <= info.capacity / 4 * 3
    }

    pub fn default_mount_options(&self) -> Vec<String> {
        self.0.lock().info.mount_defaults.clone().unwrap_or_default().options
    }
}
