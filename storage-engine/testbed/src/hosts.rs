//! Simulated hosts, scheduled on one thread, each with its own runtime and clock.
//!
//! A host runs only when a message arrives, a timer is due or a task is woken. Most hosts are idle
//! most of the time, and stepping them all took two thirds of a simulation's time.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, LocalRuntime, RuntimeMetrics};
use tokio::task::JoinHandle;

use crate::allocator;
use crate::network::{self, Message, Name};
use crate::os;

/// One step of simulated time. Hosts run until idle between two message deliveries.
pub const TICK: Duration = Duration::from_millis(1);

/// Range of clock speeds. Leases tolerate a 5% difference (`curve_raft::Timing`).
const CLOCK_RATES: std::ops::Range<f64> = 0.976..1.024;

/// Creates a host's main future, on every start.
type Software = Box<dyn Fn() -> LocalBoxFuture<'static, ()>>;

struct Host {
    name: Name,
    clock_rate: f64,
    wall_offset_s: i64,
    /// Time that has passed for this host only.
    suspended: Duration,
    software: Software,
    process: Option<Process>,
    work: Work,
}

/// What the processes of a host have done so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub allocations: u64,
    /// Writes to sockets, each of which would be a system call.
    pub messages: u64,
    /// How often the runtime has slept and woken up.
    pub wake_ups: u64,
}

struct Process {
    runtime: LocalRuntime,
    main: JoinHandle<()>,
    /// When its next timer is due.
    wakes: Option<Duration>,
    /// It does not run, but its kernel keeps receiving.
    is_paused: bool,
    metrics: RuntimeMetrics,
}

/// All hosts of a simulation.
pub struct Hosts {
    hosts: Vec<Host>,
    now: Duration,
    rng: StdRng,
    /// A script shares instants with the other hosts, so their clocks must agree.
    has_script: bool,
}

impl Process {
    fn is_due(&self, now: Duration) -> bool {
        // Tokio puts the tasks that another host has woken into the global queue.
        let is_woken = !self.is_paused && self.metrics.global_queue_depth() > 0;
        is_woken || self.wakes.is_some_and(|at| at <= now)
    }
}

impl Host {
    /// The host's local time.
    fn clock(&self, now: Duration) -> Duration {
        now.mul_f64(self.clock_rate)
    }

    fn enter(&self, now: Duration) {
        network::enter(self.name);
        os::set_clock(self.clock(now) + self.suspended, self.wall_offset_s);
    }

    fn stop(&mut self, now: Duration) {
        self.enter(now);
        self.process = None;
    }

    fn start(&mut self, now: Duration) {
        self.stop(now);
        network::restore_power(self.name);
        let runtime = Builder::new_current_thread().enable_all().build_local(Default::default());
        let runtime = runtime.expect("this process has descriptors left");
        let main = {
            let _inside = runtime.enter();
            runtime.spawn_local((self.software)())
        };
        let metrics = runtime.metrics();
        self.process = Some(Process { runtime, main, wakes: Some(now), is_paused: false, metrics });
    }

    fn run(&mut self, messages: Vec<Message>, now: Duration) {
        self.enter(now);
        let Some(process) = &mut self.process else {
            // No process is running, so the kernel refuses or resets the connections.
            return network::deliver(messages);
        };
        if process.is_paused {
            return network::deliver(messages);
        }
        let _span = tracing::info_span!("host", name = self.name).entered();
        let (allocations, messages_sent) = (allocator::allocations(), network::sent());
        let idle = process.runtime.block_on(async {
            network::deliver(messages);
            os::until_idle().await
        });
        process.wakes = idle.map(|idle| now + idle.div_f64(self.clock_rate));
        self.work.allocations += allocator::allocations() - allocations;
        self.work.messages += network::sent() - messages_sent;
        self.work.wake_ups += 1;
        if process.main.is_finished() {
            self.process = None;
        }
    }
}

