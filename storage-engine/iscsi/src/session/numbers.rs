//! Command and status sequence numbers (RFC 7143, section 4.2.2). They wrap around.

use crate::pdu::{Header, field};

/// Commands that an initiator may have outstanding; open-iscsi's default limit.
pub const WINDOW: u32 = 128;

#[derive(Clone, Copy, Debug)]
pub struct Numbers {
    next_status: u32,
    next_command: u32,
    /// How many command numbers, from `next_command` on, the initiator may use.
    credit: u32,
}

impl Numbers {
    pub fn new(next_command: u32, next_status: u32) -> Self {
        Self { next_status, next_command, credit: WINDOW }
    }

    /// Consumes a command number. False if it is outside the window. One TCP connection loses
    /// nothing, so a gap is a command that the initiator cancelled before sending it.
    pub fn accept(&mut self, number: u32) -> bool {
        let gap = number.wrapping_sub(self.next_command);
        if gap >= self.credit {
            return false;
        }
        self.credit -= gap + 1;
        self.next_command = number.wrapping_add(1);
        true
    }

    /// Reopens the window. Credit that was granted is never taken back.
    pub fn grant(&mut self, outstanding: usize) {
        self.credit = self.credit.max(WINDOW.saturating_sub(outstanding as u32));
    }

    pub fn stamp(&self, header: Header) -> Header {
        header
            .with(field::STAT_SN, self.next_status)
            .with(field::EXP_CMD_SN, self.next_command)
            .with(field::MAX_CMD_SN, self.next_command.wrapping_add(self.credit).wrapping_sub(1))
    }

    /// For a PDU that consumes a status number.
    pub fn stamp_status(&mut self, header: Header) -> Header {
        let stamped = self.stamp(header);
        self.next_status = self.next_status.wrapping_add(1);
        stamped
    }
}
