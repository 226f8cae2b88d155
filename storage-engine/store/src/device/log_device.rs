//! A separate WAL device: the label that binds it to its data device, and a `Disk` that joins both.
//!
//! The WAL device starts with two copies of the label; the ring starts at 64 KiB. In the joined
//! address space the ring follows the end of the data device.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use curve_types::{BLOCK_SIZE, ByteSize, ClusterId, DeviceId, log_device_size_min};
use parking_lot::Mutex;

use crate::codec::{Get, Malformed, Put, checksum_block};
use crate::device::superblock::{
    self, COPIES, FORMAT_0, HEAD_LEN, SIZE_MAX, WAL_LEN_LEAST, WAL_LEN_MAX, begin_header,
    open_header, plan_with_log, repair_copies, write_format,
};
use crate::disk::ALIGN;
use crate::disk::aligned::AlignedBuf;
use crate::{AsyncReads, DeviceState, Disk, FormatOptions, StoreError, Superblock, inspect};

/// Magic number of the label.
pub(crate) const MAGIC: &[u8; 8] = b"CURVEWAL";

/// Identifies the data device that a WAL device belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Label {
    pub cluster: ClusterId,
    device: DeviceId,
    wal_len: u64,
    /// False until the data device is formatted. Until then the WAL is empty.
    in_use: bool,
}

/// Formats a blank data device and a blank WAL device.
pub fn format_with_log(
    disk: Arc<dyn Disk>,
    log: Arc<dyn Disk>,
    options: &FormatOptions,
) -> Result<Arc<dyn Disk>, StoreError> {
    check_blank_log(&*log, options.size)?;
    let superblock = plan_with_log(&*disk, options, ring_len(&*log))?;
    format_planned(disk, log, superblock)
}

/// Like `format_small`, with a separate WAL device. The minimum WAL size is not enforced.
#[cfg(feature = "sim")]
pub fn format_small_with_log(
    disk: Arc<dyn Disk>,
    log: Arc<dyn Disk>,
    options: &FormatOptions,
    data_blocks_max: u64,
) -> Result<Arc<dyn Disk>, StoreError> {
    let mut superblock = plan_with_log(&*disk, options, ring_len(&*log))?;
    check_unused(&*log)?;
    superblock.layout.data_blocks = superblock.layout.data_blocks.min(data_blocks_max);
    format_planned(disk, log, superblock)
}

/// Length of the largest ring that fits on the device.
fn ring_len(log: &dyn Disk) -> u64 {
    log.len().saturating_sub(HEAD_LEN).min(WAL_LEN_MAX) / BLOCK_SIZE * BLOCK_SIZE
}

fn format_planned(
    disk: Arc<dyn Disk>,
    log: Arc<dyn Disk>,
    superblock: Superblock,
) -> Result<Arc<dyn Disk>, StoreError> {
    let label = Label { in_use: false, ..label_of(&superblock) };
    write_label(&*log, &label)?;
    let joined = Joined::new(disk, log.clone(), superblock.size);
    write_format(&joined, superblock)?;
    write_label(&*log, &Label { in_use: true, ..label })?;
    Ok(Arc::new(joined))
}

/// Joins a formatted data device with its WAL device.
pub fn with_log(disk: Arc<dyn Disk>, log: Arc<dyn Disk>) -> Result<Arc<dyn Disk>, StoreError> {
    let superblock: Superblock = superblock::load(&*disk)?;
    check_log(&*log, &superblock)?;
    // Repairs a corrupt copy, and sets `in_use` if formatting was interrupted before that.
    repair_copies(&*log, &encode(&label_of(&superblock)))?;
    Ok(Arc::new(Joined::new(disk, log, superblock.size)))
}

/// Like `erase`, for a data device and its WAL device.
pub fn erase_with_log(disk: &dyn Disk, log: &dyn Disk) -> Result<(), StoreError> {
    let superblock = superblock::load(disk)?;
    check_log(log, &superblock)?;
    // With `in_use` cleared, it remains this device's WAL until the erase, and is reusable after.
    write_label(log, &Label { in_use: false, ..label_of(&superblock) })?;
    superblock::erase(disk)
}

