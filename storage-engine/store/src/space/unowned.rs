//! Finds the blocks of a range whose overwrite would free nothing.

use curve_types::ChunkKey;

use super::{BLOCK, Space, check_range};
use crate::StoreError;
use crate::map::chunk::Location;
use crate::map::chunk_map::PageKey;

/// Numbers of blocks that take additional space when they are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UnownedBlocks {
    pub holes: u64,
    /// Blocks that a snapshot or clone keeps.
    pub shared: u64,
}

impl Space {
    pub fn unowned_blocks(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<UnownedBlocks, StoreError> {
        let indexes = offset / BLOCK..check_range(offset, len.into())?.div_ceil(BLOCK);
        self.load(key)?;
        let tables = self.tables.read();
        let Some(chunk) = tables.chunks.get(key)? else {
            return Ok(UnownedBlocks { holes: indexes.len() as u64, shared: 0 });
        };
        let is_page_shared = tables.chunks.page(PageKey::of(key)).is_some_and(|it| it.owners() > 1);
        let (opened, mut unowned) = (chunk.open()?, UnownedBlocks::default());
        self.data.pages.ledger.with(|ledger| {
            let is_table_shared = is_page_shared || ledger.is_table_shared(chunk.table().id());
            for index in indexes.map(|index| index as u16) {
                let location = opened.location(index);
                let is_shared = match location {
                    Location::Device(addr) => is_table_shared || ledger.is_block_shared(addr.block),
                    // Without an address, an overlay block counts as used once for each table.
                    Location::Memory(_) => (chunk.in_memory(index).and_then(|it| it.disk_addr))
                        .is_some_and(|addr| ledger.is_block_shared(addr.block)),
                    Location::Hole | Location::Lost(_) => false,
                };
                unowned.holes += u64::from(location == Location::Hole);
                unowned.shared += u64::from(is_shared);
            }
        });
        Ok(unowned)
    }
}
