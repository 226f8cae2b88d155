//! The devices of chunkservers and metaservers.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{DeviceId, METADATA_CLASS, ZONE_UNKNOWN};

use super::pools::{FailureDomain, Pool};
use super::refusal::{Applied, Reason, Refusal, device_id, done};
use crate::log::{DeviceInfo, SetAdminState};

/// A chunkserver's device, as of its last registration or heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    pub name: String,
    pub host: String,
    /// Equals the host where no zone was given, and `ZONE_UNKNOWN` while the server awaits one.
    pub zone: String,
    pub class: String,
    pub size: u64,
    /// Bytes usable for chunk data; 0 until the first heartbeat.
    pub capacity: u64,
    pub address: String,
    /// The device was wiped or removed: another one has registered under its name, or is about to.
    pub superseded: bool,
    pub admin_state: AdminState,
}

/// A device's administrative state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AdminState {
    #[default]
    Serve,
    /// Move its replicas to other devices and place no new ones on it.
    Drain,
    /// Drain it, then remove it from the cluster.
    Leave,
}

/// All registered devices. Of those with one name, all but the current one are superseded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Devices {
    by_id: BTreeMap<DeviceId, Device>,
    map_version: u64,
}

read_access!(Devices, by_id: BTreeMap<DeviceId, Device>, writable in tests);

impl Default for Devices {
    fn default() -> Self {
        Self::load(BTreeMap::new(), 1)
    }
}

impl Devices {
    pub(super) fn load(by_id: BTreeMap<DeviceId, Device>, map_version: u64) -> Self {
        Self { by_id, map_version }
    }

    /// Increases whenever the device map changes.
    pub fn map_version(&self) -> u64 {
        self.map_version
    }

    /// The device that has this name and is not superseded.
    pub fn current(&self, name: &str) -> Option<DeviceId> {
        let found = self.by_id.iter().find(|(_, device)| !device.superseded && device.name == name);
        found.map(|(id, _)| *id)
    }

    pub(super) fn find(&self, id: DeviceId) -> Result<&Device, Refusal> {
        self.by_id.get(&id).ok_or_else(|| unknown_device(id))
    }

    /// Adds or updates a device. Any other device of that name is superseded, since its process now
    /// runs on this one.
    pub(super) fn register(&mut self, id: DeviceId, info: DeviceInfo) {
        // A drain applies to the chunkserver, so a new disk inherits it, even if the previous disk
        // was already given up.
        let mut admin_state = AdminState::Serve;
        let has_current = self.current(&info.name).is_some();
        for (other, device) in &mut self.by_id {
            if *other != id && device.name == info.name {
                if device.superseded != has_current && device.admin_state == AdminState::Drain {
                    admin_state = AdminState::Drain;
                }
                device.superseded = true;
            }
        }
        let known = self.by_id.get(&id);
        let capacity = known.map_or(info.capacity, |device| device.capacity);
        let admin_state = known.map_or(admin_state, |device| device.admin_state);
        let device = Device { capacity, admin_state, ..device_of(info) };
        if known != Some(&device) {
            self.by_id.insert(id, device);
            self.map_version += 1;
        }
    }

    /// Adds a device that joined the cluster after this copy of its state was made. Replicas may
    /// have moved to it since, which their leaders then report.
    pub fn adopt(&mut self, info: DeviceInfo) {
        let unknown = device_id(&info.device_id).ok().filter(|id| !self.by_id.contains_key(id));
        let Some(id) = unknown else { return };
        let replaced = self.by_id.values_mut().filter(|device| device.name == info.name);
        replaced.for_each(|device| device.superseded = true);
        self.by_id.insert(id, device_of(info));
    }

    pub(super) fn supersede(&mut self, id: DeviceId) {
        if let Some(device) = self.by_id.get_mut(&id) {
            device.superseded = true;
        }
    }

    /// Records device properties that changed in a heartbeat.
    pub(super) fn observe(&mut self, info: DeviceInfo) -> Result<(), Refusal> {
        let id = device_id(&info.device_id)?;
        let device = self.by_id.get_mut(&id).ok_or_else(|| unknown_device(id))?;
        device.zone = zone_of(&info);
        device.host = info.host;
        device.address = info.address;
        device.capacity = info.capacity;
        self.map_version += 1;
        Ok(())
    }

    /// Sets the administrative state of the named chunkservers' current devices, all or none.
    pub(super) fn set_admin_state(&mut self, set: SetAdminState) -> Applied {
        let admin_state = AdminState::from_code(set.admin_state)?;
        let device = |name: &String| {
            let missing = || format!("there is no chunkserver {name:?}: see `curve disk list`");
            self.current(name).ok_or_else(|| Refusal::new(Reason::NotFound, missing()))
        };
        let devices: Vec<DeviceId> =
            set.chunkservers.iter().map(device).collect::<Result<_, _>>()?;
        for id in devices {
            self.by_id.entry(id).and_modify(|device| device.admin_state = admin_state);
        }
        done()
    }

