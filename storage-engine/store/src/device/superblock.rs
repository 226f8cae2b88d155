//! Identity and layout of a device: the two superblock copies, formatting, and detection of foreign
//! data.

use std::ops::Range;

use curve_types::{BLOCK_SIZE, ByteSize, ClusterId, DeviceId};

use crate::codec::{Get, Malformed, Put, checksum_block, verify_block};
use crate::device::growth::Placement;
use crate::device::{frames, log_device, root, signature};
use crate::disk::aligned::AlignedBuf;
use crate::disk::{ALIGN, SIZE_MIN};
use crate::{Disk, StoreError};

/// First bytes of both superblock copies.
pub(crate) const MAGIC: &[u8; 8] = b"CURVEDEV";
/// The format of a new device and of every WAL label, the format that has pages, and the one that has
/// extents.
pub(crate) const FORMAT_0: u32 = 0;
pub(crate) const FORMAT_1: u32 = 1;
pub(crate) const FORMAT_2: u32 = 2;
/// Bytes before the WAL: superblocks in blocks 0 and 1, roots in 2 and 3, the rest reserved.
pub(crate) const HEAD_LEN: u64 = 64 << 10;
/// Byte offsets of the two copies.
pub(crate) const COPIES: [u64; 2] = [0, BLOCK_SIZE];
/// Maximum name length in bytes.
const NAME_MAX: usize = 255;
/// The smallest WAL that can be opened.
pub(crate) const WAL_LEN_LEAST: u64 = 1 << 20;
/// Size limits of a newly formatted WAL. Every open reads all of it. A larger one would only help a
/// replica that was away for longer, and that catches up by an incremental snapshot.
pub(crate) const WAL_LEN_MIN: u64 = 8 << 20;
pub(crate) const WAL_LEN_MAX: u64 = 1 << 30;
/// Largest device: what a 32-bit block number addresses.
pub(crate) const SIZE_MAX: u64 = 16 << 40;
/// Checkpoint bytes per data block in the worst case (one block per chunk).
const TABLE_BYTES_PER_BLOCK: u64 = 48;
/// Image area bytes per data block: enough for two images of each full chunk. Tables that do not
/// fit are stored in the checkpoint itself.
const IMAGE_BYTES_PER_BLOCK: u64 = 24;

/// Parameters for formatting a device.
#[derive(Clone, Debug)]
pub struct FormatOptions {
    pub cluster: ClusterId,
    /// Assigned by the MDS; also the Raft node id.
    pub device: DeviceId,
    /// Human name of the process that owns the device, at most 255 bytes; for error messages.
    pub name: String,
    /// Bytes of the device to use, 64 MiB to 16 TiB; rounded down to a multiple of 4096.
    pub size: u64,
}

/// Identity of a formatted device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub cluster: ClusterId,
    pub device: DeviceId,
    pub name: String,
    /// Bytes of the device that the format uses.
    pub size: u64,
    /// When the device was opened or inspected.
    pub format: u32,
    pub(crate) layout: Layout,
    /// Only in format 2.
    pub(crate) placement: Option<Placement>,
}

impl Superblock {
    /// Whether the WAL is on a separate device; see `with_log`.
    pub fn has_log_device(&self) -> bool {
        self.layout.wal_offset >= self.size
    }

    /// Whether the device has grown, or `Store::allow_growth` was called before this open.
    pub fn allows_growth(&self) -> bool {
        self.format >= FORMAT_2
    }

    /// The offset of the first data block.
    #[cfg(feature = "sim")]
    pub fn data_offset(&self) -> u64 {
        self.layout.data_offset
    }

    /// Stamped into every batch, root and checkpoint frame, so that leftovers from an earlier
    /// format of the same file are never accepted.
    pub(crate) fn salt(&self) -> u64 {
        self.device.0.as_u128() as u64
    }
}

