//! What all connections of a gateway share: memory for the data of commands, and login slots.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

/// Beyond this, commands get the status BUSY. Half of it is for the first command of each session.
const DATA_BYTES_MAX: usize = 1 << 30;
/// Enough for a host that logs in to every target at once. It cannot take all connections.
pub(crate) const LOGINS_PER_ADDRESS: usize = 256;
/// A refused login keeps its slot this long, which limits how fast passwords can be guessed.
pub(crate) const REFUSAL_PENALTY: Duration = Duration::from_secs(1);

/// Memory for the data of commands, in bytes. Clones share it.
#[derive(Clone)]
pub struct Memory {
    total: usize,
    free: Arc<AtomicUsize>,
}

impl Default for Memory {
    fn default() -> Self {
        Self::of(DATA_BYTES_MAX)
    }
}

impl Memory {
    pub(crate) fn of(bytes: usize) -> Self {
        Self { total: bytes, free: Arc::new(bytes.into()) }
    }
}

/// One session's use of the memory.
pub(crate) struct Share {
    memory: Memory,
    held: Arc<AtomicUsize>,
}

impl Share {
    pub fn of(memory: Memory) -> Self {
        Self { memory, held: Arc::default() }
    }

    /// A session that holds nothing may take any free memory. Otherwise its limit shrinks as the
    /// memory fills, so sessions that stall cannot starve the others.
    pub fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let (Memory { total, free }, held) = (&self.memory, self.held.load(Relaxed));
        let take = |free: usize| {
            let left = free.checked_sub(bytes)?;
            (held == 0 || bytes == 0 || held + bytes <= left.saturating_sub(total / 2) / 2)
                .then_some(left)
        };
        free.try_update(Relaxed, Relaxed, take).ok()?;
        self.held.fetch_add(bytes, Relaxed);
        Some(Reservation { bytes, free: free.clone(), held: self.held.clone() })
    }
}

pub(crate) struct Reservation {
    bytes: usize,
    free: Arc<AtomicUsize>,
    held: Arc<AtomicUsize>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.held.fetch_sub(self.bytes, Relaxed);
        self.free.fetch_add(self.bytes, Relaxed);
    }
}

struct Reserved {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Reservation {
    /// Returns `data`, whose last part to be dropped ends the reservation.
    pub fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(Reserved { data, _reservation: self })
    }
}

/// The connections that have not logged in yet, counted by their address.
#[derive(Default)]
pub(crate) struct Logins(HashMap<IpAddr, Weak<()>>);

/// One connection's login.
pub(crate) struct LoginSlot {
    _count: Arc<()>,
}

impl Logins {
    pub fn begin(&mut self, address: IpAddr) -> Option<LoginSlot> {
        self.0.retain(|_, count| count.strong_count() > 0);
        let count = self.0.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(address, Arc::downgrade(&count));
        (Arc::strong_count(&count) <= LOGINS_PER_ADDRESS).then_some(LoginSlot { _count: count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scsi::TRANSFER_LEN_MAX;

    #[test]
    fn a_hundred_stalled_sessions_leave_memory_for_another() {
        let (memory, len) = (Memory::default(), TRANSFER_LEN_MAX as usize);
        let stall = |_| {
            let share = Share::of(memory.clone());
            Vec::from_iter(std::iter::from_fn(|| share.reserve(len)))
        };
        let stalled = Vec::from_iter((0..101).map(stall));
        assert!(stalled[0].len() >= 32, "the default queue of Linux must fit");
        assert_eq!(stalled[100].len(), 1);
        drop(stalled);
        assert_eq!(memory.free.load(Relaxed), DATA_BYTES_MAX);
    }
}
