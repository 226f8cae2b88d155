//! Seeds, sizes, builds and addresses that the tests of several modules share.

use std::net::SocketAddr;

use bytes::Bytes;
use curve_api::proto;
use curve_testbed::network::Name;
use curve_wire::pki::Identity;
use curve_wire::tls;
use proptest::test_runner::{Config, RngSeed};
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

/// The size of a test: `long` with `cargo xtask test --long`. The tests are not optimized, so `usual`
/// should take less than a second.
pub fn size<T>(usual: T, long: T) -> T {
    if std::env::var_os("CURVE_LONG").is_some() { long } else { usual }
}

/// The `size` of a test with random cases. `PROPTEST_CASES` overrides it, as it does for proptest.
pub fn cases(usual: u64, long: u64) -> u64 {
    let chosen = std::env::var("PROPTEST_CASES");
    chosen.map_or(size(usual, long), |cases| cases.parse().expect("a number"))
}

/// The same `cases` in every run. `PROPTEST_RNG_SEED` selects others.
pub fn seeded(usual: u64, long: u64) -> Config {
    Config { rng_seed: RngSeed::Fixed(1), ..Config::with_cases(cases(usual, long) as u32) }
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
