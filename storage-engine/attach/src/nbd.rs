//! NBD over any `BlockDevice`: `server` listens on a Unix socket for qemu, nbdcopy and fio, and
//! `kernel` serves a `/dev/nbdN`. The protocol is in `protocol` and `negotiation` (pure), the
//! socket handling in `connection`.

mod command;
mod connection;
mod driver;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod kernel;
mod negotiation;
mod netlink;
mod protocol;
mod server;

pub use driver::NbdDriver;
pub use kernel::KernelNbd;
pub use protocol::NbdErrno;
pub use server::NbdServer;

#[cfg(test)]
mod tests;
