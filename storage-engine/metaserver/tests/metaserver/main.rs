//! Integration tests of metaservers.

mod tree;
