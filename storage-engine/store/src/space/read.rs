//! The read path: locates a range's blocks, reads them and verifies their checksums.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BlockSums, ChunkKey, Payload};

use super::{BLOCK, ChunkMap, Pin, Space, check_range};
use crate::disk::aligned::{AlignedBuf, PooledBuf};
use crate::map::chunk::{Chunk, Location};
use crate::map::table::BlockAddr;
use crate::space::data::{DataArea, first_bad};
use crate::{AsyncReads, StoreError};

/// The locations of a range's blocks (None: all holes), and the pin that prevents their reuse.
type Located = (Pin, Option<Vec<Location>>);

impl Space {
    /// None once the space is retired: its empty tables must not read as zeroes.
    pub fn read(
        self: &Arc<Self>,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<Option<Payload>, StoreError> {
        check_range(offset, u64::from(len))?;
        self.load(key)?;
        let Some((pin, locations)) = self.locate(key, offset, len)? else { return Ok(None) };
        let result = read_locations(&self.data, locations, key, offset, len);
        drop(pin);
        result.map(Some)
    }

    /// None once the space is retired.
    fn locate(
        self: &Arc<Self>,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<Option<Located>, StoreError> {
        let pin = self.pin();
        let tables = self.tables.read();
        // Copy the locations: a reference to the chunk would force a concurrent writer to clone it.
        let found =
            tables.chunks.get(key)?.map(|chunk| locations(&chunk, offset, len)).transpose()?;
        Ok((!tables.retired).then_some((pin, found)))
    }

    /// See `Group::begin_read`.
    pub fn begin_read(
        self: &Arc<Self>,
        key: ChunkKey,
        offset: u32,
        len: u32,
        fetched: Box<dyn FnOnce(Fetched) + Send>,
    ) -> Result<BegunRead, StoreError> {
        check_range(offset, u64::from(len))?;
        let Some(reads) = self.data.device.disk().async_reads() else {
            return Ok(BegunRead::Declined);
        };
        if !self.is_loaded(key) {
            return Ok(BegunRead::Declined);
        }
        let Some((pin, locations)) = self.locate(key, offset, len)? else {
            return Ok(BegunRead::Declined);
        };
        if !locations.iter().flatten().any(|location| device_addr(location).is_some()) {
            return read_locations(&self.data, locations, key, offset, len).map(BegunRead::Ready);
        }
        let locations = locations.unwrap_or_default();
        let mut buf = AlignedBuf::take(locations.len() * BLOCK as usize);
        if fill_from_memory(&locations, &mut buf) < locations.len() {
            return Ok(BegunRead::Declined);
        }
        let extent = |first: BlockAddr, bytes: Range<usize>| {
            let offset = self.data.device_offset(first.block);
            Some((self.data.device.disk().async_offset(offset, bytes.len())?, bytes))
        };
        let extents: Option<Vec<_>> =
            device_runs(&locations, |one, next| one.block + 1 == next.block)
                .map(|(first, run)| extent(first, bytes_of(&run)))
                .collect();
        let Some(extents) = extents else { return Ok(BegunRead::Declined) };
        let done = move |read| fetched(Fetched { pin, locations, key, offset, len, read });
        Ok(match reads.begin(buf, &extents, Box::new(done)) {
            true => BegunRead::Pending(reads.clone()),
            false => BegunRead::Declined,
        })
    }
}

/// The result of starting an asynchronous read.
pub enum BegunRead {
    /// The read needed no disk IO.
    Ready(Payload),
    /// The read is queued. The callback runs after any thread has submitted and reaped this queue.
    Pending(Arc<AsyncReads>),
    /// Use `Group::read`; the callback was dropped.
    Declined,
}

/// A completed asynchronous read, not yet verified.
pub struct Fetched {
    pin: Pin,
    locations: Vec<Location>,
    key: ChunkKey,
    offset: u32,
    len: u32,
    read: Option<PooledBuf>,
}

impl Fetched {
    /// Verifies and returns the data. None after an IO error; `Group::read` then finds the bad
    /// block.
    pub fn into_payload(self) -> Result<Option<Payload>, StoreError> {
        let Self { pin: _pin, locations, key, offset, len, read } = self;
        let Some(buf) = read else { return Ok(None) };
        for ((location, bytes), block) in
            locations.iter().zip(buf.as_chunks::<{ BLOCK as usize }>().0).zip(offset / BLOCK..)
        {
            if let Location::Device(addr) = location
                && first_bad(&[*addr], bytes).is_some()
            {
                return Err(StoreError::BadBlock { key, block, device_block: addr.block });
            }
        }
        Ok(Some(verified_payload(buf, &locations, offset, len)))
    }
}

/// The requested bytes of verified blocks. If they are whole blocks from the device, the payload
/// keeps their stored checksums, so that sending it does not compute them again.
fn verified_payload(buf: PooledBuf, locations: &[Location], offset: u32, len: u32) -> Payload {
    let sums = locations.iter().map(|location| Some(device_addr(location)?.crc));
    let sums = sums.collect::<Option<Arc<[u32]>>>().map(BlockSums::from).unwrap_or_default();
    Payload::at_end(Bytes::from_owner(buf).slice(within(offset, len)), &sums)
}

/// The requested bytes in a buffer that begins with the block of `offset`.
fn within(offset: u32, len: u32) -> Range<usize> {
    (offset % BLOCK) as usize..(offset % BLOCK + len) as usize
}

/// Fills in the blocks that need no IO, up to the first lost one. Returns how many precede it.
fn fill_from_memory(locations: &[Location], buf: &mut [u8]) -> usize {
    let targets = buf.as_chunks_mut::<{ BLOCK as usize }>().0.iter_mut();
    for (at, (location, target)) in locations.iter().zip(targets).enumerate() {
        match location {
            Location::Hole => target.fill(0),
            Location::Memory(bytes) => target.copy_from_slice(bytes),
            Location::Lost(_) => return at,
            Location::Device(_) => {}
        }
    }
    locations.len()
}

fn device_addr(location: &Location) -> Option<BlockAddr> {
    match location {
        Location::Device(addr) => Some(*addr),
        _ => None,
    }
}

/// The runs of blocks on the device in which each `continues` the previous one: a run's first
/// address, and its indexes in `locations`.
fn device_runs(
    locations: &[Location],
    continues: impl Fn(BlockAddr, BlockAddr) -> bool,
) -> impl Iterator<Item = (BlockAddr, Range<usize>)> {
    let are_one_run = move |one: &Location, next: &Location| {
        device_addr(one).zip(device_addr(next)).is_some_and(|(one, next)| continues(one, next))
    };
    let mut end = 0;
    locations.chunk_by(are_one_run).filter_map(move |run| {
        end += run.len();
        Some((device_addr(&run[0])?, end - run.len()..end))
    })
}

fn bytes_of(blocks: &Range<usize>) -> Range<usize> {
    blocks.start * BLOCK as usize..blocks.end * BLOCK as usize
}

/// Where one block is.
pub(crate) fn location(
    chunks: &ChunkMap,
    key: ChunkKey,
    index: u16,
) -> Result<Location, StoreError> {
    chunks.get(key)?.map_or(Ok(Location::Hole), |chunk| Ok(chunk.open()?.location(index)))
}

/// The locations of the blocks that overlap `offset..offset + len`.
pub(crate) fn locations(chunk: &Chunk, offset: u32, len: u32) -> Result<Vec<Location>, StoreError> {
    let chunk = chunk.open()?;
    let blocks = offset / BLOCK..(offset + len).div_ceil(BLOCK);
    Ok(blocks.map(|index| chunk.location(index as u16)).collect())
}

/// Reads bytes of one chunk (None: all holes). The caller must still hold the lookup's pin. An error
/// names the first unreadable block: a scrub takes the blocks before it as intact.
pub(crate) fn read_locations(
    data: &DataArea,
    locations: Option<Vec<Location>>,
    key: ChunkKey,
    offset: u32,
    len: u32,
) -> Result<Payload, StoreError> {
    let Some(locations) = locations.filter(|_| len > 0) else {
        return Ok(Bytes::from(vec![0; len as usize]).into());
    };
    if let [Location::Memory(bytes)] = &locations[..] {
        return Ok(bytes.slice(within(offset, len)).into());
    }
    let mut buf = AlignedBuf::take(locations.len() * BLOCK as usize);
    let present = fill_from_memory(&locations, &mut buf);
    // `read_verified` splits a run where its blocks are not adjacent.
    for (_, run) in device_runs(&locations[..present], |_, _| true) {
        let addrs = Vec::from_iter(locations[run.clone()].iter().filter_map(device_addr));
        if let Some(bad) = data.read_verified(&addrs, &mut buf[bytes_of(&run)])? {
            let block = offset / BLOCK + (run.start + bad) as u32;
            return Err(StoreError::BadBlock { key, block, device_block: addrs[bad].block });
        }
    }
    if present < locations.len() {
        return Err(StoreError::LostBlock { key, block: offset / BLOCK + present as u32 });
    }
    Ok(verified_payload(buf, &locations, offset, len))
}
