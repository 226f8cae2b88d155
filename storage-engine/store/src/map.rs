//! The copy-on-write map from chunks to device blocks. A `chunk_map` consists of pages, a page lists
//! chunks, and each `chunk` has a `table` of block addresses. Pages are stored as `blobs` and tables as
//! `images`; both share one `cache`. The `ledger` has the refcounts, and `alloc` the free blocks.

pub(crate) mod alloc;
pub(crate) mod blobs;
pub(crate) mod block_set;
pub(crate) mod budget;
mod cache;
pub(crate) mod chunk;
pub(crate) mod chunk_map;
mod counts;
pub(crate) mod images;
pub(crate) mod ledger;
pub(crate) mod table;
