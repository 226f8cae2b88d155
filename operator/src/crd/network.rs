//! The network of a cluster's chunkservers and metaservers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The network of the chunkservers and metaservers. The MDS always use the pod network.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Network {
    /// `host` puts the servers on their nodes' network, where they use the TCP ports 7700 to 7899.
    /// `pod` is the same as omitting `network`.
    pub provider: NetworkProvider,

    /// Selects one of each node's addresses. Only with `host`; defaults to the address of the Node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_ranges: Option<AddressRanges>,
}

/// Whether pods have a network namespace of their own.
#[derive(JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum NetworkProvider {
    Pod,
    Host,
}

/// Selects one of each node's addresses.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct AddressRanges {
    /// IPv4 or IPv6 CIDR ranges for client and replication traffic. Each server advertises its
    /// node's address in the first range that has one.
    #[schemars(length(min = 1, max = 64), inner(length(max = 64)))]
    pub public: Vec<String>,
}