/// Offsets and sizes of the device's areas, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Layout {
    pub wal_offset: u64,
    pub wal_len: u64,
    pub checkpoint_offset: u64,
    /// Length of one of the two slots.
    pub slot_len: u64,
    pub data_offset: u64,
    pub data_blocks: u64,
}

/// The lengths of the areas whose blocks are counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Areas {
    pub data_blocks: u64,
    pub image_blocks: u64,
}

impl Layout {
    pub fn plan(size: u64) -> Self {
        let wal_len = (size / 16).clamp(WAL_LEN_MIN, WAL_LEN_MAX) / BLOCK_SIZE * BLOCK_SIZE;
        Self::plan_areas(size, wal_len)
    }

    /// The layout with a separate WAL device, which is addressed after the end of the data device.
    pub fn plan_with_log(size: u64, wal_len: u64) -> Self {
        Self { wal_offset: size, wal_len, ..Self::plan_areas(size, 0) }
    }

    fn plan_areas(size: u64, wal_len: u64) -> Self {
        let frame = frames::FRAME_LEN as u64;
        let state_len = (size / 16).clamp(2 << 20, 64 << 20);
        let rest = size - HEAD_LEN - wal_len - 2 * (state_len + 2 * frame);
        let blocks = rest / (BLOCK_SIZE + 2 * TABLE_BYTES_PER_BLOCK + IMAGE_BYTES_PER_BLOCK);
        let slot_len = (state_len + blocks * TABLE_BYTES_PER_BLOCK).next_multiple_of(frame);
        let checkpoint_offset = HEAD_LEN + wal_len;
        let images_len = (blocks * IMAGE_BYTES_PER_BLOCK).next_multiple_of(BLOCK_SIZE);
        let data_offset = checkpoint_offset + 2 * slot_len + images_len;
        let data_blocks = (size - data_offset) / BLOCK_SIZE;
        Self {
            wal_offset: HEAD_LEN,
            wal_len,
            checkpoint_offset,
            slot_len,
            data_offset,
            data_blocks,
        }
    }

    /// Without a WAL, for a disk of 1 MiB plus the data blocks.
    #[cfg(test)]
    pub fn for_test(data_blocks: u64) -> Self {
        let (slot_len, data_offset) = (256 << 10, 1 << 20);
        Self { wal_offset: 0, wal_len: 0, checkpoint_offset: 0, slot_len, data_offset, data_blocks }
    }

    /// Both checkpoint slots. Format 1 stores its blobs there.
    pub fn slots(&self) -> Range<u64> {
        self.checkpoint_offset..self.checkpoint_offset + 2 * self.slot_len
    }

    /// The image area, between the checkpoint slots and the data area.
    pub fn images(&self) -> Range<u64> {
        self.slots().end..self.data_offset
    }

    /// The checkpoint slots, the image area and the data area.
    pub fn body(&self) -> Range<u64> {
        self.checkpoint_offset..self.data_offset + self.data_blocks * BLOCK_SIZE
    }

    pub fn areas(&self) -> Areas {
        let image_blocks = (self.images().end - self.images().start) / BLOCK_SIZE;
        Areas { data_blocks: self.data_blocks, image_blocks }
    }

    fn validate(&self, size: u64) -> Result<(), Malformed> {
        let end =
            |offset: u64, len: u64| offset.checked_add(len).ok_or(Malformed("layout overflow"));
        let aligned = [self.wal_offset, self.wal_len, self.checkpoint_offset, self.data_offset]
            .iter()
            .all(|v| v % BLOCK_SIZE == 0);
        let slots = self.slot_len.checked_mul(2).ok_or(Malformed("layout overflow"))?;
        let data_len =
            self.data_blocks.checked_mul(BLOCK_SIZE).ok_or(Malformed("layout overflow"))?;
        let log_end = end(self.wal_offset, self.wal_len)?;
        let ordered = self.wal_offset >= HEAD_LEN
            && self.checkpoint_offset >= HEAD_LEN
            && (log_end <= self.checkpoint_offset || self.wal_offset == size)
            && end(self.checkpoint_offset, slots)? <= self.data_offset
            && end(self.data_offset, data_len)? <= size;
        let sane = self.wal_len >= WAL_LEN_LEAST
            && self.slot_len.is_multiple_of(frames::FRAME_LEN as u64)
            && self.slot_len > 0
            && size <= SIZE_MAX;
        match aligned && ordered && sane {
            true => Ok(()),
            false => Err(Malformed("areas overlap, are misaligned or exceed the device")),
        }
    }
}

