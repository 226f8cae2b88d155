//! Snapshot transfer: a head, the state blob in pieces, the chunk parts, and a finish that is
//! acknowledged once the snapshot is installed. Each transfer has a dedicated connection, a few
//! parts in flight and a sender-side rate limit. A receiver that has state reports its applied
//! index and gets an incremental snapshot. The receiver keeps what an interrupted transfer has
//! delivered, and the next transfer sends only what is missing or has changed since.

mod incoming;
mod receive;
mod send;

use std::time::Duration;

use bytes::Bytes;
use curve_wire::rpc::Replier;

pub(crate) use self::receive::{Receiver, Target};
pub(crate) use self::send::Sender;
use crate::codec::message::Refusal;

/// Parts in flight: enough to keep a link and a disk busy at once, and 4 MiB at most in memory.
const PARTS_IN_FLIGHT: usize = 4;
/// Either side aborts a transfer after this much silence. It is long because a part may wait for
/// a checkpoint on the receiver.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The wait for the reply to the finish. An install takes time in proportion to the changes, and a
/// broken connection ends the wait earlier.
const INSTALL_MAX: Duration = Duration::from_secs(1800);

pub(crate) fn refuse(replier: Replier, refusal: Refusal) {
    replier.reply(refusal.encode(), Bytes::new());
}
