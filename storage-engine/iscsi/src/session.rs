//! The full feature phase, as a state machine without IO. It takes PDUs and the results of work,
//! and yields work and PDUs.

mod discovery;
mod numbers;
mod transfer;

use std::collections::HashMap;

use bytes::Bytes;

pub use self::discovery::Discovery;
pub use self::numbers::Numbers;
use self::numbers::WINDOW;
use self::transfer::{Receiving, WRITES, expected_len};
use crate::limits::{Memory, Reservation, Share};
use crate::login::Parameters;
use crate::pdu::ProtocolError::{self, Violation};
use crate::pdu::{FINAL, Header, NO_TAG, Pdu, field, opcode};
use crate::scsi::{Cdb, Reply, Sense, TRANSFER_LEN_MAX};

/// Immediate requests are not bound by the window, so they need a limit of their own.
const OUTSTANDING_MAX: usize = WINDOW as usize + 16;

/// The SCSI status on which an initiator sends the command again later.
const BUSY: u8 = 0x08;

const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;
const TASK_REASSIGN: u8 = 8;

const FUNCTION_COMPLETE: u8 = 0;
const NO_SUCH_TASK: u8 = 1;
const NO_SUCH_LUN: u8 = 2;
const REASSIGNMENT_NOT_SUPPORTED: u8 = 4;
const FUNCTION_NOT_SUPPORTED: u8 = 5;

/// A logout reason, and also the response that refuses it.
const CONNECTION_RECOVERY: u8 = 2;
const REJECT_NOT_SUPPORTED: u8 = 5;

/// Work for the logical unit, to be started in order.
pub enum Work {
    /// A SCSI command with all of its write data, and the count of resets when it arrived.
    Command { pdu: Pdu, resets: u64 },
    /// `response` is due once all earlier commands have ended. A write that the volume has begun
    /// cannot be recalled, and must not take effect after its abort was confirmed.
    Drain { response: Header, reset: bool },
}

pub enum Done {
    Command(Header, Result<Reply, Sense>),
    Drain { response: Header },
}

enum Task {
    Receiving(Receiving),
    Running,
    /// Still running, but gets no response.
    Aborted,
}

pub struct Session {
    parameters: Parameters,
    numbers: Numbers,
    discovery: Discovery,
    is_discovery: bool,
    tasks: HashMap<u32, Task>,
    memory: Share,
    /// For the data of each task.
    reservations: HashMap<u32, Reservation>,
    drains: usize,
    last_transfer_tag: u32,
    /// The transfer tag of the ping that the initiator has not answered yet.
    ping: Option<u32>,
    is_logging_out: bool,
    output: Vec<Pdu>,
}

impl Session {
    pub fn new(
        parameters: Parameters,
        numbers: Numbers,
        discovery: Discovery,
        is_discovery: bool,
        memory: Memory,
    ) -> Self {
        Self {
            parameters,
            numbers,
            discovery,
            is_discovery,
            tasks: HashMap::new(),
            memory: Share::of(memory),
            reservations: HashMap::new(),
            drains: 0,
            last_transfer_tag: 0,
            ping: None,
            is_logging_out: false,
            output: Vec::new(),
        }
    }

    pub fn take_output(&mut self) -> impl Iterator<Item = Pdu> {
        self.output.drain(..)
    }

    pub fn is_logged_out(&self) -> bool {
        self.is_logging_out && self.drains == 0
    }

    /// Asks the initiator for a NOP-Out (section 11.19).
    pub fn ping(&mut self) {
        let tag = self.next_transfer_tag();
        let header = Header::new(opcode::NOP_IN, FINAL, NO_TAG).with(field::TRANSFER_TAG, tag);
        self.output.push(Pdu { header: self.numbers.stamp(header), data: Bytes::new() });
        self.ping = Some(tag);
    }

    /// True once for each ping.
    pub fn take_ping_answer(&mut self, header: &Header) -> bool {
        let answers = |tag: &mut u32| *tag == header.get(field::TRANSFER_TAG);
        header.opcode() == opcode::NOP_OUT && self.ping.take_if(answers).is_some()
    }