/// Checks that `log` is the WAL device of this data device.
pub fn check_log(log: &dyn Disk, device: &Superblock) -> Result<(), StoreError> {
    if !device.has_log_device() {
        return unusable("the data device was formatted with an internal WAL".to_owned());
    }
    let wal_len = device.layout.wal_len;
    // The label follows a growth only at the next open.
    let is_own = |label: Label| {
        Label { in_use: true, wal_len, ..label } == label_of(device)
            && (label.wal_len == wal_len || label.wal_len < wal_len && device.allows_growth())
    };
    match inspect_log(log)? {
        LogDevice::Of(label) if is_own(label) && log.len() >= HEAD_LEN + wal_len => Ok(()),
        LogDevice::Of(label) => unusable(format!(
            "it is the WAL of device {} of cluster {} ({})",
            label.device,
            label.cluster,
            ByteSize(label.wal_len)
        )),
        LogDevice::Blank => {
            unusable("it is blank, but the data device expects its WAL there".to_owned())
        }
        LogDevice::Unusable { what } => unusable(what),
    }
}

/// Checks that `log` can become the WAL device of a blank data device of this size.
pub fn check_blank_log(log: &dyn Disk, device_size: u64) -> Result<(), StoreError> {
    check_log_size(log, device_size)?;
    check_unused(log)
}

/// Checks that `log` is large enough for a data device of this size.
pub fn check_log_size(log: &dyn Disk, device_size: u64) -> Result<(), StoreError> {
    let (is, least) = (ByteSize(log.len()), log_device_size_min(ByteSize(device_size)));
    if is < least {
        return unusable(format!("the WAL device is only {is} long, at least {least} are needed"));
    }
    Ok(())
}

/// Checks that formatting would destroy no data. Leftovers of an interrupted format do not count.
fn check_unused(log: &dyn Disk) -> Result<(), StoreError> {
    match inspect_log(log)? {
        LogDevice::Blank | LogDevice::Of(Label { in_use: false, .. }) => Ok(()),
        LogDevice::Of(label) => unusable(format!("it contains the WAL of device {}", label.device)),
        LogDevice::Unusable { what } => unusable(what),
    }
}

/// The label of a WAL device in use.
fn label_of(superblock: &Superblock) -> Label {
    Label {
        cluster: superblock.cluster,
        device: superblock.device,
        wal_len: superblock.layout.wal_len,
        in_use: true,
    }
}

/// Writes and syncs the two copies, one after the other.
fn write_label(log: &dyn Disk, label: &Label) -> Result<(), StoreError> {
    for offset in COPIES {
        let io = |step| move |source| StoreError::io(step, offset, source);
        log.write_at(&encode(label), offset).map_err(io("write the WAL device label"))?;
        log.sync().map_err(io("sync the WAL device label"))?;
    }
    Ok(())
}

fn unusable<T>(what: String) -> Result<T, StoreError> {
    Err(StoreError::Unusable { what })
}

pub(crate) enum LogDevice {
    Blank,
    Of(Label),
    Unusable { what: String },
}