impl Hosts {
    pub fn new(seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self { hosts: Vec::new(), now: Duration::ZERO, rng, has_script: false }
    }

    pub(crate) fn for_script(seed: u64) -> Self {
        Self { has_script: true, ..Self::new(seed) }
    }

    /// Time since the simulation began.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Adds a host, or replaces its software, and starts it.
    pub fn add<F>(&mut self, name: Name, software: impl Fn() -> F + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let software: Software = Box::new(move || Box::pin(software()));
        if let Some(host) = self.hosts.iter_mut().find(|host| host.name == name) {
            host.software = software;
            return host.start(self.now);
        }
        network::add_host(name);
        let clock_rate = if self.has_script { 1.0 } else { self.rng.random_range(CLOCK_RATES) };
        let mut host = Host {
            name,
            clock_rate,
            wall_offset_s: 0,
            suspended: Duration::ZERO,
            software,
            process: None,
            work: Work::default(),
        };
        host.start(self.now);
        self.hosts.push(host);
    }

    fn get(&mut self, name: Name) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.name == name).expect("a host of the simulation")
    }

    /// Adds a task to the host's process, if it has one.
    pub(crate) fn spawn(&mut self, name: Name, task: impl Future<Output = ()> + 'static) {
        if let Some(process) = &self.get(name).process {
            process.runtime.spawn_local(task);
        }
    }

    pub fn work(&mut self, name: Name) -> Work {
        self.get(name).work
    }

    pub fn is_running(&self, name: Name) -> bool {
        self.hosts.iter().any(|host| host.name == name && host.process.is_some())
    }

    /// Steps the host's wall clock; its monotonic clock is unaffected.
    pub fn jump_wall_clock(&mut self, name: Name, by_s: i64) {
        self.get(name).wall_offset_s += by_s;
    }

    /// Lets time pass for everything that goes by wall clocks.
    pub fn jump_all_wall_clocks(&mut self, by_s: i64) {
        self.hosts.iter_mut().for_each(|host| host.wall_offset_s += by_s);
    }

    /// Advances all clocks of the host, as if it had been frozen for that long.
    pub fn suspend(&mut self, name: Name, time: Duration) {
        self.get(name).suspended += time;
        self.set_paused(name, false);
    }

    /// Number of clocks that have drifted by at least `by`.
    pub fn drifted(&self, by: Duration) -> usize {
        let error = |host: &&Host| host.clock(self.now).abs_diff(self.now);
        self.hosts.iter().filter(|host| error(host) >= by).count()
    }

    /// Kills the host's process.
    pub fn stop(&mut self, name: Name) {
        let now = self.now;
        self.get(name).stop(now);
    }

    /// Like SIGSTOP and SIGCONT.
    pub fn set_paused(&mut self, name: Name, is_paused: bool) {
        let now = self.now;
        if let Some(process) = &mut self.get(name).process {
            process.is_paused = is_paused;
            process.wakes = (!is_paused).then_some(now);
        }
    }

    /// Starts or restarts the host's process.
    pub fn start(&mut self, name: Name) {
        let now = self.now;
        self.get(name).start(now);
    }

    /// Advances time until `done` returns true or `at_most` has passed. Returns whether it was
    /// done.
    pub fn run_until(
        &mut self,
        at_most: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let end = self.now + at_most;
        while self.now < end {
            self.step();
            if done(self) {
                return true;
            }
        }
        false
    }

    fn step(&mut self) {
        self.now += TICK;
        let mut arrivals = network::arrivals(self.now);
        let is_due = |host: &&mut Host| {
            host.process.as_ref().is_some_and(|process| process.is_due(self.now))
                || arrivals.contains_key(host.name)
        };
        let mut due: Vec<_> = self.hosts.iter_mut().filter(is_due).collect();
        due.shuffle(&mut self.rng);
        for host in due {
            host.run(arrivals.remove(host.name).unwrap_or_default(), self.now);
        }
    }
}