/// The result of `inspect`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeviceState {
    /// Superblocks are all zero: may be formatted.
    Blank,
    /// Contains other data, and is never formatted.
    Foreign { what: String },
    /// A Curve device.
    Formatted(Superblock),
    /// A Curve device that is unreadable or truncated.
    Damaged { what: String },
}

/// Classifies a device without changing it.
pub fn inspect(disk: &dyn Disk) -> Result<DeviceState, StoreError> {
    if disk.len() < HEAD_LEN {
        let (is, min) = (ByteSize(disk.len()), ByteSize(SIZE_MIN));
        let what = format!("it is only {is} long, at least {min} are needed");
        return Ok(match disk.len() {
            0 => DeviceState::Damaged { what: "it is empty (0 bytes)".into() },
            _ => DeviceState::Damaged { what },
        });
    }
    let mut copies = [AlignedBuf::take(ALIGN), AlignedBuf::take(ALIGN)];
    for (buf, offset) in copies.iter_mut().zip(COPIES) {
        disk.read_at(buf, offset)
            .map_err(|source| StoreError::io("read superblock", offset, source))?;
    }
    copies.iter().try_for_each(|copy| refuse_newer(copy, MAGIC, FORMAT_2))?;
    let decoded = [decode(&copies[0]), decode(&copies[1])];
    // A crash during a migration or a growth leaves one old copy.
    let age = |found: &&Superblock| (found.format, found.size, found.layout.wal_len);
    if let Some(found) = decoded.iter().flatten().rev().max_by_key(age) {
        if disk.len() < found.size {
            let (is, was) = (ByteSize(disk.len()), ByteSize(found.size));
            let what = format!("it was formatted with {was} but is truncated to {is}");
            return Ok(DeviceState::Damaged { what });
        }
        return Ok(DeviceState::Formatted(found.clone()));
    }
    if copies.iter().all(|c| c.iter().all(|b| *b == 0)) {
        return match known_signature(disk)? {
            Some(what) => Ok(DeviceState::Foreign { what: what.to_owned() }),
            None => Ok(DeviceState::Blank),
        };
    }
    if copies.iter().any(|c| c.starts_with(MAGIC)) {
        let [Err(a), Err(b)] = decoded else { unreachable!("both copies failed to decode") };
        let what = format!("both superblocks are unreadable: {}; {}", a.0, b.0);
        return Ok(DeviceState::Damaged { what });
    }
    let what = match known_signature(disk)? {
        Some(what) => what.to_owned(),
        None => format!("unknown data, starting with bytes {:02x?}", &copies[0][..16]),
    };
    Ok(DeviceState::Foreign { what })
}

/// Recognizes common on-disk formats. Some of them leave the first blocks zero.
fn known_signature(disk: &dyn Disk) -> Result<Option<&'static str>, StoreError> {
    let len = disk.len().min(signature::FIXED_WITHIN) / BLOCK_SIZE * BLOCK_SIZE;
    let mut head = AlignedBuf::take(len as usize);
    disk.read_at(&mut head, 0)
        .map_err(|source| StoreError::io("probe for known signatures", 0, source))?;
    Ok(match head.starts_with(log_device::MAGIC) {
        true => Some("the WAL of a Curve device"),
        false => signature::at_start(&head),
    })
}

