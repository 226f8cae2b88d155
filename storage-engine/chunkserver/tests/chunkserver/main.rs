//! Integration tests of chunkservers.

mod start;
