//! Chooses the address and the ports of a server that shares its host's network with others.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

/// A server takes an even port for its data, and the next one for its metrics. The operator relies
/// on that order, and firewalls on the range.
pub const PORTS: RangeInclusive<u16> = 7700..=7899;

/// Parses a CIDR range, or a single address.
pub fn parse_range(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    range.map_err(|_| "expected a range such as 192.0.2.0/24 or 2001:db8::/64".to_owned())
}

/// The addresses, with their prefixes, of the interfaces that are up and have a carrier.
pub fn own_addresses() -> Result<Vec<IpNet>> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or(address.as_sockaddr_in6().map(|it| it.ip().into()))
    };
    let all = nix::ifaddrs::getifaddrs().context("list the host's addresses")?;
    let running = all.filter(|one| one.flags.contains(InterfaceFlags::IFF_RUNNING));
    let with_prefix = |one: nix::ifaddrs::InterfaceAddress| {
        IpNet::with_netmask(ip(one.address?)?, ip(one.netmask?)?).ok()
    };
    Ok(running.filter_map(with_prefix).collect())
}

/// The host's address in the first range that has one.
pub fn choose_address(host: &str, ranges: &[IpNet], own: &[IpNet]) -> Result<IpAddr> {
    let usable = own.iter().filter(|address| match address.addr() {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    });
    let best_in = |range: &IpNet| {
        let inside = usable.clone().filter(|address| range.contains(&address.addr()));
        // An address without a subnet is often a virtual one, which may move to another host.
        inside.min_by_key(|address| address.prefix_len() == address.max_prefix_len())
    };
    if let Some(address) = ranges.iter().find_map(best_in) {
        return Ok(address.addr());
    }
    let ranges = Vec::from_iter(ranges.iter().map(IpNet::to_string)).join(", ");
    let own = Vec::from_iter(usable.map(IpNet::to_string)).join(", ");
    bail!("{host} has no address in {ranges}: the interfaces that are up have [{own}]")
}

/// The first of two free ports. The search starts at a hash of `identity`, so a server keeps its
/// ports across restarts, and servers that start together rarely race for a pair. The loser of such
/// a race exits, and finds another pair at its next start.
pub async fn choose_ports(ports: RangeInclusive<u16>, identity: impl Hash) -> Result<u16> {
    let mut candidates = Vec::from_iter(ports.clone().step_by(2));
    let mut hasher = DefaultHasher::new();
    identity.hash(&mut hasher);
    let start = hasher.finish() % candidates.len() as u64;
    candidates.rotate_left(start as usize);
    for port in candidates {
        if is_free(port).await? && is_free(port + 1).await? {
            return Ok(port);
        }
    }
    bail!("no pair of ports from {} to {} is free on this host", ports.start(), ports.end())
}

async fn is_free(port: u16) -> Result<bool> {
    match curve_wire::net::bind((Ipv4Addr::UNSPECIFIED, port).into()).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(false),
        Err(error) => Err(error).with_context(|| format!("listen on port {port}")),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Moves this thread to an empty network namespace, and gives it `addresses`.
    fn own_network(addresses: &[&str]) {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network of its own: this test runs as root");
        let added = addresses.iter().map(|address| format!("address add {address} dev lo"));
        for command in added.chain(["link set lo up".to_owned()]) {
            let status = Command::new("ip").args(command.split(' ')).status();
            assert!(status.expect("run ip").success(), "{command}");
        }
    }

    fn ranges(text: &str) -> Vec<IpNet> {
        text.split(',').map(|range| parse_range(range).expect(range)).collect()
    }

    #[test]
    fn the_first_range_with_an_address_wins() {
        let own = "127.0.0.1/8,fe80::1/64,192.0.2.9/32,192.0.2.1/24,2001:db8::1/64,198.51.100.7/32";
        let choose = |text| choose_address("node1", &ranges(text), &ranges(own));
        for (text, expected) in [
            ("192.0.2.0/24", "192.0.2.1"),
            ("192.0.2.77/24", "192.0.2.1"),
            ("203.0.113.0/24, 2001:db8::/32, 192.0.2.0/24", "2001:db8::1"),
            ("198.51.100.0/24", "198.51.100.7"),
            ("192.0.2.9", "192.0.2.9"),
            ("0.0.0.0/0", "192.0.2.1"),
            ("::/0", "2001:db8::1"),
        ] {
            assert_eq!(choose(text).expect(text).to_string(), expected, "{text}");
        }
        let error = choose("127.0.0.0/8,fe80::/10").expect_err("not usable").to_string();
        assert!(error.starts_with("node1 has no address in 127.0.0.0/8, fe80::/10"), "{error}");
        assert!(error.contains("192.0.2.1/24"), "{error}");
        for bad in ["", "eth0", "192.0.2.0/33", "192.0.2/24"] {
            assert!(parse_range(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_addresses_of_the_host_are_listed_with_their_prefixes() {
        let has_v6 = std::path::Path::new("/proc/net/if_inet6").exists();
        let added = &["192.0.2.1/24", "2001:db8::1/64"][..if has_v6 { 2 } else { 1 }];
        own_network(added);
        let own = own_addresses().expect("listed");
        assert!(ranges(&added.join(",")).iter().all(|one| own.contains(one)), "{own:?}");
    }

    #[tokio::test]
    async fn a_server_keeps_its_ports_unless_one_of_them_is_taken() -> Result<()> {
        own_network(&[]);
        let choose = || choose_ports(7700..=7703, "demo-default-0");
        let first = choose().await?;
        assert_eq!(choose().await?, first);
        let _metrics = TcpListener::bind(("127.0.0.1", first + 1))?;
        let second = choose().await?;
        assert_eq!(first + second, 7700 + 7702);
        let _data = TcpListener::bind(("0.0.0.0", second))?;
        assert!(choose().await.is_err_and(|error| error.to_string().contains("7700 to 7703")));
        Ok(())
    }
}
