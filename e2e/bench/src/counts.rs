//! Events per operation on an attached volume. They depend far less on the machine's load than
//! times do.
//!
//! The workloads run twice: natively, while `perf` counts events in the kernel, and then with the
//! agent and the chunkservers under `callgrind`. `budgets` limits the counts that are stable.

pub mod budgets;
mod callgrind;
mod perf;

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::paths::Paths;
use xtask::{command, deploy};

use self::callgrind::Callgrind;
use self::perf::Perf;
use crate::block::Options;
use crate::device::STORAGE_NODE;
use crate::fio::{self, Figures, NO_LIMIT, Pace, Target, WHOLE_DEVICE, Work};
use crate::playground::{Playground, REPLICAS, Running};
use crate::report::median;

/// Each with its number of operations in the native run. Callgrind gets a quarter of them.
const WORKS: [(Work, u32); 6] = [
    (Work::new("4k write QD1", "randwrite", "4k", 1), 800),
    (Work::new("4k read QD1", "randread", "4k", 1), 2000),
    (Work::new("4k write QD32", "randwrite", "4k", 32), 4000),
    (Work::new("4k read QD32", "randread", "4k", 32), 8000),
    (Work::new("1M write QD8", "write", "1M", 8), 128),
    (Work::new("1M read QD8", "read", "1M", 8), 128),
];
const VOLUME: &str = "counted";
/// Counts depend on the size, so it is fixed. This is four chunks for each copyset.
const VOLUME_SIZE: u64 = 128 << 20;
const DEVICE_SIZE: u64 = 1 << 30;
/// Prezeroing would be counted, and the default number of workers depends on the machine.
const ENVIRONMENT: [(&str, &str); 2] =
    [(deploy::NO_PREZERO_ENV, "1"), ("TOKIO_WORKER_THREADS", "1")];
/// A multiple of the periods of the servers' heartbeats.
const IDLE_FOR: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Events by name, such as `system calls`.
type Counts = BTreeMap<&'static str, f64>;

/// The events per operation of one workload.
struct Row {
    work: &'static str,
    agent: Counts,
    /// The sum of all chunkservers.
    chunkservers: Counts,
}

/// Counts events in one process at a time.
trait Counter {
    type Started;

    fn start(&self, pid: u32) -> Result<Self::Started>;
    /// `name` is that of the profile, if the counter keeps one.
    fn stop(&self, started: Self::Started, name: &str) -> Result<Counts>;
}

pub fn measure(options: &Options) -> Result<()> {
    let playground = start(&options.curve, &options.dir.join("counts"), VOLUME_SIZE)?;
    let volume = Attached::by(Command::new(&options.curve), &playground, STORAGE_NODE)?;
    volume.fill()?;
    wait_for_balanced_leaders(&playground)?;
    let works = WORKS.repeat(options.rounds as usize);
    print("native", &run(&Perf::default(), &volume, &playground.chunkservers()?, &works)?);
    drop(volume);

    let callgrind = Callgrind { dir: playground.dir().to_owned() };
    let curve = || callgrind.command(&options.curve);
    let (playground, chunkservers) = playground.restart_chunkservers_by(curve)?;
    let pids = Vec::from_iter(chunkservers.iter().map(|server| server.0.id()));
    wait_for_balanced_leaders(&playground)?;
    let volume = Attached::by(curve(), &playground, STORAGE_NODE)?;
    let works = Vec::from_iter(works.into_iter().map(|(work, operations)| (work, operations / 4)));
    print("under callgrind", &run(&callgrind, &volume, &pids, &works)?);
    callgrind.keep_profiles(&Paths::from_env()?.test_log_dir().join("counts"))
}

/// Starts a playground with the volume, which is still empty.
fn start(curve: &Path, dir: &Path, volume_size: u64) -> Result<Playground> {
    let mut start = Command::new(curve);
    start.args(["playground", "start"]).envs(ENVIRONMENT);
    let playground = Playground::start_by(&mut start, curve, dir, DEVICE_SIZE, 0)?;
    // A new cluster scrubs each copyset once.
    playground.curve(&["scheduler", "pause", "scrub"])?;
    playground.curve(&["volume", "create", VOLUME, "--size", &volume_size.to_string()])?;
    Ok(playground)
}

