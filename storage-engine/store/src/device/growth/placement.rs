//! Where the areas of a device of format 2 lie, and how a growth adds space to each of them. Pure.
//!
//! The layout of such a device is logical: each area is contiguous, as on a new device. Extents map
//! it to the disk. A growth only inserts extents, so it moves no byte and changes no block number.

use std::ops::Range;

use curve_types::BLOCK_SIZE;

use crate::Superblock;
use crate::codec::{Get, Malformed, Put};
use crate::device::frames::FRAME_LEN;
use crate::device::root::Root;
use crate::device::superblock::{Areas, FORMAT_2, HEAD_LEN, Layout};

/// The metadata areas grow only while there are fewer extents, which leaves room in the superblock
/// for the ten that one growth can add. Further data blocks extend the last extent.
const EXTENTS_SOFT_MAX: usize = 440;
/// No metadata area takes more than this part of a growth, so that half of it is left for data. An
/// area that stays short of its share catches up with a later growth.
const AREA_PART: u64 = 8;

/// The byte ranges of a disk that are joined into one logical range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Extents(pub Vec<Range<u64>>);

impl Extents {
    fn len(&self) -> u64 {
        self.0.iter().map(|extent| extent.end - extent.start).sum()
    }

    fn push(&mut self, extent: Range<u64>) {
        match self.0.last_mut() {
            _ if extent.is_empty() => {}
            Some(last) if last.end == extent.start => last.end = extent.end,
            _ => self.0.push(extent),
        }
    }

    fn append(&mut self, other: Self) {
        other.0.into_iter().for_each(|extent| self.push(extent));
    }

    /// Removes and returns the extents from this logical offset on.
    fn split_off(&mut self, mut at: u64) -> Self {
        let mut rest = Self::default();
        for Range { start, end } in std::mem::take(&mut self.0) {
            let middle = end.min(start + at);
            at -= middle - start;
            self.push(start..middle);
            rest.push(middle..end);
        }
        rest
    }

    fn insert(&mut self, at: u64, extent: Range<u64>) {
        let rest = self.split_off(at);
        self.push(extent);
        self.append(rest);
    }

    /// Makes this logical offset the first.
    fn rotate(&mut self, at: u64) {
        let mut rotated = self.split_off(at);
        rotated.append(std::mem::take(self));
        *self = rotated;
    }

    fn put(&self, bytes: &mut impl Put) {
        bytes.put_u16(self.0.len() as u16);
        for extent in &self.0 {
            bytes.put_u32((extent.start / BLOCK_SIZE) as u32);
            bytes.put_u32(((extent.end - extent.start) / BLOCK_SIZE) as u32);
        }
    }

    fn get(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let extents = (0..bytes.u16()?).map(|_| {
            let start = u64::from(bytes.u32()?) * BLOCK_SIZE;
            Ok(start..start + u64::from(bytes.u32()?) * BLOCK_SIZE)
        });
        extents.collect::<Result<_, _>>().map(Self)
    }
}

/// The fields that format 2 adds to the superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Placement {
    /// Of the WAL, relative to its offset.
    pub ring: Extents,
    /// Of the checkpoint slots, the image area and the data area.
    pub body: Extents,
    /// The ledgers of the checkpoints up to this one have the ranges of `counted`.
    pub counted_upto: u64,
    pub counted: Areas,
}

impl Placement {
    pub fn put(&self, bytes: &mut impl Put) {
        bytes.put_u64(self.counted_upto);
        bytes.put_u32(self.counted.data_blocks as u32);
        bytes.put_u32(self.counted.image_blocks as u32);
        self.ring.put(bytes);
        self.body.put(bytes);
    }

    /// `layout` must be valid.
    pub fn get(bytes: &mut &[u8], layout: &Layout, size: u64) -> Result<Self, Malformed> {
        let counted_upto = bytes.u64()?;
        let counted = Areas { data_blocks: bytes.u32()?.into(), image_blocks: bytes.u32()?.into() };
        let (ring, body) = (Extents::get(bytes)?, Extents::get(bytes)?);
        let on_disk = |it: &Range<u64>| layout.wal_offset + it.start..layout.wal_offset + it.end;
        let mut all = Vec::from_iter(ring.0.iter().map(on_disk).chain(body.0.iter().cloned()));
        all.sort_by_key(|extent| extent.start);
        let end = size.max(layout.wal_offset + layout.wal_len);
        let is_sound = ring.len() == layout.wal_len
            && body.len() == layout.body().end - layout.body().start
            && all.iter().all(|extent| HEAD_LEN <= extent.start && extent.end <= end)
            && all.is_sorted_by(|one, next| one.end <= next.start)
            && counted.data_blocks <= layout.data_blocks
            && counted.image_blocks <= layout.areas().image_blocks;
        match is_sound {
            true => Ok(Self { ring, body, counted_upto, counted }),
            false => Err(Malformed("extents overlap, or do not match the areas")),
        }
    }
}