pub(crate) fn inspect_log(log: &dyn Disk) -> Result<LogDevice, StoreError> {
    let mut copies = Vec::new();
    for offset in COPIES {
        let mut copy = AlignedBuf::take(ALIGN);
        if offset + ALIGN as u64 > log.len() {
            break;
        }
        log.read_at(&mut copy, offset)
            .map_err(|source| StoreError::io("read the WAL device label", offset, source))?;
        crate::device::superblock::refuse_newer(&copy, MAGIC, FORMAT_0)?;
        copies.push(copy);
    }
    let mut damage = None;
    for copy in copies.iter().filter(|copy| copy.starts_with(MAGIC)) {
        match decode(copy) {
            Ok(label) if log.len() < HEAD_LEN + label.wal_len => {
                let (is, was) = (ByteSize(log.len()), ByteSize(HEAD_LEN + label.wal_len));
                let what = format!("it is truncated to {is}, but its WAL needs {was}");
                return Ok(LogDevice::Unusable { what });
            }
            Ok(label) => return Ok(LogDevice::Of(label)),
            Err(malformed) => damage = Some(malformed.0),
        }
    }
    if let Some(why) = damage {
        return Ok(LogDevice::Unusable { what: format!("its label is unreadable: {why}") });
    }
    Ok(match inspect(log)? {
        DeviceState::Blank => LogDevice::Blank,
        DeviceState::Foreign { what } => {
            LogDevice::Unusable { what: format!("it contains {what}") }
        }
        DeviceState::Damaged { what } => LogDevice::Unusable { what },
        DeviceState::Formatted(found) => {
            let what = format!("it is data device {} ({})", found.device, found.name);
            LogDevice::Unusable { what }
        }
    })
}

fn encode(label: &Label) -> AlignedBuf {
    let mut buf = begin_header(MAGIC, FORMAT_0);
    buf.put(&label.cluster.to_bytes());
    buf.put(&label.device.to_bytes());
    buf.put_u64(label.wal_len);
    buf.put_u32(u32::from(label.in_use));
    checksum_block(buf)
}

fn decode(block: &[u8]) -> Result<Label, Malformed> {
    let (_, mut fields) = open_header(block, MAGIC)?;
    let cluster = ClusterId::from_bytes(fields.array()?);
    let device = DeviceId::from_bytes(fields.array()?);
    let wal_len = fields.u64()?;
    if !(WAL_LEN_LEAST..=SIZE_MAX).contains(&wal_len) || !wal_len.is_multiple_of(BLOCK_SIZE) {
        return Err(Malformed("the WAL length is out of range"));
    }
    let in_use = match fields.u32()? {
        0 => false,
        1 => true,
        _ => return Err(Malformed("the in-use flag is neither 0 nor 1")),
    };
    Ok(Label { cluster, device, wal_len, in_use })
}

/// The data device and the WAL device in one address space.
struct Joined {
    data: Side,
    log: Side,
    /// The offset at which the WAL starts.
    split: u64,
}

struct Side {
    disk: Arc<dyn Disk>,
    /// Set if a write has completed since the last sync began.
    written: AtomicBool,
    /// Held during a sync, so that a caller with nothing to sync still waits for the one in flight.
    synced: Mutex<Synced>,
}

/// The outcome of the last sync. A failure is permanent: the state of the unsynced data is unknown,
/// and the kernel reports the error only once.
#[derive(Clone, Copy)]
enum Synced {
    Ok,
    /// Also set during a sync, in case it panics.
    Failed(io::ErrorKind),
}

impl Side {
    /// Starts dirty, since an earlier process's writes may not be durable yet.
    fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, written: AtomicBool::new(true), synced: Mutex::new(Synced::Ok) }
    }

    fn write(&self, write: impl FnOnce(&dyn Disk) -> io::Result<()>) -> io::Result<()> {
        let written = write(&*self.disk);
        // Even a failed write may have been applied in part.
        self.written.store(true, Ordering::Release);
        written
    }

    fn is_written(&self) -> bool {
        self.written.load(Ordering::Acquire)
    }

    fn sync(&self) -> io::Result<()> {
        let mut synced = self.synced.lock();
        if let Synced::Failed(kind) = *synced {
            return Err(io::Error::new(kind, "an earlier sync of this disk failed"));
        }
        if self.written.swap(false, Ordering::AcqRel) {
            *synced = Synced::Failed(io::ErrorKind::Other);
            if let Err(error) = self.disk.sync() {
                *synced = Synced::Failed(error.kind());
                return Err(error);
            }
            *synced = Synced::Ok;
        }
        Ok(())
    }
}

