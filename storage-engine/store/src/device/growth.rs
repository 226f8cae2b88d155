//! Grows a device in place before its store is opened, and says why it has not grown.
//!
//! The files are extended and the new part of the WAL is zeroed. The first superblock then commits
//! the growth. Nothing else is written, so the time does not depend on the stored data.

mod mapped;
mod placement;

use std::sync::Arc;

use curve_types::{BLOCK_SIZE, ByteSize, log_device_size_min};

pub(crate) use self::mapped::mapped;
pub(crate) use self::placement::Placement;
use crate::device::superblock::{self, HEAD_LEN, SIZE_MAX, WAL_LEN_MAX};
use crate::device::{log_device, raw, root};
use crate::{Disk, StoreError, Superblock};

/// A smaller gain is ignored.
const STEP_MIN: u64 = 1 << 20;
/// The most that a WAL device can use.
const LOG_LEN_MAX: u64 = HEAD_LEN + WAL_LEN_MAX;

/// A data or WAL device, and the length that it should have if it is a file.
pub type SizedDisk = (Arc<dyn Disk>, ByteSize);

/// The disks of a device, and what has become of their growth.
pub struct Growth {
    data: SizedDisk,
    log: Option<SizedDisk>,
    superblock: Superblock,
    /// An error that the free space did not predict, and that a restart may well repeat.
    failure: Option<String>,
}

/// Why a device is smaller than its configured size or its disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Obstacle {
    pub reason: String,
    /// The next `Growth::run` will grow it.
    pub needs_restart: bool,
}

/// The bytes that are used of the data device, and of the WAL device or else 0.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sizes {
    data: u64,
    log: u64,
}

impl Growth {
    /// Grows a formatted device that is not open, as far as its disks have room. `is_allowed` means
    /// that no release before 0.4.0 will open it. A lack of space leaves the device as it is.
    pub fn run(
        data: SizedDisk,
        log: Option<SizedDisk>,
        is_allowed: bool,
    ) -> Result<Self, StoreError> {
        let superblock = superblock::load(&*data.0)?;
        log.iter().try_for_each(|(log, _)| log_device::check_log(&**log, &superblock))?;
        let mut growth = Self { data, log, superblock, failure: None };
        let (sizes, _) = growth.plan();
        if !is_allowed || sizes == growth.sizes() {
            return Ok(growth);
        }
        let disk = &*growth.data.0;
        // The new ring depends on the root, which a killed process may have left unsynced.
        disk.sync().map_err(|source| StoreError::io("sync before a growth", 0, source))?;
        let root = root::load(disk, &growth.superblock)?;
        let log_len = sizes.log.saturating_sub(HEAD_LEN);
        let (grown, ring) = growth.superblock.grown(&root, sizes.data, log_len);
        let change = growth.describe(sizes);
        match growth.prepare(sizes, ring) {
            Ok(()) => {
                superblock::write_copies(disk, &grown)?;
                tracing::info!("grew {change}");
                growth.superblock = grown;
            }
            Err(error) => {
                tracing::error!(%error, "failed to grow {change}");
                growth.failure = Some(format!("{error}; restart it to try again"));
            }
        }
        Ok(growth)
    }

    /// Durably provides the space, without touching a byte that the device uses.
    fn prepare(&self, sizes: Sizes, ring: std::ops::Range<u64>) -> Result<(), StoreError> {
        let old = self.sizes();
        let log = self.log.iter().map(|(log, _)| (log, old.log, sizes.log));
        for (disk, used, len) in log.chain([(&self.data.0, old.data, sizes.data)]) {
            if len > used {
                let extended = disk.extend(used, len);
                extended.map_err(|source| StoreError::io("allocate space", used, source))?;
            }
        }
        let (disk, offset) = match &self.log {
            Some((log, _)) => (log, HEAD_LEN),
            None => (&self.data.0, self.superblock.layout.wal_offset),
        };
        superblock::zero(&**disk, offset + ring.start, offset + ring.end)?;
        disk.sync().map_err(|source| StoreError::io("sync the new WAL", offset, source))
    }

    /// Examines the disks as they are now. `None` if the device has all the space that it should.
    pub fn obstacle(&self, is_allowed: bool) -> Option<Obstacle> {
        let (sizes, shortage) = self.plan();
        let change = self.describe(sizes);
        let (reason, needs_restart) = match &self.failure {
            Some(failure) => (failure.clone(), false),
            None if sizes == self.sizes() => (shortage?, false),
            None if is_allowed => (format!("restart it to grow {change}"), true),
            None => (format!("the cluster needs feature level 3 to grow {change}"), false),
        };
        Some(Obstacle { reason, needs_restart })
    }

    fn sizes(&self) -> Sizes {
        let log = self.log.as_ref().map_or(0, |_| HEAD_LEN + self.superblock.layout.wal_len);
        Sizes { data: self.superblock.size, log }
    }

    /// The sizes that are possible now, and why they are not the wanted ones.
    fn plan(&self) -> (Sizes, Option<String>) {
        let (old, mut shortage) = (self.sizes(), None);
        let mut reach = |(disk, wanted): &SizedDisk, used: u64, max: u64, is_data: bool| {
            let len = disk.reachable_len(used, wanted.0.min(max)).unwrap_or_else(|error| {
                shortage = Some(error.to_string());
                used
            });
            let len = if is_data { raw::usable_part(&**disk, len) } else { len };
            let len = len.min(max) / BLOCK_SIZE * BLOCK_SIZE;
            if len >= used + STEP_MIN { len } else { used }
        };
        let mut sizes = Sizes { data: reach(&self.data, old.data, SIZE_MAX, true), ..old };
        // A WAL device that is formatted again needs this much too.
        let least = log_device_size_min(ByteSize(sizes.data));
        match &self.log {
            Some(log) if old.log < LOG_LEN_MAX && self.superblock.has_spare_extents() => {
                sizes.log = reach(log, old.log, LOG_LEN_MAX, false);
            }
            _ => {}
        }
        if self.log.is_some() && sizes.data > old.data && sizes.log < least.0 {
            let (size, log) = (ByteSize(sizes.data), ByteSize(sizes.log));
            shortage
                .get_or_insert(format!("{size} needs a WAL device of {least}, but it has {log}"));
            sizes.data = old.data;
        }
        (sizes, shortage)
    }

    fn describe(&self, new: Sizes) -> String {
        let old = self.sizes();
        let (what, from, to) = match new.data > old.data {
            true => ("device", old.data, new.data),
            false => ("WAL device", old.log, new.log),
        };
        format!("its {what} from {} to {}", ByteSize(from), ByteSize(to))
    }
}
