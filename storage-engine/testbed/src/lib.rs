//! Simulated hosts for deterministic tests: their clocks, randomness, network and disks.
//!
//! `hosts` schedules the processes on one thread, over the `os`, the `network` and the disks of the
//! `machine`. A `script` is a test that starts processes on them and injects faults. The replacements
//! are process-wide, so each simulation has a process of its own. No Curve server is known here:
//! `curve-sim` has the cluster.

mod allocator;
pub mod hosts;
pub mod machine;
pub mod network;
pub mod os;
pub mod script;

use tracing::Subscriber;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, Layer};

use crate::machine::Devices;

/// Runs `simulation` with simulated time, randomness, network and disks, which stay in place for
/// the rest of the process's life.
pub fn simulate<T: Send>(
    seed: u64,
    simulation: impl FnOnce(Devices) -> T + Send,
) -> std::thread::Result<T> {
    os::begin(seed);
    let simulate = || {
        let devices = Devices::default();
        assert!(curve_store::simulate::simulate(Box::new(devices.clone())), "a second simulation");
        assert!(curve_wire::net::replace(Box::new(network::Simulated)), "a second simulation");
        simulation(devices)
    };
    // A new thread takes the keys of its `HashMap`s from the seeded generator. Its stack fits the
    // futures of unoptimized tests.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(64 << 20).spawn_scoped(scope, simulate);
        thread.expect("this process may start a thread").join()
    })
}

/// Logs to stderr what `CURVE_LOG` selects; by default nothing.
pub fn log_layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let filter = EnvFilter::try_from_env("CURVE_LOG").unwrap_or(EnvFilter::new("off"));
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    layer.with_filter(filter)
}
