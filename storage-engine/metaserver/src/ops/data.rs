//! Operations on file data. `content` maps byte ranges to blocks or to `inline` data, and
//! `fragmented` queues files for compaction. `blocks` and `free_blocks` allocate, count and reuse
//! block numbers. `cache_index` lists the blocks in the shared cache.

pub mod blocks;
pub mod cache_index;
pub mod content;
pub mod fragmented;
pub mod free_blocks;
pub mod inline;