/// Formats a blank device. Zeroes the WAL, so that later overwrites need no file system journal
/// commit, then writes an empty checkpoint and its root. The superblocks come last and commit the
/// format.
pub fn format(disk: &dyn Disk, options: &FormatOptions) -> Result<Superblock, StoreError> {
    let superblock = plan(disk, options)?;
    write_format(disk, superblock)
}

/// The superblock for a device with a separate WAL of `wal_len` bytes.
pub(crate) fn plan_with_log(
    disk: &dyn Disk,
    options: &FormatOptions,
    wal_len: u64,
) -> Result<Superblock, StoreError> {
    let mut superblock = plan(disk, options)?;
    superblock.layout = Layout::plan_with_log(superblock.size, wal_len);
    Ok(superblock)
}

/// Like `format`, with a given WAL length (at least 1 MiB) and a cap on data blocks, so that tests
/// wrap the WAL and reuse blocks often.
#[cfg(feature = "sim")]
pub fn format_small(
    disk: &dyn Disk,
    options: &FormatOptions,
    wal_len: u64,
    data_blocks_max: u64,
) -> Result<Superblock, StoreError> {
    let mut superblock = plan(disk, options)?;
    superblock.layout.wal_len = wal_len;
    superblock.layout.data_blocks = superblock.layout.data_blocks.min(data_blocks_max);
    write_format(disk, superblock)
}

pub(crate) fn write_format(
    disk: &dyn Disk,
    superblock: Superblock,
) -> Result<Superblock, StoreError> {
    let io = |step, offset| move |source| StoreError::io(step, offset, source);
    let Layout { wal_offset, wal_len, checkpoint_offset, .. } = superblock.layout;
    zero(disk, 2 * BLOCK_SIZE, checkpoint_offset)?;
    if superblock.has_log_device() {
        zero(disk, wal_offset, wal_offset + wal_len)?;
    }
    let root = frames::write_empty(disk, &superblock)?;
    root::write(disk, &superblock, &root)?;
    disk.sync().map_err(io("sync formatted areas", 0))?;
    write_copies(disk, &superblock)?;
    Ok(superblock)
}

/// Checks that a blank device can be formatted with this size and name. Call it before requesting a
/// device id, so that an unusable device does not consume one.
pub fn check_format(disk: &dyn Disk, size: u64, name: &str) -> Result<(), StoreError> {
    let size = size / BLOCK_SIZE * BLOCK_SIZE;
    if !(SIZE_MIN..=SIZE_MAX).contains(&size) {
        let (size, min, max) = (ByteSize(size), ByteSize(SIZE_MIN), ByteSize(SIZE_MAX));
        return unusable(format!("size {size} is not between {min} and {max}"));
    }
    if disk.len() < size {
        let (is, want) = (ByteSize(disk.len()), ByteSize(size));
        return unusable(format!("it is {is} long, but the requested size is {want}"));
    }
    if name.len() > NAME_MAX {
        return unusable(format!("name is {} bytes long, the limit is 255", name.len()));
    }
    Ok(())
}

fn unusable<T>(what: String) -> Result<T, StoreError> {
    Err(StoreError::Unusable { what })
}

fn plan(disk: &dyn Disk, options: &FormatOptions) -> Result<Superblock, StoreError> {
    check_format(disk, options.size, &options.name)?;
    let size = options.size / BLOCK_SIZE * BLOCK_SIZE;
    // A nil cluster is allowed: an MDS formats its directory before its cluster exists.
    if options.device.is_nil() {
        return unusable("device id must not be nil".into());
    }
    match inspect(disk)? {
        DeviceState::Blank => Ok(Superblock {
            cluster: options.cluster,
            device: options.device,
            name: options.name.clone(),
            size,
            format: FORMAT_0,
            layout: Layout::plan(size),
            placement: None,
        }),
        DeviceState::Foreign { what } => unusable(format!("it contains {what}")),
        DeviceState::Damaged { what } => unusable(what),
        DeviceState::Formatted(s) => {
            unusable(format!("it is already device {} ({})", s.device, s.name))
        }
    }
}

