//! Reads and writes frames on a socket, without interpreting them.

use bytes::{Buf, Bytes, BytesMut};
use std::io;
use std::sync::Arc;

use curve_types::Payload;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::IN_FLIGHT_MAX;
use crate::frame::{Direction, Frame, HEADER_LEN, Header};

/// Small frames are gathered up to this many bytes per system call.
const GATHER_BYTES: usize = 128 << 10;
/// Bodies at least this long are written without being copied into the gather buffer.
const COPY_MAX: usize = 16 << 10;
const READ_BUFFER: usize = 64 << 10;
/// Buffer alignment for direct I/O.
const ALIGN: usize = 4096;
/// Shorter bodies are not worth a page of padding.
const ALIGNED_FROM: usize = 32 << 10;

/// A frame to be sent: its body in two parts, so that payloads are not copied.
pub(super) struct Outgoing {
    pub direction: Direction,
    pub kind: u16,
    pub request_id: u64,
    pub group: u32,
    pub head: Bytes,
    pub payload: Payload,
    /// A reply counts as in flight until it is written, which bounds the queue of a stalled writer.
    pub _permit: Option<OwnedSemaphorePermit>,
}

impl Outgoing {
    fn header(&self) -> [u8; HEADER_LEN] {
        Header {
            direction: self.direction,
            kind: self.kind,
            body_len: (self.head.len() + self.payload.len()) as u32,
            body_crc: self.payload.crc_with_prefix(&self.head),
            request_id: self.request_id,
            group: self.group,
            tenant: 0,
            deadline_ms: 0,
            trace_id: 0,
        }
        .encode()
    }
}

/// Writes queued frames until the queue closes or the socket fails. Each in-flight request of the
/// connection takes one permit of `in_flight`.
pub(super) async fn write_frames<W>(
    mut socket: W,
    mut queue: mpsc::Receiver<Outgoing>,
    in_flight: Arc<Semaphore>,
) where
    W: AsyncWrite + Unpin,
{
    let mut gather = BytesMut::with_capacity(GATHER_BYTES);
    while let Some(first) = queue.recv().await {
        // tokio runs this task as soon as a frame is queued, ahead of other ready tasks that are
        // about to queue more. Yield so that their frames share the system call.
        if in_flight.available_permits() + 1 < IN_FLIGHT_MAX {
            tokio::task::yield_now().await;
        }
        let mut next = Some(first);
        while let Some(frame) = next {
            gather.extend_from_slice(&frame.header());
            gather.extend_from_slice(&frame.head);
            if frame.payload.len() > COPY_MAX {
                if write_all(&mut socket, &mut gather, &frame.payload).await.is_err() {
                    return;
                }
            } else {
                gather.extend_from_slice(&frame.payload);
            }
            next = if gather.len() < GATHER_BYTES { queue.try_recv().ok() } else { None };
        }
        // TLS keeps what the socket did not take at once. For TCP, a flush does nothing.
        if write_all(&mut socket, &mut gather, &[]).await.is_err() || socket.flush().await.is_err()
        {
            return;
        }
    }
}

async fn write_all<W: AsyncWrite + Unpin>(
    socket: &mut W,
    gather: &mut BytesMut,
    payload: &[u8],
) -> io::Result<()> {
    let result = socket.write_all_buf(&mut Buf::chain(&gather[..], payload)).await;
    gather.clear();
    result
}

/// Allocates a body buffer. A long one ends on a page boundary: the payload is the tail of the
/// body, so a payload of whole blocks is aligned for direct I/O.
fn body_buffer(len: usize) -> BytesMut {
    if len < ALIGNED_FROM {
        return BytesMut::with_capacity(len);
    }
    let mut body = BytesMut::with_capacity(len + ALIGN);
    let end = body.as_ptr().addr() + len;
    let unused = end.next_multiple_of(ALIGN) - end;
    body.resize(unused, 0);
    body.advance(unused);
    body
}

/// Reads verified frames one after the other.
pub(super) struct FrameReader<R> {
    socket: BufReader<R>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(socket: R) -> Self {
        Self { socket: BufReader::with_capacity(READ_BUFFER, socket) }
    }

    /// The next frame; `Ok(None)` at a clean end. A corrupt frame is an `InvalidData` error.
    pub(super) async fn next(&mut self) -> io::Result<Option<Frame>> {
        let mut raw = [0; HEADER_LEN];
        match self.socket.read_exact(&mut raw).await {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error),
        }
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let header = Header::decode(&raw).map_err(invalid)?;
        // The body gets an allocation of its own: it may live on in a log cache, and must not pin
        // a shared read buffer there.
        let len = header.body_len as usize;
        let mut body = body_buffer(len);
        while body.len() < len {
            let missing = (len - body.len()) as u64;
            if (&mut self.socket).take(missing).read_buf(&mut body).await? == 0 {
                return Ok(None);
            }
        }
        let sums = header.verify_body(&body).map_err(invalid)?;
        Ok(Some(Frame { header, body: body.freeze(), sums }))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Poll};

    use super::*;

    /// Counts the system calls that a socket would have cost.
    struct Counted(Arc<AtomicUsize>);

    impl AsyncWrite for Counted {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Ok(buf.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn ready_replies_share_one_write() {
        let (writes, in_flight) = (Arc::default(), Arc::new(Semaphore::new(IN_FLIGHT_MAX)));
        in_flight.forget_permits(8);
        let (queue, frames) = mpsc::channel(IN_FLIGHT_MAX);
        let writer = write_frames(Counted(Arc::clone(&writes)), frames, in_flight);
        let writer = tokio::spawn(writer);
        let answers = async move {
            for request_id in 0..8 {
                let queue = queue.clone();
                tokio::spawn(async move {
                    let (direction, kind, group) = (Direction::Reply, 1, 2);
                    let (head, payload) = (Bytes::from_static(b"head"), Bytes::new().into());
                    let frame = Outgoing {
                        direction,
                        kind,
                        request_id,
                        group,
                        head,
                        payload,
                        _permit: None,
                    };
                    assert!(queue.try_send(frame).is_ok());
                });
            }
        };
        // Spawn from a runtime task, as a connection's reader does.
        tokio::spawn(answers).await.expect("no panic");
        writer.await.expect("no panic");
        assert_eq!(writes.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_long_body_ends_on_a_page_boundary() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (queue, frames) = mpsc::channel(IN_FLIGHT_MAX);
        let writer =
            tokio::spawn(write_frames(near, frames, Arc::new(Semaphore::new(IN_FLIGHT_MAX))));
        let mut reader = FrameReader::new(far);
        for len in [1, 100, ALIGNED_FROM - 7, ALIGNED_FROM - 6, (1 << 20) + 1] {
            let payload = Bytes::from(vec![7; len]).into();
            let head = Bytes::from_static(b"header");
            let (direction, kind, request_id, group) = (Direction::Request, 1, 2, 3);
            let frame =
                Outgoing { direction, kind, request_id, group, head, payload, _permit: None };
            assert!(queue.try_send(frame).is_ok());
            let body = reader.next().await.expect("a frame").expect("no end").body;
            assert_eq!((body.len(), &body[..6]), (len + 6, b"header".as_slice()));
            assert!(body[6..].iter().all(|byte| *byte == 7));
            let end = body.as_ptr().addr() + body.len();
            assert!(body.len() < ALIGNED_FROM || end.is_multiple_of(ALIGN));
        }
        drop(queue);
        writer.await.expect("no panic");
    }
}
