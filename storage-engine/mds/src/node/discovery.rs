//! Prometheus' HTTP service discovery. Followers learn the servers' metrics ports from the leader,
//! so that any MDS can answer, also without a quorum.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use curve_api::proto::{DeviceAddress, ScrapeTarget};
use curve_types::DeviceId;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::Node;
use crate::log::WireId;

/// The address on which each server listens for scrapes.
#[derive(Default)]
pub struct Discovery(Mutex<BTreeMap<DeviceId, SocketAddr>>);

impl Discovery {
    pub fn record(&self, device: DeviceId, address: &str) {
        self.0.lock().extend(address.parse().map(|address| (device, address)));
    }

    pub fn merge(&self, listeners: Vec<DeviceAddress>) {
        for DeviceAddress { device_id, address, .. } in listeners {
            DeviceId::from_wire(&device_id).inspect(|device| self.record(*device, &address));
        }
    }
}

/// See `PeerDescription::metrics_listeners`.
pub fn for_peers(node: &Node) -> Vec<DeviceAddress> {
    let is_leader = node.leader_term().is_ok();
    let (state, all) = (node.state.read(), node.peers.discovery.0.lock());
    let shared = all
        .iter()
        .filter(|(id, _)| **id == node.device || is_leader && state.devices.contains_key(id));
    shared
        .map(|(id, address)| DeviceAddress {
            device_id: id.to_wire(),
            address: address.to_string(),
            name: String::new(),
        })
        .collect()
}

/// Every member of the cluster whose port is known, also if it is down.
pub fn targets(node: &Node) -> Vec<ScrapeTarget> {
    let (state, listeners) = (node.state.read(), node.peers.discovery.0.lock());
    let target = |id, name: &str, component: &str, advertised: &str| {
        let address = reachable(*listeners.get(id)?, advertised);
        Some(ScrapeTarget { name: name.to_owned(), component: component.to_owned(), address })
    };
    let mds = state
        .members
        .iter()
        .filter_map(|(name, id)| target(id, name, "mds", node.peers.grpc_address(name)?));
    let servers = state.devices.iter().filter(|(_, device)| !device.superseded);
    mds.chain(servers.filter_map(|(id, it)| target(id, &it.name, it.component(), &it.address)))
        .collect()
}

fn reachable(listener: SocketAddr, advertised: &str) -> String {
    match advertised.rsplit_once(':') {
        Some((host, _)) if listener.ip().is_unspecified() => format!("{host}:{}", listener.port()),
        _ => listener.to_string(),
    }
}

/// There is a path for each certificate role, because a scrape job verifies one server name.
pub fn document(node: &Node, path: &str) -> Option<String> {
    let wants_mds = match path {
        "/targets/mds" => true,
        "/targets/chunkserver" => false,
        _ => return None,
    };
    // After an error Prometheus keeps its targets, but an empty list would remove them.
    let mut wanted = targets(node)
        .into_iter()
        .filter(|target| (target.component == "mds") == wants_mds)
        .peekable();
    wanted.peek()?;
    let groups = wanted.map(|ScrapeTarget { name, component, address }| {
        let labels = json!({
            "instance": name,
            "curve_cluster": node.cluster_name,
            "curve_component": component,
        });
        json!({"targets": [address], "labels": labels})
    });
    Some(Value::from_iter(groups).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_all_interfaces_is_reached_at_the_advertised_host() {
        for (listener, advertised, expected) in [
            ("0.0.0.0:7209", "disk-1.example.com:7200", "disk-1.example.com:7209"),
            ("[::]:7209", "[fd00::1]:7200", "[fd00::1]:7209"),
            ("192.0.2.9:7209", "192.0.2.1:7200", "192.0.2.9:7209"),
        ] {
            assert_eq!(reachable(listener.parse().expect("valid"), advertised), expected);
        }
    }
}
