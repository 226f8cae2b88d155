//! The checksums of a block as its object and both caches store them, and reads through the caches.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{VolumeId, crc32c};
use xxhash_rust::xxh3::xxh3_64;

use crate::{BucketMetrics, DiskCache};

/// Bytes per checksum, and therefore the granularity of reads.
pub const UNIT: usize = 64 << 10;
pub const CHECKSUM: usize = size_of::<u32>();

/// A byte range of a block, and the checksum units that cover it.
pub struct Part {
    pub block: u64,
    pub bytes: Range<usize>,
    pub units: Range<usize>,
}

impl Part {
    pub fn new(block: u64, offset: u32, len: u32) -> Self {
        let bytes = offset as usize..(offset + len) as usize;
        let units = bytes.start / UNIT..bytes.end.div_ceil(UNIT);
        Self { block, bytes, units }
    }

    /// The byte range of those units in the object.
    pub fn object_range(&self) -> Range<u64> {
        let place = |unit: usize| (unit * (UNIT + CHECKSUM)) as u64;
        place(self.units.start)..place(self.units.end)
    }

    /// Its bytes in the data of those units.
    pub fn within_units(&self) -> Range<usize> {
        let start = self.units.start * UNIT;
        self.bytes.start - start..self.bytes.end - start
    }
}

/// Converts sealed units to the form in the disk cache, or back: XORs each checksum with a hash of
/// its unit. A power loss can leave a hole inside a cached unit, and the CRC is blind to that if the
/// missing bytes end in a CRC of their own.
pub fn toggle_hashes(sealed: &mut [u8]) {
    for unit in sealed.chunks_mut(UNIT + CHECKSUM) {
        let Some((data, checksum)) = unit.split_last_chunk_mut::<CHECKSUM>() else { continue };
        *checksum = (u32::from_le_bytes(*checksum) ^ xxh3_64(data) as u32).to_le_bytes();
    }
}

/// The id in the checksums of some blocks, and in their names in the disk cache.
#[derive(Clone, Copy)]
pub struct Seal(pub VolumeId);

impl Seal {
    /// Includes the position, so that data of another block or file system is detected. Never 0, so
    /// that a hole in a cached object does not verify.
    fn checksum(self, block: u64, unit: usize, data: &[u8]) -> [u8; CHECKSUM] {
        let [block, unit] = [block, unit as u64].map(u64::to_le_bytes);
        crc32c(&[&self.0.to_bytes(), &block, &unit, data]).max(1).to_le_bytes()
    }

    /// The units of a block from number `first` on, each followed by its checksum.
    pub fn units(self, block: u64, first: usize, data: &Bytes) -> impl Iterator<Item = Bytes> {
        data.chunks(UNIT).zip(first..).flat_map(move |(unit, number)| {
            [data.slice_ref(unit), Bytes::copy_from_slice(&self.checksum(block, number, unit))]
        })
    }

    /// Verifies whole units and extracts the requested range. `None` if it is truncated or corrupt.
    pub fn open(self, part: &Part, sealed: &[u8]) -> Option<Bytes> {
        let (mut data, mut wanted) = (Vec::with_capacity(part.bytes.len()), part.within_units());
        for (unit, number) in sealed.chunks(UNIT + CHECKSUM).zip(part.units.start..) {
            let (unit, found) = unit.split_last_chunk::<CHECKSUM>()?;
            if *found != self.checksum(part.block, number, unit) {
                return None;
            }
            let [start, end] = [wanted.start, wanted.end].map(|at| at.min(unit.len()));
            data.extend_from_slice(&unit[start..end]);
            wanted = wanted.start - start..wanted.end - end;
        }
        wanted.is_empty().then(|| data.into())
    }

    /// Reads a part from the disk cache, from the shared cache or else by `download`, which returns
    /// its data and its sealed units. `shared` gets a range of the sealed block.
    pub async fn read<E, F: Future<Output = Option<Bytes>>>(
        self,
        part: &Part,
        (cache, metrics): (Option<&Arc<DiskCache>>, &BucketMetrics),
        shared: impl FnOnce(Range<u64>) -> F,
        download: impl Future<Output = Result<(Bytes, Bytes), E>>,
    ) -> Result<Bytes, E> {
        let fetch = async {
            if let Some(sealed) = shared(part.object_range()).await
                && let Some(data) = self.open(part, &sealed)
            {
                return Ok((data, sealed));
            }
            download.await
        };
        let Some(cache) = cache else { return Ok(fetch.await?.0) };
        let (id, len) = ((self.0, part.block), part.bytes.len() as u32);
        let found = cache.read(id, part.object_range()).await;
        let found = found.and_then(|sealed| self.open(part, &sealed));
        cache.record_lookup(found.is_some(), len);
        if let Some(data) = found {
            metrics.cache_hit_bytes.inc_by(len.into());
            return Ok(data);
        }
        metrics.cache_miss_bytes.inc_by(len.into());
        let (data, sealed) = fetch.await?;
        cache.insert(id, part.object_range().start, sealed).await;
        Ok(data)
    }
}