    /// `resets` counts those of the logical unit, by any session.
    pub fn on_pdu(&mut self, pdu: Pdu, resets: u64) -> Result<Option<Work>, ProtocolError> {
        let header = pdu.header;
        let is_numbered = header.opcode() <= opcode::LOGOUT
            && header.opcode() != opcode::DATA_OUT
            && !header.is_immediate();
        if self.is_logging_out || is_numbered && !self.numbers.accept(header.get(field::CMD_SN)) {
            return Ok(None);
        }
        if self.tasks.len() + self.drains > OUTSTANDING_MAX {
            return Err(Violation("too many immediate requests are outstanding"));
        }
        match header.opcode() {
            opcode::COMMAND if !self.is_discovery => return self.on_command(pdu, resets),
            opcode::DATA_OUT => return self.on_data(&pdu),
            opcode::TASK_MANAGEMENT if !self.is_discovery => return Ok(self.on_management(&header)),
            opcode::LOGOUT if header.flags() & !FINAL == CONNECTION_RECOVERY => {
                self.respond(header.response(FINAL).with_code(CONNECTION_RECOVERY), Bytes::new());
            }
            opcode::LOGOUT => {
                self.is_logging_out = true;
                return Ok(Some(self.drain(header.response(FINAL), false)));
            }
            opcode::NOP_OUT if header.tag() == NO_TAG => {}
            opcode::NOP_OUT => {
                let echo =
                    pdu.data.slice(..pdu.data.len().min(self.parameters.send_len_max as usize));
                self.respond(header.response(FINAL).with(field::TRANSFER_TAG, NO_TAG), echo);
            }
            opcode::TEXT => {
                let Pdu { header, data } = self.discovery.on_request(&pdu, &mut self.parameters)?;
                self.respond(header, data);
            }
            _ => {
                let reject = Header::new(opcode::REJECT, FINAL, NO_TAG);
                self.respond(reject.with_code(REJECT_NOT_SUPPORTED), header.0.to_vec().into());
            }
        }
        Ok(None)
    }

    pub fn on_done(&mut self, done: Done) {
        match done {
            Done::Command(command, mut result) => {
                // Read data occupies memory until it has been sent.
                if let (Some(reservation), Ok(Reply::Data(data))) =
                    (self.reservations.remove(&command.tag()), &mut result)
                {
                    *data = reservation.attach(std::mem::take(data));
                }
                if let Some(Task::Running) = self.tasks.remove(&command.tag()) {
                    self.complete(&command, result);
                }
            }
            Done::Drain { response } => {
                self.drains -= 1;
                self.respond(response, Bytes::new());
            }
        }
    }

    fn on_command(&mut self, pdu: Pdu, resets: u64) -> Result<Option<Work>, ProtocolError> {
        let (tag, len) = (pdu.header.tag(), expected_len(&pdu.header, WRITES));
        let Parameters { immediate_data, first_burst_len_max, .. } = self.parameters;
        let immediate_max = if immediate_data { len.min(first_burst_len_max) } else { 0 };
        if pdu.data.len() > immediate_max as usize {
            return Err(Violation("immediate data exceeds the negotiated or expected length"));
        }
        if self.tasks.contains_key(&tag) {
            return Err(Violation("a command reuses the tag of an active task"));
        }
        if len > TRANSFER_LEN_MAX {
            self.complete(&pdu.header, Err(Sense::INVALID_FIELD));
            return Ok(None);
        }
        // The expected length of a read does not bound what its command allocates.
        let bytes = len as usize + Cdb(pdu.header.cdb()).buffer_len();
        let Some(reservation) = self.memory.reserve(bytes) else {
            self.respond(pdu.header.response(FINAL).with_scsi_status(BUSY), Bytes::new());
            return Ok(None);
        };
        self.reservations.insert(tag, reservation);
        if pdu.data.len() == len as usize {
            self.tasks.insert(tag, Task::Running);
            return Ok(Some(Work::Command { pdu, resets }));
        }
        let receiving = Receiving::new(pdu.header, &pdu.data, self.next_transfer_tag(), resets);
        self.tasks.insert(tag, Task::Receiving(receiving));
        Ok(self.advance(tag))
    }

    fn next_transfer_tag(&mut self) -> u32 {
        self.last_transfer_tag = (self.last_transfer_tag + 1) % NO_TAG;
        self.last_transfer_tag
    }

