//! The data phases of one SCSI command: soliciting write data, and returning data and status.

use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};

use crate::login::Parameters;
use crate::pdu::{FINAL, Header, NO_TAG, Pdu, ProtocolError, field, opcode};
use crate::scsi::{Reply, Sense};

pub const READS: u8 = 0x40;
pub const WRITES: u8 = 0x20;
const OVERFLOW: u8 = 0x04;
const UNDERFLOW: u8 = 0x02;
const HAS_STATUS: u8 = 0x01;

const CHECK_CONDITION: u8 = 0x02;

/// The length of the initiator's buffer for `direction`.
pub fn expected_len(command: &Header, direction: u8) -> u32 {
    if command.flags() & direction != 0 { command.get(field::EXPECTED_LEN) } else { 0 }
}

/// A command whose write data is incomplete.
pub struct Receiving {
    pub command: Header,
    pub data: BytesMut,
    /// The count of the logical unit's resets when the command arrived.
    pub resets: u64,
    /// Tells this command's data from that of an aborted one with the same task tag.
    pub transfer_tag: u32,
    /// A wrong sequence number counts as a digest error (RFC 7143, section 7.9).
    pub is_corrupt: bool,
    bursts: u32,
    burst_end: u32,
    next_data_sn: u32,
}

impl Receiving {
    pub fn new(command: Header, immediate: &[u8], transfer_tag: u32, resets: u64) -> Self {
        let mut data = BytesMut::with_capacity(expected_len(&command, WRITES) as usize);
        data.extend_from_slice(immediate);
        let burst_end = data.len() as u32;
        Self {
            command,
            data,
            resets,
            transfer_tag,
            is_corrupt: false,
            bursts: 0,
            burst_end,
            next_data_sn: 0,
        }
    }

    pub fn missing(&self) -> u32 {
        expected_len(&self.command, WRITES) - self.data.len() as u32
    }

    /// The request for the next burst, unless one is in progress.
    pub fn solicit(&mut self, burst_len_max: u32) -> Option<Header> {
        let (offset, len) = (self.data.len() as u32, self.missing().min(burst_len_max));
        if offset < self.burst_end {
            return None;
        }
        let header = Header::new(opcode::READY_TO_TRANSFER, FINAL, self.command.tag())
            .with_lun(self.command.lun())
            .with(field::TRANSFER_TAG, self.transfer_tag)
            .with(field::DATA_SN, self.bursts)
            .with(field::BUFFER_OFFSET, offset)
            .with(field::DESIRED_LEN, len);
        (self.bursts, self.burst_end, self.next_data_sn) = (self.bursts + 1, offset + len, 0);
        Some(header)
    }

    pub fn on_data(&mut self, Pdu { header, data }: &Pdu) -> Result<(), ProtocolError> {
        let (offset, end) = (self.data.len() as u32, (self.data.len() + data.len()) as u32);
        let is_next = header.get(field::BUFFER_OFFSET) == offset;
        if !is_next || end > self.burst_end || header.flags() & FINAL != 0 && end < self.burst_end {
            return Err(ProtocolError::Violation("write data differs from the solicited range"));
        }
        self.is_corrupt |= header.get(field::DATA_SN) != self.next_data_sn;
        self.next_data_sn = self.next_data_sn.wrapping_add(1);
        self.data.extend_from_slice(data);
        Ok(())
    }
}

/// The PDUs that complete a command. The last one has the status.
pub fn complete(
    command: &Header,
    result: Result<Reply, Sense>,
    parameters: &Parameters,
) -> Vec<Pdu> {
    let (status, sense) = match &result {
        Ok(_) => (0, Bytes::new()),
        Err(sense) => {
            let sense = sense.encode();
            (CHECK_CONDITION, [&(sense.len() as u16).to_be_bytes()[..], &sense].concat().into())
        }
    };
    let (needed, expected, mut data) = match result {
        Ok(Reply::Data(data)) => (data.len() as u32, expected_len(command, READS), data),
        Ok(Reply::Consumed(len)) if len > 0 => (len, expected_len(command, WRITES), Bytes::new()),
        _ => (0, command.get(field::EXPECTED_LEN), Bytes::new()),
    };
    data.truncate(expected as usize);
    let residual = match needed.cmp(&expected) {
        Ordering::Less => UNDERFLOW,
        Ordering::Equal => 0,
        Ordering::Greater => OVERFLOW,
    };
    let mut pdus = data_in(command.tag(), data, parameters, HAS_STATUS | residual);
    let Pdu { header, data } =
        pdus.pop().unwrap_or(Pdu { header: command.response(FINAL | residual), data: sense });
    let header = header.with_scsi_status(status).with(field::RESIDUAL, needed.abs_diff(expected));
    pdus.push(Pdu { header, data });
    pdus
}

fn data_in(tag: u32, mut rest: Bytes, parameters: &Parameters, last_flags: u8) -> Vec<Pdu> {
    let (mut pdus, mut offset) = (Vec::new(), 0);
    while !rest.is_empty() {
        let burst_left = parameters.burst_len_max - offset % parameters.burst_len_max;
        let len = burst_left.min(parameters.send_len_max).min(rest.len() as u32);
        let data = rest.split_to(len as usize);
        let flags = match rest.is_empty() {
            true => FINAL | last_flags,
            false if len == burst_left => FINAL,
            false => 0,
        };
        let header = Header::new(opcode::DATA_IN, flags, tag)
            .with(field::TRANSFER_TAG, NO_TAG)
            .with(field::DATA_SN, pdus.len() as u32)
            .with(field::BUFFER_OFFSET, offset);
        pdus.push(Pdu { header, data });
        offset += len;
    }
    pdus
}
