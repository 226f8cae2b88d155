//! How much a `host` pool can store with its replicas spread over zones, and without. The state
//! machine uses the results, so they must not change without a feature level.

use std::collections::BTreeMap;

use super::Device;

/// Zones count as equal if spreading over them leaves this share of the capacity.
const EQUAL_PERCENT: u128 = 90;

/// The bytes of each host, by zone.
pub struct ZoneSizes<'a> {
    zones: BTreeMap<&'a str, BTreeMap<&'a str, u128>>,
    replicas: u32,
}

impl<'a> ZoneSizes<'a> {
    pub fn new(replicas: u32, devices: impl IntoIterator<Item = (&'a Device, u64)>) -> Self {
        let mut zones = BTreeMap::<_, BTreeMap<_, u128>>::new();
        for (device, bytes) in devices {
            let hosts = zones.entry(device.zone_or_host()).or_default();
            *hosts.entry(&*device.host).or_default() += u128::from(bytes);
        }
        Self { zones, replicas }
    }

    /// The most replicas that one zone has of a copyset that is spread evenly.
    pub fn per_zone_max(&self) -> u32 {
        self.replicas.div_ceil(self.zones.len().max(1) as u32)
    }

    /// Bytes before replication, if all copysets are spread.
    pub fn spread_capacity(&self) -> u128 {
        self.capacity(self.per_zone_max())
    }

    /// Bytes before replication, if only hosts are distinct.
    pub fn full_capacity(&self) -> u128 {
        self.capacity(self.replicas)
    }

    pub fn are_unequal(&self) -> bool {
        self.spread_capacity() * 100 < self.full_capacity() * EQUAL_PERCENT
    }

    /// The largest size of which a host can take one replica and a zone `per_zone`, by bisection.
    fn capacity(&self, per_zone: u32) -> u128 {
        let fits = |size: u128| {
            let taken = self.zones.values().map(|hosts| {
                let all: u128 = hosts.values().map(|bytes| size.min(*bytes)).sum();
                all.min(size * u128::from(per_zone))
            });
            taken.sum::<u128>() >= size * u128::from(self.replicas)
        };
        let total: u128 = self.zones.values().flat_map(BTreeMap::values).sum();
        let (mut low, mut high) = (0_u128, total + 1);
        // A mebibyte is precise enough.
        while high - low > 1 << 20 {
            let middle = low.midpoint(high);
            *if fits(middle) { &mut low } else { &mut high } = middle;
        }
        low
    }
}
