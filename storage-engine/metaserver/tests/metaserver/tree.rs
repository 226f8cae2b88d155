//! What is done to files and directories has the outcome that Linux' own file systems have.

mod acl;
mod content;
mod copy;
mod delegation;
mod locks;
mod memory;
mod names;
mod partitions;
mod quota;
mod repair;
mod unnamed;
