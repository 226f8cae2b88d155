//! Checks `spec.network`. Pure.

use ipnet::IpNet;

use super::{Invalid, invalid};
use crate::crd::{Network, NetworkProvider};

/// The chunkservers and metaservers are on their nodes' network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostNetwork {
    /// In the order of preference. If it is empty, a server uses the address of its Node.
    pub ranges: Vec<IpNet>,
}

/// `None` stands for the pod network.
pub(super) fn validate_network(network: Option<&Network>) -> Result<Option<HostNetwork>, Invalid> {
    let Some(Network { provider, address_ranges }) = network else { return Ok(None) };
    let texts = address_ranges.iter().flat_map(|ranges| &ranges.public);
    let parse = |(index, text): (usize, &String)| {
        text.trim().parse().or_else(|_| {
            let problem = format!("{text:?} is not a range such as 192.0.2.0/24 or 2001:db8::/64");
            invalid(&format!("spec.network.addressRanges.public[{index}]"), problem)
        })
    };
    let ranges = texts.enumerate().map(parse).collect::<Result<Vec<IpNet>, _>>()?;
    match provider {
        NetworkProvider::Host => Ok(Some(HostNetwork { ranges })),
        NetworkProvider::Pod if ranges.is_empty() => Ok(None),
        NetworkProvider::Pod => {
            invalid("spec.network.provider", "is \"pod\", but addressRanges needs \"host\"".into())
        }
    }
}
