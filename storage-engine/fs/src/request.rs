//! Identifies the kernel request that an operation serves. After a crash the kernel resends its
//! unanswered requests, and the id lets the next process execute each of them only once.

/// Mount numbers within one attachment wrap around at this value.
pub const MOUNTS_MAX: u16 = 1 << 15;

/// The low bits of a request id are the kernel's request number. The mount number follows, and the
/// top bit is reserved for the ids of write batches (see `spool`).
const REQUEST_BITS: u32 = 48;

#[derive(Clone, Copy)]
pub struct Request {
    /// See [`request_id`]; 0 for [`Request::INTERNAL`].
    pub id: u64,
    /// The kernel resent the request, so a previous process may have executed it.
    pub is_resent: bool,
    /// The mount has the `writeback` option.
    pub is_write_back: bool,
    /// The kernel writes back mapped pages, which cannot be refused any more.
    pub is_from_page_cache: bool,
    /// The id of the calling thread; 0 if it is in another PID namespace.
    pub thread: u32,
}

impl Request {
    /// Work that no kernel asked for. It is never resent, never written back asynchronously, and
    /// its replies are not cached.
    pub const INTERNAL: Self = Self {
        id: 0,
        is_resent: false,
        is_write_back: false,
        is_from_page_cache: false,
        thread: 0,
    };

    pub fn is_internal(self) -> bool {
        self.id == 0
    }

    /// The id, unless the request is internal.
    pub fn kernel_id(self) -> Option<u64> {
        (!self.is_internal()).then_some(self.id)
    }

    pub fn mount(self) -> u16 {
        mount_of(self.id)
    }
}

/// An id that is unique among all mounts of an attachment.
pub fn request_id(mount: u16, number: u64) -> u64 {
    u64::from(mount % MOUNTS_MAX) << REQUEST_BITS | number & ((1 << REQUEST_BITS) - 1)
}

/// The handle through which a mount locks its root directory. No kernel counts this far.
pub fn root_handle(mount: u16) -> u64 {
    request_id(mount, u64::MAX)
}

/// The mount of a request id or a file handle. A handle is the id of the request that opened it.
pub fn mount_of(id: u64) -> u16 {
    (id >> REQUEST_BITS) as u16
}
