//! Fuzz entry points: devices with arbitrary content under valid checksums, as only a bug or
//! another version could write them. Opening one must succeed or return an error, and a device that
//! opened once must open again.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, mpsc};

use curve_types::{ClusterId, CopysetId, DeviceId};

use crate::checkpoint::format_0;
use crate::codec::{Get, Put, crc32c};
use crate::device::health::Device;
use crate::device::root::{self, Root};
use crate::device::superblock::format_small;
use crate::disk::aligned::AlignedBuf;
use crate::disk::{ALIGN, SimDisk};
use crate::map::chunk_map::PageStore;
use crate::wal::format::{BatchBuilder, BatchHeader};
use crate::wal::ring::Ring;
use crate::{Disk, FormatOptions, RecoveredGroup, Store, StoreOptions, Superblock, legacy};

const SIZE: u64 = 64 << 20;
const WAL_LEN: u64 = 1 << 20;
/// Small, so that random input hits existing blocks.
const BLOCKS: u64 = 64;

/// Opens a device whose WAL is built from the input. Each record is one byte of kind and group, one
/// byte of body length, and the body. Returns the index of each group's last entry if the device
/// opens.
pub fn open_log(data: &[u8]) -> Option<Vec<Option<u64>>> {
    let (_, groups) = open_twice(&with_log_of(data))?;
    Some(groups.iter().map(|found| found.log_state.last.map(|last| last.index)).collect())
}

pub(crate) fn with_log_of(data: &[u8]) -> Arc<SimDisk> {
    let (disk, superblock) = formatted();
    let device = Arc::new(Device::new(disk.clone()));
    let ring = Ring::of(device, &superblock.layout);
    let mut header = BatchHeader {
        lsn: 0,
        seq: 1,
        mark: 0,
        generation: 1,
        root_seq: 0,
        len: 0,
        records: 0,
        body_crc: 0,
    };
    let mut batch = BatchBuilder::new();
    let mut rest = data;
    while let [what, len, body @ ..] = rest {
        let (body, after) = body.split_at(body.len().min(usize::from(*len)));
        rest = after;
        // Four bits of kind, three of group, and whether a batch begins.
        if what >> 7 == 1 || batch.is_empty() {
            write_batch(&mut batch, &mut header, &superblock, &ring);
        }
        let group = CopysetId(u32::from(what >> 4 & 7));
        batch.record(what & 15, 0, group, |record| record.put(body));
    }
    write_batch(&mut batch, &mut header, &superblock, &ring);
    disk
}

/// Writes the batch, if it has records, and starts the next.
fn write_batch(
    batch: &mut BatchBuilder,
    header: &mut BatchHeader,
    superblock: &Superblock,
    ring: &Ring,
) {
    if !batch.is_empty() {
        let bytes = batch.finish(superblock.salt(), header);
        if header.lsn + bytes.len() as u64 <= ring.len {
            let writes: Vec<(u64, &[u8])> = ring.writes(header.lsn, bytes).collect();
            ring.device.write_all("write log", &writes).expect("a simulated disk");
        }
        header.lsn += bytes.len() as u64;
        header.mark = header.seq;
        header.seq += 1;
    }
    batch.start();
}

/// Opens a device whose checkpoint is the input; trailing bytes supply the images that it refers
/// to. Returns the number of used blocks if the device opens.
pub fn open_checkpoint(data: &[u8]) -> Option<u64> {
    let (disk, superblock) = formatted();
    let root = write_checkpoint(&disk, &superblock, data)?;
    let images_len = write_images(&disk, &superblock, &root);
    if images_len > 0 {
        write_checkpoint(&disk, &superblock, &data[..data.len() - images_len]);
    }
    open_twice(&disk).map(|(used, _)| used)
}

/// None if `data` does not fit into a slot.
pub(crate) fn write_checkpoint(
    disk: &Arc<SimDisk>,
    superblock: &Superblock,
    data: &[u8],
) -> Option<Root> {
    let mut writer = format_0::Writer::new(&**disk, superblock, 1);
    writer.put_bytes(data);
    let (frames, frames_crc) = writer.finish().ok()?;
    let root =
        Root { seq: 1, checkpoint_seq: 1, frames, frames_crc, head_seq: 1, ..Root::default() };
    root::write(&**disk, superblock, &root).expect("a simulated disk");
    Some(root)
}

