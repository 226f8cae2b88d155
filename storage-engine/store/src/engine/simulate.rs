//! Hooks for deterministic simulation, which replaces the devices and the store's threads.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::engine::core::Core;
use crate::engine::maintenance::MaintenanceThread;
use crate::engine::writer::Writer;
use crate::{Disk, FileDisk, Usage};

/// Signals that a store has work to do.
pub type Waker = Arc<dyn Fn() + Send + Sync>;

/// The simulated machine.
pub trait Machine: Send + Sync + 'static {
    /// Opens the device at `path`, or creates it with `len` bytes.
    fn open_or_create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Disk>>;
    /// Called when a store is opened on `disk`. The store has no threads; `steps` drives it.
    fn opened(&self, disk: &dyn Disk, steps: Steps) -> Waker;
    /// The size and the free bytes of the file system that contains `dir`.
    fn space(&self, dir: &Path) -> (u64, u64);
}

static SIMULATED: OnceLock<Box<dyn Machine>> = OnceLock::new();

/// Installs `machine` for the rest of the process's life. Returns false if one is already
/// installed.
pub fn simulate(machine: Box<dyn Machine>) -> bool {
    SIMULATED.set(machine).is_ok()
}

pub fn is_simulated() -> bool {
    SIMULATED.get().is_some()
}

/// See `Machine::space`. `None` outside a simulation.
pub fn space(dir: &Path) -> Option<(u64, u64)> {
    SIMULATED.get().map(|machine| machine.space(dir))
}

/// Opens the device at `path`, or creates it as a file of `len` bytes. See `FileDisk`.
pub fn open_or_create(path: &Path, len: u64) -> io::Result<Arc<dyn Disk>> {
    match SIMULATED.get() {
        Some(machine) => machine.open_or_create(path, len),
        None => Ok(Arc::new(FileDisk::open_or_create(path, len)?)),
    }
}

/// Runs the work of one store's threads.
pub struct Steps(Weak<Core>);

impl Steps {
    /// Runs the pending WAL writes, and all other work if `maintains`. `is_idle` means that the
    /// delay from the last call passed without a wake-up. Returns the delay after which to call
    /// again even without one, or None once the store is closed.
    pub fn step(&self, is_idle: bool, maintains: bool) -> Option<Duration> {
        let core = self.0.upgrade()?;
        let loops = core.loops()?;
        match maintains {
            true => loops.run(),
            false => loops.write(),
        }
        if is_idle {
            loops.with(&loops.writer, Writer::mark);
        }
        Some(core.options.idle_mark_after)
    }

    /// Writes a checkpoint, which frees superseded blocks, and returns the resulting usage. None
    /// once the store is closed.
    pub fn settle(&self) -> Option<Usage> {
        let core = self.0.upgrade()?;
        core.maintenance.request_checkpoint();
        core.serve();
        Some(core.usage())
    }
}

/// The WAL writer and the maintenance loop of a store without threads.
pub(crate) struct Loops {
    writer: Mutex<Writer>,
    maintenance: Mutex<MaintenanceThread>,
}

impl Loops {
    /// Creates the loops for `core`. Only for a simulation.
    pub fn start(core: &Arc<Core>, writer: Writer, maintenance: MaintenanceThread) -> Arc<Self> {
        let machine = SIMULATED.get().expect("this is a simulation");
        let waker = machine.opened(core.device.disk(), Steps(Arc::downgrade(core)));
        core.queue.set_waker(waker.clone());
        core.maintenance.set_waker(waker);
        Arc::new(Self { writer: Mutex::new(writer), maintenance: Mutex::new(maintenance) })
    }

    /// Runs all pending work.
    pub fn run(&self) {
        self.write();
        self.with(&self.maintenance, MaintenanceThread::step);
        self.write();
    }

    /// Writes the queued WAL jobs.
    pub fn write(&self) {
        self.with(&self.writer, Writer::step);
    }

    /// Runs a step, unless called reentrantly from the same loop.
    fn with<T>(&self, of: &Mutex<T>, step: impl FnOnce(&mut T)) {
        if let Some(mut one) = of.try_lock() {
            step(&mut one);
        }
    }
}

impl Core {
    fn loops(&self) -> Option<Arc<Loops>> {
        self.loops.lock().clone()
    }

    /// Call this before waiting for the store's threads. In a simulation it runs their work inline.
    pub fn serve(&self) {
        if let Some(loops) = self.loops() {
            loops.run();
        }
    }

    /// Like `serve`, for the IO thread's work only.
    pub fn serve_writes(&self) {
        if let Some(loops) = self.loops() {
            loops.write();
        }
    }

    /// Runs the remaining work and drops the loops.
    pub fn close(&self) {
        self.serve();
        drop(self.loops.lock().take());
    }
}
