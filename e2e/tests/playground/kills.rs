//! Sends SIGKILL to randomly chosen processes under two verifying loads. No acknowledged write may
//! be lost and no IO may fail. `cargo xtask kills` runs many rounds.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_e2e::length::{is_long, short_or_long};
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::random::Random;
use tokio::task::block_in_place;

/// Acknowledged writes before and after each kill.
const WRITES: u64 = 50;
const ROUNDS: u64 = 6;
const SEED: u64 = 1;

/// The processes that one round kills.
#[derive(Debug)]
enum Victims {
    One(String),
    /// One MDS and one chunkserver at once. Both groups keep their quorum.
    Pair(String, String),
    All,
}

/// Every sixth round kills all processes, so that short runs cover this case too.
fn choose(random: &mut Random, round: u64) -> Victims {
    let (mds, chunkserver) =
        (format!("mds-{}", random.below(3)), format!("chunkserver-{}", random.below(3)));
    match random.below(4) {
        _ if round % 6 == 5 => Victims::All,
        0 => Victims::Pair(mds, chunkserver),
        1 => Victims::One(mds),
        _ => Victims::One(chunkserver),
    }
}

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("{name} is {text:?}, expected a number"))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_and_no_io_fails_whatever_is_killed() -> Result<()> {
    let rounds = variable("CURVE_KILL_ROUNDS", ROUNDS)?;
    let seed = variable("CURVE_KILL_SEED", SEED)?;
    let directory = Directory::create("kills")?;
    let mut playground = Playground::start_small(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", short_or_long("32Mi", "256Mi")])?;
    playground.curve(&["volume", "create", "checked", "--size", "64Mi"])?;
    let socket = directory.path.join("nbd.sock");
    let export = playground.export("checked", &socket)?;
    let fio = fio(&socket)?;
    let volume = open(&playground).await?;
    let mut ledger = Arc::default();
    let mut random = Random(seed);
    for round in 0..rounds {
        let mut load = Load::start(&volume, ledger, false);
        load.progress(WRITES).await?;
        let victims = choose(&mut random, round);
        println!("seed {seed} round {round}: {victims:?}");
        match &victims {
            Victims::One(name) => playground.kill_child(name)?,
            Victims::Pair(one, other) => playground.kill_children(&[one, other])?,
            Victims::All => {
                playground.kill_all()?;
                playground = Playground::start(&directory, &[])?;
            }
        }
        let context = || format!("seed {seed} round {round}: {victims:?}");
        load.progress(WRITES).await.with_context(context)?;
        // Waits for recovery before the next round: losing two of three replicas would lose the
        // quorum. In the short form, only fio writes meanwhile.
        let recover = || block_in_place(|| playground.wait_healthy()).with_context(context);
        if is_long() {
            recover()?;
        }
        ledger = load.finish().await?;
        recover()?;
    }
    verify(&volume, &ledger).await?;
    ensure!(ledger.blocks().len() > 100, "the load wrote too little to prove anything");
    volume.close();
    fio.stop()?;
    drop(export);
    playground.stop()
}

/// fio, which reads back and verifies what it wrote, until it is stopped.
struct Fio(std::process::Child);

fn fio(socket: &std::path::Path) -> Result<Fio> {
    let child = std::process::Command::new("fio")
        .args(["--name=verify", "--ioengine=nbd", "--rw=randwrite", "--bs=4k", "--iodepth=4"])
        .arg(format!("--uri=nbd+unix:///?socket={}", socket.display()))
        .args(["--size=64M", "--time_based", "--runtime=1d", "--rate_iops=50"])
        .args(["--verify=crc32c", "--verify_backlog=32", "--verify_fatal=1"])
        .args(["--verify_state_save=0", "--eta=never"])
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .context("run fio: is it installed?")?;
    Ok(Fio(child))
}

impl Fio {
    /// Interrupts fio with SIGINT, and checks that it reported no error.
    fn stop(mut self) -> Result<()> {
        ensure!(self.0.try_wait()?.is_none(), "fio ended by itself: {}", self.said()?);
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(self.0.id() as i32),
            nix::sys::signal::Signal::SIGINT,
        )?;
        let said = self.said()?;
        ensure!(said.contains("err= 0"), "fio found: {said}");
        Ok(())
    }

    fn said(&mut self) -> Result<String> {
        use std::io::Read;
        let mut said = String::new();
        self.0.stdout.take().context("fio's stdout")?.read_to_string(&mut said)?;
        self.0.stderr.take().context("fio's stderr")?.read_to_string(&mut said)?;
        self.0.wait()?;
        Ok(said)
    }
}

impl Drop for Fio {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