/// Writes the images that the checkpoint refers to, forged to match its checksums. Their content
/// comes from the bytes after the checkpoint's end, whose count is returned.
fn write_images(disk: &Arc<SimDisk>, superblock: &Superblock, root: &Root) -> usize {
    let store = PageStore::new(Arc::new(Device::new(disk.clone())), &superblock.layout, 0);
    let reader = legacy::Reader::new(&**disk, superblock, root, &store);
    let Ok(mut reader) = reader else { return 0 };
    let groups = reader.u32().unwrap_or(0);
    if !(0..groups).all(|_| reader.group().is_ok() && reader.chunks().is_ok()) {
        return 0;
    }
    let content: Vec<u8> = std::iter::from_fn(|| reader.u8().ok()).collect();
    let mut rest = content.iter().copied().chain(std::iter::repeat(0));
    let mut seen = HashSet::new();
    let images = reader.tables.iter().filter_map(|table| table.image());
    for image in images.filter(|image| seen.insert(image.places())) {
        let mut bytes: Vec<u8> = rest.by_ref().take(image.kind().encoded_len() - 4).collect();
        bytes.put_u32(suffix_for(&bytes, image.crc()));
        assert_eq!(crc32c(&bytes), image.crc());
        for (place, bytes) in image.places().iter().zip(bytes.chunks(ALIGN)) {
            let mut block = AlignedBuf::with_capacity(ALIGN);
            block.put(bytes);
            block.pad();
            disk.write_at(&block, store.images.offset_of(*place)).expect("a simulated disk");
        }
    }
    content.len()
}

/// The four bytes to append to `bytes` to get this checksum, found by running the CRC backwards.
fn suffix_for(bytes: &[u8], crc: u32) -> u32 {
    /// The reflected CRC-32C polynomial.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let before = (0..32).fold(!crc, |register, _| match register >> 31 {
        0 => register << 1,
        _ => (register ^ POLYNOMIAL) << 1 | 1,
    });
    before ^ !crc32c(bytes)
}

/// A fresh copy of a device that is formatted once per process.
pub(crate) fn formatted() -> (Arc<SimDisk>, Superblock) {
    static BLANK: LazyLock<(SimDisk, Superblock)> = LazyLock::new(|| {
        let disk = SimDisk::new(SIZE);
        let options = FormatOptions {
            cluster: ClusterId::from_bytes([1; 16]),
            device: DeviceId::from_bytes([2; 16]),
            name: "fuzzed".into(),
            size: SIZE,
        };
        let superblock = format_small(&disk, &options, WAL_LEN, BLOCKS).expect("format");
        (disk, superblock)
    });
    let (disk, superblock) = &*BLANK;
    (Arc::new(disk.after_crash(|| true)), superblock.clone())
}

/// Migrates the device in between. Returns the used blocks, and the groups of the second open.
fn open_twice(disk: &Arc<SimDisk>) -> Option<(u64, Vec<RecoveredGroup>)> {
    let (store, groups) = Store::open(disk.clone(), StoreOptions::default()).ok()?;
    let used = store.usage().data_blocks_used;
    for found in &groups {
        // Payloads and blocks may be corrupt, so errors are acceptable here.
        let _ = found.group.entries(0..u64::MAX, usize::MAX);
        let view = found.group.view().expect("the group is there");
        for key in view.chunks().expect("pages that are in memory") {
            for run in view.block_ranges(key).expect("tables that were read once") {
                let _ = view.read(key, run);
            }
        }
    }
    store.allow_pages();
    let (answer, answered) = mpsc::channel();
    store.checkpoint(Box::new(move |result| drop(answer.send(result))));
    answered.recv().expect("an answer").expect("a checkpoint of what was opened");
    drop((store, groups));
    let verified = StoreOptions { verify: true, ..StoreOptions::default() };
    Some((used, Store::open(disk.clone(), verified).expect("open again").1))
}