impl Superblock {
    /// The same device in format 2.
    pub(crate) fn in_format_2(&self) -> Self {
        Self { format: FORMAT_2, placement: Some(self.current_placement()), ..self.clone() }
    }

    fn current_placement(&self) -> Placement {
        let ring = 0..self.layout.wal_len;
        self.placement.clone().unwrap_or_else(|| Placement {
            ring: Extents(vec![ring]),
            body: Extents(vec![self.layout.body()]),
            counted_upto: 0,
            counted: self.layout.areas(),
        })
    }

    /// Whether areas other than that of the data can grow.
    pub(crate) fn has_spare_extents(&self) -> bool {
        self.placement
            .as_ref()
            .is_none_or(|it| it.ring.0.len() + it.body.0.len() < EXTENTS_SOFT_MAX)
    }

    /// The areas for which the ledger of this root's checkpoint was stored.
    pub(crate) fn counted_areas(&self, root: &Root) -> Areas {
        let earlier = self.placement.as_ref().filter(|it| root.checkpoint_seq <= it.counted_upto);
        earlier.map_or_else(|| self.layout.areas(), |placement| placement.counted)
    }

    /// The device with this size, and with a ring of `log_len` if it has a WAL device. Also returns
    /// the ring's new extent, relative to its offset. `root` must be the newest one, and durable.
    pub(crate) fn grown(&self, root: &Root, size: u64, log_len: u64) -> (Self, Range<u64>) {
        let (old, is_joined) = (self.layout, self.has_log_device());
        let Placement { mut ring, mut body, .. } = self.current_placement();
        let share = if self.has_spare_extents() { (size - self.size) / AREA_PART } else { 0 };
        let more = |wanted: u64, has, unit| wanted.saturating_sub(has).min(share) / unit * unit;
        let fresh = if is_joined { Layout::plan_with_log(size, 0) } else { Layout::plan(size) };
        let images_len = |layout: &Layout| layout.areas().image_blocks * BLOCK_SIZE;
        let more_slot = more(fresh.slot_len, old.slot_len, FRAME_LEN as u64);
        let more_images = more(images_len(&fresh), images_len(&old), BLOCK_SIZE);
        let more_wal = more(fresh.wal_len, old.wal_len, BLOCK_SIZE);

        let mut next = self.size;
        let mut take = |len: u64| {
            next += len;
            next - len..next
        };
        let added = match is_joined {
            true => old.wal_len..log_len,
            false => {
                let extent = take(more_wal);
                extent.start - old.wal_offset..extent.end - old.wal_offset
            }
        };
        let wal_len = old.wal_len + (added.end - added.start);
        // Each position within the old length from the tail stays where it is on the disk.
        ring.rotate(root.tail_lsn % old.wal_len);
        ring.push(added.clone());
        ring.rotate(wal_len - root.tail_lsn % wal_len);

        // Frames are addressed from the start of their slot, and blobs from that of the first one.
        let after_first = if root.directory.is_none() { more_slot } else { 0 };
        body.insert(old.slot_len, take(after_first));
        body.insert(2 * old.slot_len + after_first, take(2 * more_slot - after_first));
        let slot_len = old.slot_len + more_slot;
        body.insert(2 * slot_len + images_len(&old), take(more_images));
        body.push(next..size);

        let checkpoint_offset = if is_joined { HEAD_LEN } else { old.wal_offset + wal_len };
        let layout = Layout {
            wal_offset: if is_joined { size } else { old.wal_offset },
            wal_len,
            checkpoint_offset,
            slot_len,
            data_offset: checkpoint_offset + 2 * slot_len + images_len(&old) + more_images,
            data_blocks: old.data_blocks + (size - next) / BLOCK_SIZE,
        };
        let (counted_upto, counted) = (root.checkpoint_seq, self.counted_areas(root));
        let placement = Some(Placement { ring, body, counted_upto, counted });
        (Self { size, format: FORMAT_2, layout, placement, ..self.clone() }, added)
    }
}
