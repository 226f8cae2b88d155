//! Integration tests of the store, through its public interface.

mod backlog;
mod basics;
mod block_device;
mod chunks_model;
mod committed;
mod copies;
mod crash;
mod damage;
mod device;
mod fragments;
mod limits;
mod log_device;
mod pages;
mod payload;
mod planted;
mod prezero;
mod reads;
mod relocation;
mod relocation_steps;
mod repair;
mod reverted;
mod rig;
mod seeds;
mod split;
mod tables;
mod trim;
