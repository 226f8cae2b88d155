//! Protocol data units and their framing (RFC 7143, section 11). Pure. Numbers are big-endian,
//! except for the digests.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use curve_types::crc32c;
use thiserror::Error;

pub const HEADER_LEN: usize = 48;
const DIGEST_LEN: usize = 4;
/// The longest data segment until another length is declared.
pub const SEGMENT_LEN_DEFAULT: u32 = 8192;
/// The task tag that names no task.
pub const NO_TAG: u32 = u32::MAX;
/// Flag: the last PDU of a sequence. In a login, the request to change the stage.
pub const FINAL: u8 = 0x80;
/// Flag: the text continues in the next PDU.
pub const CONTINUE: u8 = 0x40;

pub mod opcode {
    pub const NOP_OUT: u8 = 0x00;
    pub const COMMAND: u8 = 0x01;
    pub const TASK_MANAGEMENT: u8 = 0x02;
    pub const LOGIN: u8 = 0x03;
    pub const TEXT: u8 = 0x04;
    pub const DATA_OUT: u8 = 0x05;
    pub const LOGOUT: u8 = 0x06;
    /// Added to a request's opcode for that of its response.
    pub const RESPONSE: u8 = 0x20;
    pub const NOP_IN: u8 = 0x20;
    pub const DATA_IN: u8 = 0x25;
    pub const READY_TO_TRANSFER: u8 = 0x31;
    pub const REJECT: u8 = 0x3f;
}

/// Offsets of 32-bit header fields. Their meaning depends on the opcode.
pub mod field {
    pub const TASK_TAG: usize = 16;
    pub const TRANSFER_TAG: usize = 20;
    pub const EXPECTED_LEN: usize = 20;
    pub const REFERENCED_TAG: usize = 20;
    pub const CMD_SN: usize = 24;
    pub const STAT_SN: usize = 24;
    pub const EXP_CMD_SN: usize = 28;
    pub const EXP_STAT_SN: usize = 28;
    pub const MAX_CMD_SN: usize = 32;
    pub const REFERENCED_CMD_SN: usize = 32;
    pub const DATA_SN: usize = 36;
    pub const LOGIN_STATUS: usize = 36;
    pub const BUFFER_OFFSET: usize = 40;
    pub const RESIDUAL: usize = 44;
    pub const DESIRED_LEN: usize = 44;
}

/// A protocol violation, which ends the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ProtocolError {
    #[error("data segment has {len} bytes, at most {max} were negotiated")]
    SegmentLength { len: u32, max: u32 },
    #[error("wrong {0} digest")]
    Digest(&'static str),
    #[error("{0}")]
    Violation(&'static str),
}

/// The basic header segment.
#[derive(Clone, Copy, Debug)]
pub struct Header(pub [u8; HEADER_LEN]);

impl Header {
    pub fn new(opcode: u8, flags: u8, tag: u32) -> Self {
        let mut header = Self([0; HEADER_LEN]);
        header.0[..2].copy_from_slice(&[opcode, flags]);
        header.with(field::TASK_TAG, tag)
    }

    /// The header of this request's response.
    pub fn response(&self, flags: u8) -> Self {
        Self::new(self.opcode() | opcode::RESPONSE, flags, self.tag())
    }

    pub fn opcode(&self) -> u8 {
        self.0[0] & 0x3f
    }

    pub fn is_immediate(&self) -> bool {
        self.0[0] & 0x40 != 0
    }

    pub fn flags(&self) -> u8 {
        self.0[1]
    }

    pub fn tag(&self) -> u32 {
        self.get(field::TASK_TAG)
    }

    /// In a login, the initiator's and the target's session ids.
    pub fn lun(&self) -> u64 {
        (&self.0[8..]).get_u64()
    }

    pub fn cdb(&self) -> [u8; 16] {
        *self.0.last_chunk().expect("the header is longer")
    }

    pub fn get(&self, field: usize) -> u32 {
        (&self.0[field..]).get_u32()
    }

    pub fn with(mut self, field: usize, value: u32) -> Self {
        self.0[field..field + 4].copy_from_slice(&value.to_be_bytes());
        self
    }

    pub fn with_lun(mut self, lun: u64) -> Self {
        self.0[8..16].copy_from_slice(&lun.to_be_bytes());
        self
    }

    /// Sets the response code, or the reason of a reject.
    pub fn with_code(mut self, code: u8) -> Self {
        self.0[2] = code;
        self
    }

    pub fn with_scsi_status(mut self, status: u8) -> Self {
        self.0[3] = status;
        self
    }
}

#[derive(Clone, Debug)]
pub struct Pdu {
    pub header: Header,
    pub data: Bytes,
}

/// How a connection's PDUs are encoded.
#[derive(Clone, Copy, Debug)]
pub struct Framing {
    pub header_digest: bool,
    pub data_digest: bool,
    /// The longest data segment that is accepted.
    pub receive_len_max: u32,
}

impl Framing {
    pub const LOGIN: Self =
        Self { header_digest: false, data_digest: false, receive_len_max: SEGMENT_LEN_DEFAULT };

    /// Takes one PDU from `buffer`, or reserves room for the rest of it. Additional header segments
    /// are skipped: no supported command has any.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Pdu>, ProtocolError> {
        let Some(header) = buffer.first_chunk().copied().map(Header) else { return Ok(None) };
        let len = header.get(4) & 0x00ff_ffff;
        if len > self.receive_len_max {
            return Err(ProtocolError::SegmentLength { len, max: self.receive_len_max });
        }
        let headers_end = HEADER_LEN + 4 * usize::from(header.0[4]);
        let data_start = headers_end + if self.header_digest { DIGEST_LEN } else { 0 };
        let data_end = data_start + len.next_multiple_of(4) as usize;
        let end = data_end + if self.data_digest && len > 0 { DIGEST_LEN } else { 0 };
        if buffer.len() >= data_start {
            verify("header", &buffer[..headers_end], &buffer[headers_end..data_start])?;
        }
        if buffer.len() < end {
            buffer.reserve(end - buffer.len());
            return Ok(None);
        }
        let whole = buffer.split_to(end).freeze();
        verify("data", &whole[data_start..data_end], &whole[data_end..])?;
        Ok(Some(Pdu { header, data: whole.slice(data_start..data_start + len as usize) }))
    }

    /// Appends the parts of a PDU without copying its data.
    pub fn encode(&self, Pdu { header, data }: Pdu, out: &mut VecDeque<Bytes>) {
        let mut head = header.with(4, data.len() as u32).0.to_vec();
        if self.header_digest {
            head.extend(crc32c(&[&head]).to_le_bytes());
        }
        let mut tail = vec![0; data.len().next_multiple_of(4) - data.len()];
        if self.data_digest && !data.is_empty() {
            tail.extend(crc32c(&[&data, &tail]).to_le_bytes());
        }
        out.extend([head.into(), data, tail.into()].into_iter().filter(|part| !part.is_empty()));
    }
}

fn verify(name: &'static str, bytes: &[u8], digest: &[u8]) -> Result<(), ProtocolError> {
    let is_valid = digest.is_empty() || digest == crc32c(&[bytes]).to_le_bytes();
    if is_valid { Ok(()) } else { Err(ProtocolError::Digest(name)) }
}