/// Durably makes a formatted device blank. A crash leaves it either formatted or blank.
pub fn erase(disk: &dyn Disk) -> Result<(), StoreError> {
    for offset in COPIES {
        zero(disk, offset, offset + BLOCK_SIZE)?;
        disk.sync()
            .map_err(|source| StoreError::io("sync an erased superblock", offset, source))?;
    }
    Ok(())
}

pub(crate) fn zero(disk: &dyn Disk, from: u64, to: u64) -> Result<(), StoreError> {
    let mut zeroes = AlignedBuf::take(1 << 20);
    zeroes.fill(0);
    let mut at = from;
    while at < to {
        let len = (to - at).min(zeroes.len() as u64);
        disk.write_at(&zeroes[..len as usize], at)
            .map_err(|source| StoreError::io("write zeroes", at, source))?;
        at += len;
    }
    Ok(())
}

/// Loads the superblock of a usable device, and repairs a bad copy.
pub(crate) fn load(disk: &dyn Disk) -> Result<Superblock, StoreError> {
    let superblock = match inspect(disk)? {
        DeviceState::Formatted(superblock) => superblock,
        DeviceState::Blank => {
            return Err(StoreError::Unusable { what: "it is blank, not formatted".into() });
        }
        DeviceState::Foreign { what } => {
            return Err(StoreError::Unusable { what: format!("it contains {what}") });
        }
        DeviceState::Damaged { what } => return Err(StoreError::Unusable { what }),
    };
    repair_copies(disk, &encode(&superblock))?;
    Ok(superblock)
}

/// Durably declares format 1, which makes earlier versions refuse the device. Its root may still
/// be of format 0.
pub(crate) fn raise_format(disk: &dyn Disk, superblock: &Superblock) -> Result<(), StoreError> {
    write_copies(
        disk,
        &Superblock { format: superblock.format.max(FORMAT_1), ..superblock.clone() },
    )
}

pub(crate) fn write_copies(disk: &dyn Disk, superblock: &Superblock) -> Result<(), StoreError> {
    for offset in COPIES {
        let io = |step| move |source| StoreError::io(step, offset, source);
        disk.write_at(&encode(superblock), offset).map_err(io("write superblock"))?;
        disk.sync().map_err(io("sync superblock"))?;
    }
    Ok(())
}

/// Rewrites each of the two header copies that differs from `block`.
pub(crate) fn repair_copies(disk: &dyn Disk, block: &[u8]) -> Result<(), StoreError> {
    for offset in COPIES {
        let mut copy = AlignedBuf::take(ALIGN);
        let io = |step| move |source| StoreError::io(step, offset, source);
        disk.read_at(&mut copy, offset).map_err(io("read a device header"))?;
        if *copy != *block {
            tracing::warn!(offset, "rewriting a corrupt or stale copy of the device header");
            // The other copy must be durable before this one can be torn.
            disk.sync().map_err(io("sync a device header"))?;
            disk.write_at(block, offset).map_err(io("rewrite a device header"))?;
            disk.sync().map_err(io("sync a device header"))?;
        }
    }
    Ok(())
}

/// Starts a device header (a superblock or a WAL label) with the fields that both have.
pub(crate) fn begin_header(magic: &[u8], format: u32) -> AlignedBuf {
    let mut buf = AlignedBuf::with_capacity(ALIGN);
    buf.put(magic);
    buf.put_u32(format);
    buf.put_u32(BLOCK_SIZE as u32);
    buf
}

/// Fails if the block is intact and of a later format. One such copy is enough: the other one may
/// be waiting for its migration, and must not be used to "repair" this one.
pub(crate) fn refuse_newer(block: &[u8], magic: &[u8], newest: u32) -> Result<(), StoreError> {
    match verify_block(block, magic).and_then(|mut fields| fields.u32()) {
        Ok(found) if found > newest => Err(StoreError::newer_format(format!(
            "the device format is {found}, but this build reads formats up to {newest}"
        ))),
        _ => Ok(()),
    }
}

