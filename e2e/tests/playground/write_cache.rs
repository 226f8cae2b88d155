//! The volatile write cache of an attached volume.

use anyhow::{Result, ensure};
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Playground};
use nix::sys::signal::Signal;

/// Runs without a quorum. `conv=fsync` sends a flush.
const WITHOUT_QUORUM: &str = r#"
head -c 3M /dev/urandom >data
timeout $DEADLINE dd if=data of=device bs=64k oflag=direct
(dd if=/dev/null of=device conv=fsync,notrunc && touch flushed) >/dev/null 2>&1 &
sleep 1; [ ! -e flushed ]
"#;

#[test]
fn cached_writes_survive_the_agent_and_a_flush_waits_for_the_volume() -> Result<()> {
    let directory = Directory::create("write-cache")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let state = format!("--state-dir={}", node.at(""));
    let attach = |flags: &str| {
        directory.bash(&format!(
            "path=$($CURVE volume attach data {state} {flags}); ln -sf $path device"
        ))
    };
    let detach = || playground.curve(&["volume", "detach", "data", &state]);
    let freeze = || ["chunkserver-0", "chunkserver-1"].map(|name| playground.freeze_child(name));
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    ensure!(attach("--write-cache --shared").is_err(), "a shared attachment has a cache");

    attach("--write-cache")?;
    let frozen = Result::<Vec<_>>::from_iter(freeze())?;
    directory.bash(WITHOUT_QUORUM)?;
    agent.end(Signal::SIGKILL)?;
    drop(frozen);
    agent = node.start_agent()?;
    directory.bash("soon test -e flushed; dd if=device bs=3M count=1 iflag=direct | cmp - data")?;

    // A detach stores what no flush has.
    directory.bash("head -c 12M /dev/urandom >data; dd if=data of=device bs=1M oflag=direct")?;
    agent.end(Signal::SIGTERM)?;
    agent = node.start_agent()?;
    attach("--write-cache")?;
    directory.bash("dd if=/dev/zero of=data bs=4k count=1 conv=notrunc")?;
    directory.bash("dd if=data of=device bs=4k count=1 oflag=direct")?;
    detach()?;
    attach("")?;
    directory.bash("dd if=device bs=12M count=1 iflag=direct | cmp - data")?;
    detach()?;

    attach("--write-cache --io-deadline 1s")?;
    let frozen = Result::<Vec<_>>::from_iter(freeze())?;
    directory.bash("dd if=data of=device bs=4k count=1 oflag=direct")?;
    let error = format!("{:?}", detach());
    ensure!(error.contains("writes to it had failed"), "{error}");
    drop(frozen);

    // Without a holder, a stopping agent detaches the volume itself.
    attach("--write-cache --io-deadline 1s")?;
    let frozen = Result::<Vec<_>>::from_iter(freeze())?;
    directory.bash("dd if=data of=device bs=4k count=1 oflag=direct")?;
    holder.end(Signal::SIGKILL)?;
    agent.end(Signal::SIGTERM)?;
    drop(frozen);
    let _agent = node.start_agent()?;
    attach("")?;
    let error = format!("{:?}", detach());
    ensure!(error.contains("writes to it had failed"), "{error}");
    playground.stop()
}