    fn on_data(&mut self, pdu: &Pdu) -> Result<Option<Work>, ProtocolError> {
        let (tag, transfer_tag) = (pdu.header.tag(), pdu.header.get(field::TRANSFER_TAG));
        match self.tasks.get_mut(&tag) {
            _ if transfer_tag == NO_TAG => Err(Violation("write data was not solicited")),
            Some(Task::Receiving(task)) if task.transfer_tag == transfer_tag => {
                task.on_data(pdu)?;
                Ok(self.advance(tag))
            }
            // The task was aborted.
            _ => Ok(None),
        }
    }

    /// Solicits more write data, or starts the command.
    fn advance(&mut self, tag: u32) -> Option<Work> {
        let Some(Task::Receiving(task)) = self.tasks.get_mut(&tag) else { return None };
        if task.missing() > 0 {
            let header = self.numbers.stamp(task.solicit(self.parameters.burst_len_max)?);
            self.output.push(Pdu { header, data: Bytes::new() });
            return None;
        }
        let command = Pdu { header: task.command, data: task.data.split().freeze() };
        if task.is_corrupt {
            self.tasks.remove(&tag);
            self.reservations.remove(&tag);
            self.complete(&command.header, Err(Sense::PROTOCOL_CRC_ERROR));
            return None;
        }
        let resets = task.resets;
        self.tasks.insert(tag, Task::Running);
        Some(Work::Command { pdu: command, resets })
    }

    /// CLEAR ACA, TARGET COLD RESET and TASK REASSIGN are not supported.
    fn on_management(&mut self, header: &Header) -> Option<Work> {
        let (function, referenced) = (header.flags() & !FINAL, header.get(field::REFERENCED_TAG));
        let code = match function {
            ABORT_TASK..=LOGICAL_UNIT_RESET if header.lun() != 0 => NO_SUCH_LUN,
            ABORT_TASK if !self.tasks.contains_key(&referenced) => {
                // A command that was numbered but never sent counts as aborted (section 11.5.1).
                let number = header.get(field::REFERENCED_CMD_SN);
                let is_earlier = number.wrapping_sub(header.get(field::CMD_SN)).cast_signed() < 0;
                if is_earlier && self.numbers.accept(number) {
                    FUNCTION_COMPLETE
                } else {
                    NO_SUCH_TASK
                }
            }
            ABORT_TASK | ABORT_TASK_SET | CLEAR_TASK_SET..=TARGET_WARM_RESET => {
                if function != ABORT_TASK {
                    // An immediate request can overtake commands that it affects (section 4.2.3.3).
                    // Their numbers are consumed, so they are dropped when they arrive.
                    self.numbers.accept(header.get(field::CMD_SN).wrapping_sub(1));
                }
                self.tasks.retain(|tag, task| {
                    function == ABORT_TASK && *tag != referenced
                        || !matches!(std::mem::replace(task, Task::Aborted), Task::Receiving(_))
                });
                self.reservations.retain(|tag, _| self.tasks.contains_key(tag));
                return Some(self.drain(header.response(FINAL), function >= LOGICAL_UNIT_RESET));
            }
            TASK_REASSIGN => REASSIGNMENT_NOT_SUPPORTED,
            _ => FUNCTION_NOT_SUPPORTED,
        };
        self.respond(header.response(FINAL).with_code(code), Bytes::new());
        None
    }

    fn drain(&mut self, response: Header, reset: bool) -> Work {
        self.drains += 1;
        Work::Drain { response, reset }
    }

    fn complete(&mut self, command: &Header, result: Result<Reply, Sense>) {
        let mut pdus = transfer::complete(command, result, &self.parameters).into_iter();
        let Some(last) = pdus.next_back() else { return };
        self.output.extend(pdus.map(|pdu| Pdu { header: self.numbers.stamp(pdu.header), ..pdu }));
        self.respond(last.header, last.data);
    }

    fn respond(&mut self, header: Header, data: Bytes) {
        self.numbers.grant(self.tasks.len() + self.drains);
        self.output.push(Pdu { header: self.numbers.stamp_status(header), data });
    }
}