    /// Removes a superseded or leaving device that has no replicas left.
    pub(super) fn remove(&mut self, id: DeviceId, has_replicas: bool) -> Applied {
        let device = self.find(id)?;
        let leaves = device.superseded || device.admin_state == AdminState::Leave;
        if !leaves || has_replicas {
            let message = format!("device {id} ({}) is still in use", device.name);
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.by_id.remove(&id);
        self.map_version += 1;
        done()
    }

    pub(super) fn leave_gap(&mut self, gap: u32) {
        self.map_version = self.map_version.saturating_add(gap.into());
    }

    pub(super) fn check_invariants(&self) {
        let mut names = BTreeSet::new();
        for Device { name, .. } in self.by_id.values().filter(|device| !device.superseded) {
            assert!(names.insert(name), "server {name:?} has two current devices");
        }
    }
}

impl Device {
    pub fn component(&self) -> &'static str {
        if self.class == METADATA_CLASS { "metaserver" } else { "chunkserver" }
    }

    pub fn domain(&self, kind: FailureDomain) -> &str {
        match kind {
            FailureDomain::Host => &self.host,
            FailureDomain::Zone => &self.zone,
            FailureDomain::Disk => &self.name,
        }
    }

    pub fn has_zone(&self) -> bool {
        self.zone != ZONE_UNKNOWN
    }

    /// For pools that only prefer distinct zones.
    pub fn zone_or_host(&self) -> &str {
        if self.has_zone() { &self.zone } else { &self.host }
    }

    /// Whether both are known to be in one failure domain. Servers on one host learn their zone at
    /// different times, so the host decides while either has none or only the default.
    pub fn shares_domain(&self, other: &Self, kind: FailureDomain) -> bool {
        if kind != FailureDomain::Zone {
            return self.domain(kind) == other.domain(kind);
        }
        let lacks_zone = |device: &Self| !device.has_zone() || device.zone == device.host;
        self.has_zone() && self.zone == other.zone
            || self.host == other.host && (lacks_zone(self) || lacks_zone(other))
    }

    /// The zone to record when the server reports `zone` from `host`. A restarted server may not
    /// know its zone yet, but its host has not moved. A zone that only repeats the host is a
    /// default, and is not kept.
    pub fn zone_after_report(&self, host: &str, zone: String) -> String {
        let is_kept = self.host == host && self.zone != host;
        match zone.as_str() {
            "" => host.to_owned(),
            ZONE_UNKNOWN if is_kept => self.zone.clone(),
            _ => zone,
        }
    }

    /// Whether the device is draining or leaving.
    pub fn is_drained(&self) -> bool {
        self.admin_state != AdminState::Serve
    }

    /// Whether the pool may place replicas here.
    pub fn suits(&self, pool: &Pool) -> bool {
        self.is_offered_to(pool) && (pool.failure_domain != FailureDomain::Zone || self.has_zone())
    }

    /// Like `suits`, whatever the zone.
    pub fn is_offered_to(&self, pool: &Pool) -> bool {
        !self.superseded && !self.is_drained() && self.is_of_class(pool)
    }

    pub fn is_of_class(&self, pool: &Pool) -> bool {
        match pool.class.as_str() {
            "" => self.class != METADATA_CLASS,
            class => class == self.class,
        }
    }
}

impl AdminState {
    /// The value in both `log.proto` and `mds.proto`.
    pub fn code(self) -> u32 {
        match self {
            Self::Serve => 0,
            Self::Drain => 1,
            Self::Leave => 2,
        }
    }

    /// Inverse of `code`.
    pub fn from_code(code: u32) -> Result<Self, Refusal> {
        let all = [Self::Serve, Self::Drain, Self::Leave];
        all.into_iter().find(|admin_state| admin_state.code() == code).ok_or_else(|| {
            let message = format!("duty is {code}: expected 0 (serve), 1 (drain) or 2 (leave)");
            Refusal::new(Reason::Invalid, message)
        })
    }
}

fn device_of(info: DeviceInfo) -> Device {
    Device {
        zone: zone_of(&info),
        name: info.name,
        host: info.host,
        class: info.device_class,
        size: info.size,
        capacity: info.capacity,
        address: info.address,
        superseded: false,
        admin_state: AdminState::Serve,
    }
}

fn zone_of(info: &DeviceInfo) -> String {
    let zone = if info.zone.is_empty() { &info.host } else { &info.zone };
    zone.clone()
}

fn unknown_device(id: DeviceId) -> Refusal {
    Refusal::new(Reason::NotFound, format!("device {id} is not registered"))
}
