//! The buffered halves of a connection. Every method is cancel-safe.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::{Buf, Bytes, BytesMut};
use curve_wire::net::{ReadHalf, WriteHalf};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::ConnectionError;
use crate::pdu::{Framing, HEADER_LEN, Pdu};

/// One system call reads many small commands.
const READ_BUFFER: usize = 128 << 10;
/// Parts per system call; the kernel takes 1,024.
const PARTS_PER_WRITE: usize = 256;
/// No request is read while this many bytes are unsent.
const BACKLOG_MAX: usize = 8 << 20;

pub struct Receiver {
    half: ReadHalf,
    buffer: BytesMut,
    pub framing: Framing,
}

impl Receiver {
    pub fn new(half: ReadHalf) -> Self {
        Self { half, buffer: BytesMut::new(), framing: Framing::LOGIN }
    }

    /// `None` once the initiator has closed the connection.
    pub async fn next(&mut self) -> Result<Option<Pdu>, ConnectionError> {
        loop {
            if let Some(pdu) = self.framing.decode(&mut self.buffer)? {
                return Ok(Some(pdu));
            }
            if self.buffer.capacity() < HEADER_LEN {
                self.buffer.reserve(READ_BUFFER);
            }
            match self.half.read_buf(&mut self.buffer).await {
                Ok(0) => return Ok(None),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(ConnectionError::Read(error)),
            }
        }
    }
}

pub struct Sender {
    half: WriteHalf,
    parts: VecDeque<Bytes>,
    backlog: usize,
    pub framing: Framing,
}

impl Sender {
    pub fn new(half: WriteHalf) -> Self {
        Self { half, parts: VecDeque::new(), backlog: 0, framing: Framing::LOGIN }
    }

    pub fn is_empty(&self) -> bool {
        self.backlog == 0
    }

    pub fn is_full(&self) -> bool {
        self.backlog >= BACKLOG_MAX
    }

    pub fn push(&mut self, pdu: Pdu) {
        let before = self.parts.len();
        self.framing.encode(pdu, &mut self.parts);
        self.backlog += self.parts.range(before..).map(Bytes::len).sum::<usize>();
    }

    pub async fn send(&mut self, pdu: Pdu) -> Result<(), ConnectionError> {
        self.push(pdu);
        while !self.is_empty() {
            self.write_some().await?;
        }
        Ok(())
    }

    pub async fn write_some(&mut self) -> Result<(), ConnectionError> {
        let slices: Vec<_> =
            self.parts.iter().take(PARTS_PER_WRITE).map(|part| IoSlice::new(part)).collect();
        let mut written =
            self.half.write_vectored(&slices).await.map_err(ConnectionError::Write)?;
        if written == 0 {
            return Err(ConnectionError::Write(io::ErrorKind::WriteZero.into()));
        }
        self.backlog -= written;
        while let Some(part) = self.parts.pop_front_if(|part| part.len() <= written) {
            written -= part.len();
        }
        if let Some(part) = self.parts.front_mut() {
            part.advance(written);
        }
        Ok(())
    }
}
