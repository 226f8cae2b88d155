//! Integration tests of chunkservers.

mod copysets;
mod start;
mod whole_path;
