//! Fuzzes the NBD server with one client's bytes, during or after the handshake. The backing device
//! asserts that requests are in bounds.

use std::sync::Arc;

use crate::device::Zeroes;

/// The client flags and `NBD_OPT_EXPORT_NAME`, which enters the transmission phase directly.
const HANDSHAKE: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0";

/// The first byte selects whether the handshake is fuzzed too, and whether the export is read-only.
pub fn nbd(data: &[u8]) {
    let Some((first, rest)) = data.split_first() else { return };
    let handshake = if first % 2 == 0 { HANDSHAKE } else { &[] };
    let sent = [handshake, rest].concat();
    curve_attach::nbd::fuzzing::session(Arc::new(Zeroes), first & 2 != 0, &sent);
}
