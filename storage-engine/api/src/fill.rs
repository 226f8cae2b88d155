//! How full a chunkserver's device is, and which writes may use its reserve. The MDS and the
//! chunkservers share these thresholds. Nothing here is logged or stored.

use bytes::{Bytes, BytesMut};

use crate::proto::DeviceFill;

/// The byte of a write's header that carries its `ReserveAccess`. Earlier releases ignore it.
const ACCESS_AT: usize = 1;
/// On a small device, 2 % would hold only a few writes.
const SMALL_DEVICE_RESERVE_MAX: u64 = 64 << 20;

/// The bytes at the end of a device's capacity that ordinary writes cannot use. Always below 5 %,
/// because pools count on the other 95 %.
pub fn reserve(capacity: u64) -> u64 {
    (capacity / 50).max((capacity / 21).min(SMALL_DEVICE_RESERVE_MAX))
}

impl DeviceFill {
    /// The highest usage in bytes that still has this fill.
    pub fn limit(self, capacity: u64) -> u64 {
        let reserve = reserve(capacity);
        match self {
            Self::Room => capacity - reserve,
            Self::Full => capacity - reserve / 16 * 3,
            Self::ReserveLow => capacity,
            // Writes in flight can exceed the capacity a little, which must not stop overwrites.
            Self::ReserveEmpty => capacity.saturating_add(reserve / 4),
            Self::Overfull => u64::MAX,
        }
    }

    /// A capacity of 0 means unknown, not full.
    pub fn of(capacity: u64, used: u64) -> Self {
        let mut fills = [Self::Room, Self::Full, Self::ReserveLow, Self::ReserveEmpty].into_iter();
        fills.find(|fill| capacity == 0 || used <= fill.limit(capacity)).unwrap_or(Self::Overfull)
    }
}

/// Why a write of a kernel device, which cannot be failed safely, may use the reserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReserveAccess {
    /// It is small enough to be a file system's journal or metadata.
    pub is_small: bool,
    /// It has waited long for space, and its program may hold locks that a cleanup needs.
    pub is_overdue: bool,
}

impl ReserveAccess {
    /// Sets this access in the encoded header of a command.
    pub fn mark(self, header: Bytes) -> Bytes {
        let flags = u8::from(self.is_small) | u8::from(self.is_overdue) << 1;
        if header.get(ACCESS_AT).is_none_or(|found| *found == flags) {
            return header;
        }
        let mut marked = BytesMut::from(&header[..]);
        marked[ACCESS_AT] = flags;
        marked.freeze()
    }

    /// Returns the access in a header, and the header without it, which is the one to log.
    pub fn take(header: Bytes) -> (Self, Bytes) {
        let flags = header.get(ACCESS_AT).copied().unwrap_or(0);
        let access = Self { is_small: flags & 1 != 0, is_overdue: flags & 2 != 0 };
        (access, Self::default().mark(header))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_never_takes_the_capacity_of_a_pool() {
        for capacity in [40 << 20, 353 << 20, 2 << 30, 16 << 40] {
            let fill = |percent: u64| DeviceFill::of(capacity, capacity / 100 * percent);
            let expected = [DeviceFill::Room, DeviceFill::Full, DeviceFill::ReserveLow];
            assert_eq!([95, 99, 100].map(fill), expected, "{capacity}");
            assert_eq!(DeviceFill::of(capacity, capacity + 1), DeviceFill::ReserveEmpty);
            assert_eq!(fill(102), DeviceFill::Overfull);
        }
        assert_eq!(DeviceFill::of(0, 1), DeviceFill::Room);
    }

    #[test]
    fn the_access_is_in_the_second_byte_and_is_not_logged() {
        let header = Bytes::from_static(&[1, 0, 0, 0]);
        for (is_small, is_overdue, byte) in [(true, false, 1), (false, true, 2), (true, true, 3)] {
            let access = ReserveAccess { is_small, is_overdue };
            let marked = access.mark(header.clone());
            assert_eq!(marked[..], [1, byte, 0, 0]);
            assert_eq!(ReserveAccess::take(marked), (access, header.clone()));
        }
    }
}
