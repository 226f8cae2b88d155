//! What a capture of a playground's network shows, while encryption is switched under load.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::{BlockDevice, Volume};
use curve_e2e::load::{Load, attach, open, verify};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::wait;
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};
use tokio::task::block_in_place;

/// One marker for each kind of traffic. A volume's name travels between the MDS.
const MARKERS: [&str; 4] = ["marker-block", "marker-content", "marker-name", "marker-volume"];

/// Keeps every packet of this test's own network namespace.
struct Capture(OwnedFd);

impl Capture {
    fn start() -> Result<Self> {
        let (family, flags) =
            (AddressFamily::Packet, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC);
        let socket = socket::socket(family, SockType::Raw, flags, SockProtocol::EthAll)?;
        socket::setsockopt(&socket, sockopt::RcvBufForce, &(256 << 20))?;
        Ok(Self(socket))
    }

    fn markers(self) -> Result<BTreeSet<&'static str>> {
        // The search is slower than the traffic, so it starts after the capture has ended.
        let (mut captured, mut packet) = (Vec::new(), vec![0; 1 << 17]);
        while let Ok(len) = socket::recv(self.0.as_raw_fd(), &mut packet, MsgFlags::empty()) {
            captured.extend_from_slice(&packet[..len]);
        }
        drop(self);
        ensure!(captured.len() > 3 * 128 * 1024, "only {} bytes were captured", captured.len());
        let (mut found, mut rest) = (BTreeSet::new(), &captured[..]);
        while rest.skip_until(b'm')? > 0 {
            if rest.starts_with(b"arker-") {
                found.extend(MARKERS.iter().find(|it| rest.starts_with(&it.as_bytes()[1..])));
            }
        }
        Ok(found)
    }
}

/// Sends all markers on their way, and returns those that were seen on the network.
async fn visible_markers(
    playground: &Playground,
    volume: &Volume,
    mount: &Path,
    round: u32,
) -> Result<BTreeSet<&'static str>> {
    let filled = |marker: &str| marker.bytes().cycle().take(128 << 10).collect::<Vec<_>>();
    let capture = Capture::start()?;
    volume.write(0, filled(MARKERS[0]).into()).await?;
    ensure!(volume.read(0, 128 << 10).await? == filled(MARKERS[0]));
    block_in_place(|| {
        let path = mount.join(format!("{}-{round}", MARKERS[2]));
        std::fs::write(&path, filled(MARKERS[1]))?;
        std::fs::File::open(&path)?.sync_all()?;
        playground.curve(&[
            "volume",
            "create",
            &format!("{}-{round}", MARKERS[3]),
            "--size",
            "4Mi",
        ])?;
        capture.markers()
    })
}

#[test]
fn encryption_hides_data_from_the_network_and_is_switched_under_load() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace (needs root)")?;
    run("ip", &["link", "set", "lo", "up"])?;
    let directory = Directory::create("encryption")?;
    let playground =
        Playground::start(&directory, &["--device-size", "256Mi", "--metaservers", "3"])?;
    let said = playground.curve(&["encryption", "show"])?;
    ensure!(said.starts_with("encryption required"), "a new cluster says {said}");
    playground.curve(&["encryption", "disable"])?;
    // Each search for plain text creates a volume.
    playground.curve(&["pool", "set-overcommit", "default", "1000"])?;
    playground.curve(&["volume", "create", "data", "--size", "32Mi"])?;
    playground.curve(&["volume", "create", "marked", "--size", "4Mi"])?;
    playground.curve(&["fs", "create", "shared"])?;
    let mount = Mount::new(&playground, "shared", directory.path.join("mnt"))?;
    tokio::runtime::Runtime::new()?.block_on(switch(&playground, &mount.at))?;
    mount.unmount()?;
    playground.stop()
}

async fn switch(playground: &Playground, mount: &Path) -> Result<()> {
    let (data, marked) = (open(playground).await?, attach(playground, "marked").await?);
    let visible = async |round| visible_markers(playground, &marked, mount, round).await;
    wait_until_plain(visible, 100).await?;

    let mut load = Load::start_paced(&data, Arc::default());
    load.progress(20).await?;
    let said = block_in_place(|| playground.curve(&["encryption", "enable", "--wait"]))?;
    ensure!(said == "encryption required\n", "{said}");
    load.progress(20).await?;
    println!("the slowest write during the switch took {:?}", load.take_slowest());
    let ledger = load.finish().await?;
    let found = visible(1).await?;
    ensure!(found.is_empty(), "with encryption, {found:?} are visible");
    if !curve_e2e::length::is_long() {
        return verify(&data, &ledger).await;
    }

    // Restarted servers of every kind come back encrypted.
    block_in_place(|| {
        playground.kill_children(&["mds-0", "mds-1", "mds-2", "chunkserver-0", "metaserver-0"])?;
        playground.wait_healthy()
    })?;
    let found = visible(2).await?;
    ensure!(found.is_empty(), "after restarts, {found:?} are visible");

    let mut load = Load::start_paced(&data, ledger);
    block_in_place(|| playground.curve(&["encryption", "disable"]))?;
    // Longer than it takes to retire the encrypted connections.
    tokio::time::sleep(Duration::from_secs(6)).await;
    load.progress(20).await?;
    let ledger = load.finish().await?;
    wait_until_plain(visible, 10_000).await?;
    verify(&data, &ledger).await?;
    let content = std::fs::read(mount.join("marker-name-1"))?;
    ensure!(content.len() == 128 << 10 && content.starts_with(MARKERS[1].as_bytes()));
    Ok(())
}

async fn wait_until_plain(
    visible: impl AsyncFn(u32) -> Result<BTreeSet<&'static str>>,
    first_round: u32,
) -> Result<()> {
    let began = Instant::now();
    for round in (first_round..).take_while(|_| began.elapsed() < wait::deadline()) {
        if visible(round).await? == MARKERS.into() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    anyhow::bail!("the connections are not replaced")
}
