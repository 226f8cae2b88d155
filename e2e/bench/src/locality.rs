//! Reads from the local replica, compared with reads from the leaders.
//!
//! Both agents run in a network namespace whose ports lead to the playground through a proxy. It
//! delays and counts the traffic of all chunkservers but the first.

use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use nix::sched::CloneFlags;
use xtask::command;
use xtask::slow_s3::pump;

use crate::block::{Options, fill_target};
use crate::device::{Device, STORAGE_NODE, in_namespace};
use crate::fio::{self, Work};
use crate::playground::Playground;
use crate::report::median;

const ROUND_TRIP: Duration = Duration::from_micros(500);
const WORK: Work = Work::new("4k read QD1", "randread", "4k", 1);

static CROSS_NODE_BYTES: AtomicU64 = AtomicU64::new(0);

pub fn measure(options: &Options, playground: &Playground) -> Result<()> {
    let plan = playground.plan()?;
    let servers = plan["chunkservers"].as_array().into_iter().flatten();
    let ports = servers
        .map(|it| (&it["data"], it["host"] != STORAGE_NODE))
        .chain([(&plan["mds"][0]["grpc"], false)]);
    // The proxy's threads must start outside the namespace.
    let (proxy, listeners) = mpsc::channel();
    thread::spawn(move || {
        for (listener, is_remote) in listeners {
            thread::spawn(move || forward(&listener, is_remote));
        }
    });
    let devices = in_namespace(CloneFlags::CLONE_NEWNET, || {
        command::output(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        for (port, is_remote) in ports {
            proxy.send((TcpListener::bind(format!("127.0.0.1:{port}"))?, is_remote))?;
        }
        let attach = |node| Device::attach(playground, node, options.volume_size);
        Ok([attach("unknown-node")?, attach(STORAGE_NODE)?])
    })?;
    devices.iter().try_for_each(|device| fill_target(options, &device.target()))?;
    let run = |device: &Device<'_>| {
        CROSS_NODE_BYTES.store(0, Relaxed);
        let figures = fio::run(&WORK, &device.target(), options.volume_size, options.seconds)?;
        Ok([
            1e6 / figures.iops,
            figures.p50_us,
            figures.p99_us,
            CROSS_NODE_BYTES.load(Relaxed) as f64 / figures.ios,
        ])
    };
    let rounds: Vec<Vec<_>> =
        (0..options.rounds).map(|_| devices.iter().map(run).collect()).collect::<Result<_>>()?;
    println!("\n{:14} mean us  p50 us  p99 us  cross-node bytes", WORK.name);
    for (side, name) in ["leaders", "local replica"].iter().enumerate() {
        let [mean, p50, p99, bytes] =
            [0, 1, 2, 3].map(|at| median(rounds.iter().map(|round| round[side][at])));
        println!("{name:14} {mean:7.0} {p50:7.0} {p99:7.0} {bytes:17.1}");
    }
    Ok(())
}

/// Forwards to the same address in this thread's namespace, until the process ends.
fn forward(listener: &TcpListener, is_remote: bool) -> std::io::Result<()> {
    let pass = move |delay| {
        move |bytes: &[u8]| {
            if is_remote {
                CROSS_NODE_BYTES.fetch_add(bytes.len() as u64, Relaxed);
                thread::sleep(delay);
            }
        }
    };
    loop {
        let (client, server) = (listener.accept()?.0, TcpStream::connect(listener.local_addr()?)?);
        let (from, to) = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || pump(&client, &server, pass(Duration::ZERO)));
        thread::spawn(move || pump(&from, &to, pass(ROUND_TRIP)));
    }
}
