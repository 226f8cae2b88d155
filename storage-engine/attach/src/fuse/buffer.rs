//! The buffers that requests are read into. A large request takes its buffer along, so that its
//! data is not copied.

use bytes::Bytes;
use parking_lot::Mutex;

use super::REQUEST_LEN_MAX;

/// Spare buffers that a process keeps, of about 1 MiB each.
const SPARE_MAX: usize = 16;

static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

pub struct RequestBuffer(Vec<u8>);

impl RequestBuffer {
    pub fn new() -> Self {
        let spare = SPARE.lock().pop();
        // Non-zero, so that the pages are faulted in. Otherwise a kill during the page fault, while
        // the kernel copies a request, would lose that request.
        Self(spare.unwrap_or_else(|| vec![1; REQUEST_LEN_MAX]))
    }

    pub fn space(&mut self) -> &mut [u8] {
        &mut self.0
    }

    /// The first `len` bytes. Memory budgets count only them, so the buffer must be nearly full
    /// to go along.
    pub fn take(&mut self, len: usize) -> Bytes {
        match len >= REQUEST_LEN_MAX / 8 * 7 {
            true => Bytes::from_owner(std::mem::replace(self, Self::new())).slice(..len),
            false => Bytes::copy_from_slice(&self.0[..len]),
        }
    }
}

impl AsRef<[u8]> for RequestBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for RequestBuffer {
    fn drop(&mut self) {
        let mut spare = SPARE.lock();
        if spare.len() < SPARE_MAX {
            spare.push(std::mem::take(&mut self.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_request_is_copied() {
        let mut buffer = RequestBuffer::new();
        let first = buffer.space().as_ptr();
        buffer.space().fill(7);
        assert_ne!(buffer.take(4096).as_ptr(), first);
        let long = buffer.take(1 << 20);
        buffer.space().fill(8);
        assert_eq!(long.as_ptr(), first);
        assert_eq!(long, vec![7; 1 << 20]);
    }
}
