//! Integration tests of metaservers.

mod replicas;
mod tree;