/// After a start, the first chunkserver leads most copysets, which would favour batching.
fn wait_for_balanced_leaders(playground: &Playground) -> Result<()> {
    command::wait_until("balancing the leaders", START_TIMEOUT, || {
        let status: Value = serde_json::from_str(&playground.curve(&["status", "-o", "json"])?)?;
        let devices = status["devices"].as_array().into_iter().flatten();
        let leaders = Vec::from_iter(devices.filter_map(|device| device["leaders"].as_u64()));
        let fewest = leaders.iter().copied().min().unwrap_or(0);
        let is_balanced = fewest > 0
            && leaders.iter().all(|count| *count <= fewest + 1)
            && status["copysets_whole"] == leaders.iter().sum::<u64>();
        Ok(if is_balanced { Ok(()) } else { Err(format!("the chunkservers lead {leaders:?}")) })
    })
}

fn run(
    counter: &impl Counter,
    volume: &Attached<'_>,
    chunkservers: &[u32],
    works: &[(Work, u32)],
) -> Result<Vec<Row>> {
    let (playground, pids) = (volume.playground, [&[volume.agent.0.id()], chunkservers].concat());
    let fio = |work: &Work, operations| volume.fio(&work.at(Pace::Operations(operations)));
    let warm_up = || WORKS[..2].iter().try_for_each(|(work, _)| fio(work, 64).map(drop));
    // Opens the connections, and makes callgrind translate the code.
    during(counter, &pids, "warm-up", warm_up)?;
    let sleep = || {
        thread::sleep(IDLE_FOR);
        Ok(())
    };
    let (_, idle) = during(counter, &pids, "idle", sleep)?;
    let row = |(work, operations): &(Work, u32)| {
        let rounds_before = rounds(playground)?;
        let (figures, busy) = during(counter, &pids, work.name, || fio(work, *operations))?;
        let mut row = Row { work: work.name, agent: Counts::new(), chunkservers: Counts::new() };
        for (at, (busy, idle)) in busy.iter().zip(&idle).enumerate() {
            let sums = if at == 0 { &mut row.agent } else { &mut row.chunkservers };
            for (name, count) in busy.above(idle) {
                *sums.entry(name).or_default() += count / figures.ios;
            }
        }
        row.chunkservers.insert("rounds", (rounds(playground)? - rounds_before) / figures.ios);
        Ok(row)
    };
    works.iter().map(row).collect()
}

/// The events of one process in a period.
struct Sample {
    counts: Counts,
    time: Duration,
}

impl Sample {
    /// Subtracts the events that the process would have had at rest, such as heartbeats.
    fn above(&self, idle: &Sample) -> impl Iterator<Item = (&'static str, f64)> {
        let periods = self.time.div_duration_f64(idle.time);
        let above = move |name, count: f64| (count - idle.counts[name] * periods).max(0.0);
        self.counts.iter().map(move |(name, count)| (*name, above(name, *count)))
    }
}

/// Returns the result of `load`, and a sample of each process.
fn during<C: Counter, T>(
    counter: &C,
    pids: &[u32],
    name: &str,
    load: impl FnOnce() -> Result<T>,
) -> Result<(T, Vec<Sample>)> {
    let start = |pid: &u32| Ok((counter.start(*pid)?, Instant::now()));
    let counters = pids.iter().map(start).collect::<Result<Vec<_>>>()?;
    let result = load()?;
    let stop = |(at, (started, since)): (usize, (C::Started, Instant))| {
        let process = at.checked_sub(1).map_or("agent".into(), |it| format!("chunkserver-{it}"));
        let time = since.elapsed();
        Ok(Sample { time, counts: counter.stop(started, &format!("{name}.{process}"))? })
    };
    Ok((result, counters.into_iter().enumerate().map(stop).collect::<Result<_>>()?))
}

/// The Raft rounds of all chunkservers so far. Zero for versions without the metric.
fn rounds(playground: &Playground) -> Result<f64> {
    let plan = playground.plan()?;
    let mut rounds = 0.0;
    for server in plan["chunkservers"].as_array().context("the plan has no chunkservers")? {
        // Certificates name roles, not addresses.
        let address = format!("chunkserver.curve.internal:{}", server["metrics"]);
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--resolve", &format!("{address}:127.0.0.1")]);
        curl.args(["--cacert", "ca.crt", "--cert", "tls.crt", "--key", "tls.key"]);
        curl.arg(format!("https://{address}/metrics"));
        let text = command::output(curl.current_dir(playground.dir().join("tls/admin")))?;
        let value = text.lines().find_map(|line| line.strip_prefix("curve_raft_rounds_total "));
        rounds += value.map_or(Ok(0.0), str::parse).context("parse the number of rounds")?;
    }
    Ok(rounds)
}

