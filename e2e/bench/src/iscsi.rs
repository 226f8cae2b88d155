//! The iSCSI gateway next to Debian's tgt, which serves an attached volume with direct IO. The
//! initiator is `qemu-img bench`, because Debian's fio lacks libiscsi.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use xtask::command::{self, wait_until};
use xtask::packages;
use xtask::progress::Step;

use crate::block::Options;
use crate::playground::{Playground, Running};
use crate::report::median;

const URLS: [&str; 2] = [
    "iscsi://127.0.0.1:13260/iqn.2026-12.io.curve:gateway/0",
    "iscsi://127.0.0.1:13261/iqn.2026-12.io.curve:tgt/1",
];
/// Names and arguments. The small requests stride across the chunks, and the first work fills the
/// volume.
const WORKS: [(&str, u32, &str); 6] = [
    ("1M write QD8", 512, "-s 1M -d 8 -w"),
    ("1M read QD8", 1024, "-s 1M -d 8"),
    ("4k write QD1", 2000, "-s 4k -S 4100k -d 1 -w"),
    ("4k write QD32", 10_000, "-s 4k -S 4100k -d 32 -w"),
    ("4k read QD1", 8000, "-s 4k -S 4100k -d 1"),
    ("4k read QD32", 30_000, "-s 4k -S 4100k -d 32"),
];

pub fn measure(options: &Options, playground: &Playground) -> Result<()> {
    packages::ensure_all(&["tgt"], &mut Step::quiet())?;
    for volume in ["gateway", "tgt"] {
        playground.curve(&["volume", "create", volume, "--size", "256Mi"])?;
    }
    let mut serve = playground.command(&[
        "iscsi",
        "serve",
        "gateway",
        "--no-auth",
        "--listen",
        "127.0.0.1:13260",
    ]);
    let _gateway = Running::start(&mut serve)?;
    let state = format!("--state-dir={}/agent", options.dir.display());
    let mut tgtd = Running::start(
        Command::new("tgtd").args("-f -C 13261 --iscsi portal=127.0.0.1:13261".split(' ')),
    )?;
    let attached = playground.curve(&["volume", "attach", "tgt", &state]);
    let measured = attached
        .and_then(|device| configure_tgt(device.trim()))
        .and_then(|()| compare(options.rounds));
    // tgtd ignores SIGTERM.
    tgtd.0.kill().context("kill tgtd")?;
    drop(tgtd);
    measured.and(playground.curve(&["volume", "detach", "tgt", &state]).map(drop))
}

fn configure_tgt(device: &str) -> Result<()> {
    let tgtadm = |args: &str| {
        let args = format!("-C 13261 --lld iscsi --tid 1 {args}");
        command::output(Command::new("tgtadm").args(args.split(' '))).map(drop)
    };
    wait_until("waiting for tgtd", Duration::from_secs(10), || {
        Ok(tgtadm("--mode target --op new -T iqn.2026-12.io.curve:tgt").map_err(|e| e.to_string()))
    })?;
    tgtadm(&format!("--mode logicalunit --op new --lun 1 --bsoflags direct -b {device}"))?;
    // The lengths that libiscsi negotiates with the gateway.
    for key in ["MaxRecvDataSegmentLength", "MaxXmitDataSegmentLength", "FirstBurstLength"] {
        tgtadm(&format!("--mode target --op update -n {key} -v 262144"))?;
    }
    tgtadm("--mode target --op bind -I 127.0.0.1")
}

fn compare(rounds: u32) -> Result<()> {
    println!("\n{:<14} {:>8} {:>8} {:>6}", "iSCSI, IOPS", "Curve", "tgt", "ratio");
    for (name, count, args) in WORKS {
        let round = |_| Ok([iops(URLS[0], count, args)?, iops(URLS[1], count, args)?]);
        let rounds = (0..rounds).map(round).collect::<Result<Vec<_>>>()?;
        let [curve, tgt] = [0, 1].map(|side| median(rounds.iter().map(|round| round[side])));
        println!("{name:<14} {curve:>8.0} {tgt:>8.0} {:>6.2}", curve / tgt);
    }
    Ok(())
}

fn iops(url: &str, count: u32, args: &str) -> Result<f64> {
    let args = format!("bench -f raw -t none --pattern 90 -c {count} {args} {url}");
    let output = command::output(Command::new("qemu-img").args(args.split(' ')))?;
    // The last line is `Run completed in 1.234 seconds.`
    let seconds = output.split_whitespace().nth_back(1).and_then(|word| word.parse::<f64>().ok());
    Ok(f64::from(count) / seconds.with_context(|| format!("no time in {output:?}"))?)
}