/// Verifies a device header and returns its format and the bytes after the fields of
/// `begin_header`. Call `refuse_newer` first.
pub(crate) fn open_header<'a>(block: &'a [u8], magic: &[u8]) -> Result<(u32, &'a [u8]), Malformed> {
    let mut fields = verify_block(block, magic)?;
    let format = fields.u32()?;
    if fields.u32()? != BLOCK_SIZE as u32 {
        return Err(Malformed("block size is not 4096"));
    }
    Ok((format, fields))
}

fn encode(superblock: &Superblock) -> AlignedBuf {
    let mut buf = begin_header(MAGIC, superblock.format);
    buf.put(&superblock.cluster.to_bytes());
    buf.put(&superblock.device.to_bytes());
    buf.put_u64(superblock.size);
    let layout = &superblock.layout;
    for value in [layout.wal_offset, layout.wal_len, layout.checkpoint_offset, layout.slot_len] {
        buf.put_u64(value);
    }
    buf.put_u64(layout.data_offset);
    buf.put_u64(layout.data_blocks);
    buf.put_u8(superblock.name.len() as u8);
    buf.put(superblock.name.as_bytes());
    superblock.placement.iter().for_each(|placement| placement.put(&mut buf));
    checksum_block(buf)
}

fn decode(block: &[u8]) -> Result<Superblock, Malformed> {
    let (format, mut fields) = open_header(block, MAGIC)?;
    let cluster = ClusterId::from_bytes(fields.array()?);
    let device = DeviceId::from_bytes(fields.array()?);
    let size = fields.u64()?;
    let layout = Layout {
        wal_offset: fields.u64()?,
        wal_len: fields.u64()?,
        checkpoint_offset: fields.u64()?,
        slot_len: fields.u64()?,
        data_offset: fields.u64()?,
        data_blocks: fields.u64()?,
    };
    layout.validate(size)?;
    let mut name = vec![0; usize::from(fields.u8()?)];
    fields.fill(&mut name)?;
    let name = String::from_utf8(name).map_err(|_| Malformed("name is not UTF-8"))?;
    let placement = (format == FORMAT_2).then(|| Placement::get(&mut fields, &layout, size));
    Ok(Superblock {
        cluster,
        device,
        name,
        size,
        format,
        layout,
        placement: placement.transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_of_all_sizes_are_valid_and_give_most_to_data() {
        for size in [SIZE_MIN, 100 << 20, 256 << 20, 1 << 30, 100 << 30, SIZE_MAX] {
            let layout = Layout::plan(size);
            layout.validate(size).unwrap_or_else(|e| panic!("{size}: {}", e.0));
            let share = layout.data_blocks * BLOCK_SIZE * 100 / size;
            assert!(share >= 69, "{size}: only {share} % for data");
            let bare = Layout::plan_with_log(size, WAL_LEN_MIN);
            bare.validate(size).unwrap_or_else(|e| panic!("{size}, log elsewhere: {}", e.0));
            assert!(bare.data_blocks >= layout.data_blocks);
            assert!(layout.data_blocks < u64::from(u32::MAX));
        }
    }

    #[test]
    fn any_flipped_bit_of_a_superblock_is_noticed() {
        let superblock = Superblock {
            format: FORMAT_0,
            cluster: ClusterId::random(),
            device: DeviceId::random(),
            name: "cs-0".into(),
            size: 1 << 30,
            layout: Layout::plan(1 << 30),
            placement: None,
        };
        let whole = encode(&superblock);
        assert_eq!(decode(&whole), Ok(superblock));
        for bit in (0..ALIGN * 8).step_by(61) {
            let mut damaged = whole.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&damaged).is_err(), "bit {bit}");
        }
    }
}