impl Joined {
    fn new(data: Arc<dyn Disk>, log: Arc<dyn Disk>, split: u64) -> Self {
        Self { data: Side::new(data), log: Side::new(log), split }
    }

    /// Maps an offset to a disk and the offset on that disk.
    fn side(&self, offset: u64) -> (&Side, u64) {
        match offset.checked_sub(self.split) {
            None => (&self.data, offset),
            Some(within) => (&self.log, HEAD_LEN + within),
        }
    }
}

impl Disk for Joined {
    fn len(&self) -> u64 {
        self.split + self.log.disk.len() - HEAD_LEN
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let (side, offset) = self.side(offset);
        side.disk.read_at(buf, offset)
    }

    fn read_all_at(&self, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        match reads.iter().all(|(offset, _)| *offset < self.split) {
            true => self.data.disk.read_all_at(reads),
            false => reads.iter_mut().try_for_each(|(offset, buf)| self.read_at(buf, *offset)),
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let (side, offset) = self.side(offset);
        side.write(|disk| disk.write_at(buf, offset))
    }

    fn write_all_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let of = |wanted: &Side| -> Vec<(u64, &[u8])> {
            let placed = writes.iter().map(|(offset, buf)| (self.side(*offset), *buf));
            let own = placed.filter(|((side, _), _)| std::ptr::eq(*side, wanted));
            own.map(|((_, offset), buf)| (offset, buf)).collect()
        };
        for side in [&self.data, &self.log] {
            let writes = of(side);
            if !writes.is_empty() {
                side.write(|disk| disk.write_all_at(&writes))?;
            }
        }
        Ok(())
    }

    /// Covers the data device only: formatting writes the whole WAL.
    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        let found = self.data.disk.next_unwritten(from)?;
        let within = |range: Range<u64>| range.start..range.end.min(self.split);
        Ok(found.map(within).filter(|range| !range.is_empty()))
    }

    fn flush_count(&self) -> Option<u64> {
        self.data.disk.flush_count()
    }

    /// Only the data device is ever discarded.
    fn takes_discards(&self) -> bool {
        self.data.disk.takes_discards()
    }

    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        self.data.disk.discard(bytes)
    }

    fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        self.data.disk.async_reads()
    }

    fn io_path(&self) -> &'static str {
        self.data.disk.io_path()
    }

    fn has_log(&self) -> bool {
        true
    }

    fn sync_log(&self) -> io::Result<()> {
        self.log.sync()
    }

    /// Syncs both disks in parallel if a thread can be spawned, which costs less than two syncs in
    /// sequence.
    fn sync(&self) -> io::Result<()> {
        if !self.data.is_written() || !self.log.is_written() {
            return self.log.sync().and_then(|()| self.data.sync());
        }
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("curve-store-sync".to_owned());
            let data = thread.spawn_scoped(scope, || self.data.sync());
            let log = self.log.sync();
            let data = match data {
                Ok(data) => {
                    data.join().map_err(|_| io::Error::other("the sync thread panicked"))?
                }
                Err(_) => self.data.sync(),
            };
            log.and(data)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_of_a_label_is_noticed() {
        let (cluster, device) = (ClusterId::random(), DeviceId::random());
        let label = Label { cluster, device, wal_len: 64 << 20, in_use: true };
        let whole = encode(&label);
        assert_eq!(decode(&whole), Ok(label));
        for bit in (64..ALIGN * 8).step_by(61) {
            let mut damaged = whole.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&damaged).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn invalid_wal_lengths_are_refused() {
        let label = |wal_len| Label {
            cluster: ClusterId::random(),
            device: DeviceId::random(),
            wal_len,
            in_use: false,
        };
        for wal_len in [0, WAL_LEN_LEAST - BLOCK_SIZE, WAL_LEN_LEAST + 1, u64::MAX] {
            decode(&encode(&label(wal_len))).expect_err("a wrong length");
        }
    }
}
