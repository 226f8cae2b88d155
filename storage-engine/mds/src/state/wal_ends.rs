//! How far each device is known to have synced its WAL.

use std::collections::BTreeMap;

use curve_types::DeviceId;

use super::Devices;
use super::refusal::{Applied, done};
use crate::log::{self, WireId};

/// The number of each device's last WAL batch, as of a recent heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WalEnds(BTreeMap<DeviceId, u64>);

read_access!(WalEnds, 0: BTreeMap<DeviceId, u64>);

impl WalEnds {
    pub(super) fn load(by_device: BTreeMap<DeviceId, u64>) -> Self {
        Self(by_device)
    }

    /// 0 if the device has not reported any batch.
    pub fn of(&self, device: DeviceId) -> u64 {
        self.0.get(&device).copied().unwrap_or(0)
    }

    /// Never lowers a number. Skips a device that was removed since its heartbeat.
    pub(super) fn record(&mut self, reported: log::WalEnds, devices: &Devices) -> Applied {
        for log::WalEnd { device_id, batch } in reported.ends {
            let device = DeviceId::from_wire(&device_id).filter(|id| devices.contains_key(id));
            if let Some(device) = device {
                self.0.insert(device, batch.max(self.of(device)));
            }
        }
        done()
    }

    pub(super) fn forget(&mut self, device: DeviceId) {
        self.0.remove(&device);
    }

    pub(super) fn check_invariants(&self, devices: &Devices) {
        for device in self.0.keys() {
            assert!(devices.contains_key(device), "the removed device {device} has a WAL end");
        }
    }
}
