//! An iSCSI target (RFC 7143) for volumes. Each volume is a target with one logical unit, because
//! iSCSI can redirect only whole targets. A session has one connection and error recovery level 0.
//!
//! `server` accepts connections and `connection` does their IO. `login` and `session` are the
//! protocol's two phases, as state machines over `pdu`s. `scsi` executes commands on a `lun`.
//! `gateway` decides which of several gateways serves a volume.

mod access;
mod connection;
mod gateway;
mod limits;
mod login;
mod lun;
mod pdu;
mod scsi;
mod server;
mod session;
mod text;

pub use access::{Access, Authentication};
pub use connection::ConnectionError;
pub use gateway::Gateway;
pub use limits::Memory;
pub use lun::Lun;
pub use server::{Route, Server, Targets};

#[cfg(test)]
mod tests;
