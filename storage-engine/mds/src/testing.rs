//! Seeds, sizes, builds and addresses that the tests of several modules share.

use std::net::SocketAddr;

use bytes::Bytes;
use curve_testbed::network::Name;
use curve_wire::pki::Identity;
use curve_wire::{proto, tls};
use tonic::transport::Channel;

use crate::log::WireId;
use crate::options::Peer;

/// The ports of an MDS on its simulated host.
pub const GRPC_PORT: u16 = 7100;
pub const RAFT_PORT: u16 = 7101;

/// SplitMix64.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// Number of random clusters to test. `PROPTEST_CASES` overrides the default, as it does for
/// proptest.
pub fn clusters(usual: u64) -> u64 {
    std::env::var("PROPTEST_CASES").map_or(usual, |cases| cases.parse().expect("a number"))
}

pub fn any_address(port: u16) -> SocketAddr {
    ([0, 0, 0, 0], port).into()
}

/// The MDS on the simulated host of the same name.
pub fn peer(host: Name) -> Peer {
    let address = |port| format!("{host}:{port}");
    Peer { name: host.to_owned(), grpc: address(GRPC_PORT), raft: address(RAFT_PORT) }
}

/// A channel to the MDS on a simulated host.
pub fn channel(host: Name, identity: &Identity) -> Channel {
    let endpoint = tls::endpoint(&peer(host).grpc).expect("endpoint");
    tls::Certificates::from(identity).mds_channel(&endpoint)
}

pub fn request_id() -> Bytes {
    curve_types::VolumeId::random().to_wire()
}

/// The build of version 0.3.0, which keeps its cluster at level 2.
pub fn released() -> proto::Build {
    proto::Build { version: "0.3.0".to_owned(), feature_level: 2 }
}
