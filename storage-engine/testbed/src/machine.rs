//! In-memory devices with simulated latency and faults.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use curve_store::simulate::{Machine, Steps, Waker};
use curve_store::{Disk, SimDisk, Usage};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::network::{self, Name};

/// Latency of a write and its sync on a healthy disk.
const LATENCY: Duration = Duration::from_millis(1);

const FILE_SYSTEM_SIZE: u64 = 16 << 30;

/// All devices of the simulation, by path.
#[derive(Clone, Default)]
pub struct Devices {
    by_path: Arc<Mutex<BTreeMap<PathBuf, Device>>>,
    settling: Arc<AtomicBool>,
    /// Directories whose file system another program has filled, with the bytes that it has left.
    filled: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
}

#[derive(Clone)]
struct Device {
    disk: Arc<SimDisk>,
    /// The host that opened it last.
    host: Name,
    latency_ms: Arc<AtomicU64>,
    /// The least time between checkpoints, which a received snapshot has to wait for.
    checkpoint_ms: Arc<AtomicU64>,
    /// Usage at the last checkpoint since `settle`.
    usage: Arc<Mutex<Option<Usage>>>,
}

impl Devices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Device>> {
        self.by_path.lock()
    }

    pub fn disk(&self, path: &Path) -> Option<Arc<SimDisk>> {
        self.lock().get(path).map(|device| device.disk.clone())
    }

    /// Replaces a disk, for example by an earlier copy or a blank one. Its process must have stopped.
    pub fn replace(&self, path: &Path, disk: SimDisk) {
        self.lock().get_mut(path).expect("the device exists").disk = Arc::new(disk);
    }

    /// The paths of the devices that `host` opened last.
    pub(crate) fn of_host(&self, host: Name) -> Vec<PathBuf> {
        let devices = self.lock();
        devices.iter().filter(|(_, device)| device.host == host).map(|(at, _)| at.clone()).collect()
    }

    /// Simulates a power loss: any subset of the unsynced writes may survive.
    pub fn lose_power(&self, path: &Path, survives: impl FnMut() -> bool) {
        if let Some(device) = self.lock().get_mut(path) {
            device.disk = Arc::new(device.disk.after_crash(survives));
        }
    }

    /// Simulates a process crash: all writes so far survive, synced or not. Later writes of the
    /// dying process and its injected faults do not.
    pub fn lose_process(&self, path: &Path) {
        if let Some(device) = self.lock().get_mut(path) {
            device.disk = Arc::new(device.disk.after_kill());
        }
    }

    pub fn set_latency(&self, path: &Path, latency: Duration) {
        if let Some(device) = self.lock().get(path) {
            device.latency_ms.store(latency.as_millis() as u64, Ordering::Relaxed);
        }
    }

    pub fn set_checkpoint_time(&self, path: &Path, time: Duration) {
        if let Some(device) = self.lock().get(path) {
            device.checkpoint_ms.store(time.as_millis() as u64, Ordering::Relaxed);
        }
    }

    /// Makes idle stores write checkpoints from now on.
    pub fn settle(&self) {
        self.settling.store(true, Ordering::Relaxed);
    }

    /// The device's block usage at its last checkpoint since `settle`.
    pub fn usage(&self, path: &Path) -> Option<Usage> {
        *self.lock().get(path)?.usage.lock()
    }

    /// Leaves `free` bytes on the file system of `dir`, or with `None` plenty.
    pub fn fill(&self, dir: &Path, free: Option<u64>) {
        match free {
            Some(free) => self.filled.lock().insert(dir.to_owned(), free),
            None => self.filled.lock().remove(dir),
        };
    }

    pub fn restore_latency(&self, path: &Path) {
        self.set_latency(path, LATENCY);
    }
}

impl Machine for Devices {
    fn space(&self, dir: &Path) -> (u64, u64) {
        let free = self.filled.lock().get(dir).copied();
        (FILE_SYSTEM_SIZE, free.unwrap_or(FILE_SYSTEM_SIZE / 2))
    }

    fn open_or_create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Disk>> {
        let mut devices = self.lock();
        let device = devices.entry(path.to_owned()).or_insert_with(|| Device {
            disk: Arc::new(SimDisk::new(len)),
            host: "",
            latency_ms: Arc::new(AtomicU64::new(LATENCY.as_millis() as u64)),
            checkpoint_ms: Arc::default(),
            usage: Arc::default(),
        });
        device.host = network::host();
        Ok(device.disk.clone())
    }

    fn opened(&self, disk: &dyn Disk, steps: Steps) -> Waker {
        let same = |device: &&Device| std::ptr::addr_eq(disk, Arc::as_ptr(&device.disk));
        let state = |device: &Device| {
            (device.latency_ms.clone(), device.checkpoint_ms.clone(), device.usage.clone())
        };
        let (latency_ms, checkpoint_ms, usage) =
            self.lock().values().find(same).map(state).unwrap_or_default();
        let settling = self.settling.clone();
        let arrived = Arc::new(Notify::new());
        let waker = arrived.clone();
        tokio::spawn(async move {
            let (mut idle, mut maintained) = (Duration::ZERO, Instant::now());
            loop {
                let is_idle = tokio::time::timeout(idle, arrived.notified()).await.is_err();
                tokio::time::sleep(Duration::from_millis(latency_ms.load(Ordering::Relaxed))).await;
                if is_idle && settling.load(Ordering::Relaxed) {
                    *usage.lock() = steps.settle();
                }
                let checkpoint_time = Duration::from_millis(checkpoint_ms.load(Ordering::Relaxed));
                let maintains = maintained.elapsed() >= checkpoint_time;
                if maintains {
                    maintained = Instant::now();
                }
                match steps.step(is_idle, maintains) {
                    Some(next) => idle = next,
                    None => return,
                }
            }
        });
        Arc::new(move || waker.notify_one())
    }
}