/// Prints the medians of the rounds, because one-time work can multiply the counts of one.
fn print(title: &str, rows: &[Row]) {
    let Some(first) = rows.first() else { return };
    let line = |name: &str, value: &dyn Fn(&Row) -> Option<f64>| {
        let cell = |(work, _): (Work, _)| {
            let values =
                Vec::from_iter(rows.iter().filter(|it| it.work == work.name).flat_map(value));
            match (!values.is_empty()).then(|| median(values.into_iter())) {
                Some(value) => format!("{value:15.*}", if value < 1000.0 { 2 } else { 0 }),
                None => format!("{:>15}", "-"),
            }
        };
        println!("{name:32}{}", WORKS.map(cell).concat());
    };
    let works = WORKS.map(|(work, _)| format!("{:>15}", work.name)).concat();
    println!("\n{:32}{works}", format!("per operation, {title}"));
    for name in first.agent.keys().filter(|name| **name != "syncs") {
        line(&format!("{name}, agent"), &|row| Some(row.agent[name]));
        line(&format!("{name}, chunkservers"), &|row| Some(row.chunkservers[name]));
    }
    // Every replica syncs, but only the leader counts a round.
    for (name, event, writes) in [("round", "rounds", 1), ("sync", "syncs", REPLICAS)] {
        if first.chunkservers.contains_key(event) {
            line(&format!("writes per {name}"), &|row| {
                let events = row.chunkservers[event];
                (row.work.contains("write") && events > 0.0).then(|| f64::from(writes) / events)
            });
        }
    }
}

/// The volume, attached by an agent that is a child of this process.
struct Attached<'a> {
    playground: &'a Playground,
    agent: Running,
    state: String,
    link: PathBuf,
}

impl<'a> Attached<'a> {
    /// `curve` is the agent's command, without arguments of its own.
    fn by(mut curve: Command, playground: &'a Playground, node: &str) -> Result<Self> {
        let (dir, link) = (playground.dir().join("agent"), playground.dir().join(VOLUME));
        let (state, socket) = (format!("--state-dir={}", dir.display()), dir.join("agent.sock"));
        curve.args(["--parent-pid", &std::process::id().to_string()]);
        curve.args(["agent", "--transport=fuse-loop", "--node", node, &state]).envs(ENVIRONMENT);
        curve.arg("--socket").arg(&socket).arg("--connection-dir").arg(dir.join("connections"));
        let agent = Running::logged(&mut curve, &playground.dir().join("log/agent.log"))?;
        command::wait_until("the agent's start", START_TIMEOUT, || {
            Ok(socket.exists().then_some(()).ok_or_else(|| "it has no socket".to_owned()))
        })?;
        let device = playground.curve(&["volume", "attach", VOLUME, &state])?;
        let attached = Self { playground, agent, state, link };
        symlink(device.trim(), &attached.link).context("link to the device")?;
        Ok(attached)
    }

    fn fill(&self) -> Result<()> {
        self.fio(&fio::FILL).map(drop)
    }

    fn fio(&self, work: &Work) -> Result<Figures> {
        fio::run(work, &Target::Device(&self.link), WHOLE_DEVICE, NO_LIMIT)
    }
}

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.link);
        if let Err(error) = self.playground.curve(&["volume", "detach", VOLUME, &self.state]) {
            eprintln!("warning: {error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_at_rest_are_subtracted_for_the_length_of_the_sample() {
        let sample = |polls, syncs, seconds| Sample {
            counts: [("polls", polls), ("syncs", syncs)].into(),
            time: Duration::from_secs(seconds),
        };
        let (busy, idle) = (sample(100.0, 1.0, 6), sample(10.0, 1.0, 2));
        assert_eq!(Vec::from_iter(busy.above(&idle)), [("polls", 70.0), ("syncs", 0.0)]);
    }
}
