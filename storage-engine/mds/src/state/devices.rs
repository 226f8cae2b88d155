//! Commands about chunkservers' devices.

use curve_types::{ClusterId, DeviceId};

use super::apply::{Applied, device_id, done, validate_name};
use super::{Device, Duty, Reason, Refusal, State};
use crate::log::{DeviceFacts, RegisterDevice, SetDuty, WireId, answer};

impl State {
    /// Grants an id to a blank device or readmits a known one. Either way, any other device of that
    /// name is superseded, since its process now runs on this one.
    pub(super) fn register_device(&mut self, register: RegisterDevice) -> Applied {
        let facts = register.facts.unwrap_or_default();
        validate_name("name", &facts.name)?;
        validate_name("host", &facts.host)?;
        let id = device_id(&facts.device_id)?;
        let Some(cluster) = &self.cluster else {
            return Err(Refusal::new(Reason::Precondition, "the cluster is not formed yet"));
        };
        if !register.blank {
            let claimed = ClusterId::from_wire(&register.cluster_id);
            if claimed != Some(cluster.id) {
                let claimed = claimed.map_or("none".to_owned(), |id| id.to_string());
                let message = format!(
                    "device {id} ({}) belongs to cluster {claimed}; this is cluster {:?}, {}: \
                     return it to its cluster, or wipe it to use it here",
                    facts.name, cluster.name, cluster.id
                );
                return Err(Refusal::new(Reason::Precondition, message));
            }
            if !self.devices.contains_key(&id) {
                let reason = match self.restorations.is_empty() {
                    true => "its replicas were rebuilt elsewhere:",
                    false => {
                        "or was added after the state that was restored, and may have the only \
                         replicas of some data. If all copysets are healthy,"
                    }
                };
                let message = format!(
                    "device {id} ({}) is no longer part of cluster {:?}, {reason} wipe it so that \
                     it joins as a new device",
                    facts.name, cluster.name
                );
                return Err(Refusal::new(Reason::NotFound, message));
            }
        }
        // A drain applies to the chunkserver, so a new disk inherits it, even if the previous disk
        // was already given up.
        let mut duty = Duty::Serve;
        let is_current = |device: &Device| !device.superseded && device.name == facts.name;
        let has_current = self.devices.values().any(is_current);
        for (other, device) in &mut self.devices {
            if *other != id && device.name == facts.name {
                if device.superseded != has_current && device.duty == Duty::Drain {
                    duty = Duty::Drain;
                }
                device.superseded = true;
            }
        }
        // A cluster with a device cannot be restored.
        self.restore_parts = Vec::new();
        self.ensure_metadata_pool(&facts.device_class);
        let known = self.devices.get(&id);
        let capacity = known.map_or(facts.capacity, |device| device.capacity);
        let duty = known.map_or(duty, |device| device.duty);
        let device = Device { capacity, duty, ..device_of(facts) };
        if known != Some(&device) {
            self.devices.insert(id, device);
            self.device_map_version += 1;
        }
        self.choose_metadata_domain();
        self.add_partitions();
        Ok(answer::Kind::DeviceId(id.to_wire()))
    }

    /// Adds a device that joined the cluster after this copy of its state was made. Replicas may
    /// have moved to it since, which their leaders then report.
    pub fn adopt_device(&mut self, facts: DeviceFacts) {
        let unknown = device_id(&facts.device_id).ok().filter(|id| !self.devices.contains_key(id));
        let Some(id) = unknown else { return };
        let replaced = self.devices.values_mut().filter(|device| device.name == facts.name);
        replaced.for_each(|device| device.superseded = true);
        self.devices.insert(id, device_of(facts));
    }

    /// Marks a corrupt device as superseded before it is wiped. The leader has checked that the
    /// other replicas are up; this rechecks that they have not been given up since.
    pub(super) fn give_up_device(&mut self, id: DeviceId) -> Applied {
        let stays = |other: &&DeviceId| {
            **other != id && self.devices.get(*other).is_some_and(|device| !device.superseded)
        };
        let of_voters = self.copysets.iter().filter(|(_, copyset)| copyset.may_vote(id));
        for (copyset, found) in of_voters {
            if found.recovering.is_some()
                || found.voters.iter().filter(stays).count() < found.quorum()
            {
                let message = format!("copyset {copyset} needs its replica on device {id}");
                return Err(Refusal::new(Reason::Precondition, message));
            }
        }
        if let Some(device) = self.devices.get_mut(&id) {
            device.superseded = true;
        }
        done()
    }

    /// Records device properties that changed in a heartbeat.
    pub(super) fn observe_device(&mut self, facts: DeviceFacts) -> Applied {
        let id = device_id(&facts.device_id)?;
        let Some(device) = self.devices.get_mut(&id) else {
            return Err(unknown_device(id));
        };
        let zone = zone_of(&facts);
        let (host, address, capacity) = (facts.host, facts.address, facts.capacity);
        *device = Device { host, zone, address, capacity, ..device.clone() };
        self.device_map_version += 1;
        self.choose_metadata_domain();
        done()
    }

    /// Sets the duty of the named chunkservers' current devices, all or none.
    pub(super) fn set_duty(&mut self, set: SetDuty) -> Applied {
        let duty = Duty::from_code(set.duty)?;
        let device = |name: &String| {
            let current =
                |device: &(&DeviceId, &Device)| !device.1.superseded && device.1.name == *name;
            let found = self.devices.iter().find(current).map(|(id, _)| *id);
            let missing = || format!("there is no chunkserver {name:?}: see `curve disk list`");
            found.ok_or_else(|| Refusal::new(Reason::NotFound, missing()))
        };
        let devices: Vec<DeviceId> =
            set.chunkservers.iter().map(device).collect::<Result<_, _>>()?;
        for id in devices {
            self.devices.entry(id).and_modify(|device| device.duty = duty);
        }
        done()
    }

    /// Removes a superseded or leaving device that has no replicas left.
    pub(super) fn forget_device(&mut self, id: DeviceId) -> Applied {
        let device = self.devices.get(&id).ok_or_else(|| unknown_device(id))?;
        let leaves = device.superseded || device.duty == Duty::Leave;
        if !leaves || self.copysets_on(id).next().is_some() {
            let message = format!("device {id} ({}) is still in use", device.name);
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.devices.remove(&id);
        self.device_map_version += 1;
        done()
    }
}

fn device_of(facts: DeviceFacts) -> Device {
    Device {
        zone: zone_of(&facts),
        name: facts.name,
        host: facts.host,
        class: facts.device_class,
        size: facts.size,
        capacity: facts.capacity,
        address: facts.address,
        superseded: false,
        duty: Duty::Serve,
    }
}

impl Duty {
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
        all.into_iter().find(|duty| duty.code() == code).ok_or_else(|| {
            let message = format!("duty is {code}: expected 0 (serve), 1 (drain) or 2 (leave)");
            Refusal::new(Reason::Invalid, message)
        })
    }
}

fn zone_of(facts: &DeviceFacts) -> String {
    let zone = if facts.zone.is_empty() { &facts.host } else { &facts.zone };
    zone.clone()
}

pub(super) fn unknown_device(id: DeviceId) -> Refusal {
    Refusal::new(Reason::NotFound, format!("device {id} is not registered"))
}
