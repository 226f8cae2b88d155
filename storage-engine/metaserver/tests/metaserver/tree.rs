//! File and directory operations behave as on Linux's own file systems.

mod acl;
mod content;
mod copy;
mod delegation;
mod free_blocks;
mod growth;
mod imported;
mod inline;
mod locks;
mod memory;
mod names;
mod orphans;
mod partitions;
mod policies;
mod quota;
mod repair;
