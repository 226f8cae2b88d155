//! How SCSI commands fail (SPC-4, section 4.5).

use curve_client::BlockError;

const MEDIUM_ERROR: u8 = 0x03;
const HARDWARE_ERROR: u8 = 0x04;
const ILLEGAL_REQUEST: u8 = 0x05;
const UNIT_ATTENTION: u8 = 0x06;
const DATA_PROTECT: u8 = 0x07;
const ABORTED_COMMAND: u8 = 0x0b;
const MISCOMPARE: u8 = 0x0e;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sense {
    key: u8,
    /// The additional sense code and its qualifier.
    code: u16,
    information: Option<u32>,
}

impl Sense {
    pub const NONE: Self = Self::new(0, 0);
    pub const INVALID_TRANSFER: Self = Self::new(ILLEGAL_REQUEST, 0x0e03);
    pub const PARAMETER_LIST_LENGTH: Self = Self::new(ILLEGAL_REQUEST, 0x1a00);
    pub const INVALID_OPCODE: Self = Self::new(ILLEGAL_REQUEST, 0x2000);
    pub const OUT_OF_RANGE: Self = Self::new(ILLEGAL_REQUEST, 0x2100);
    pub const INVALID_FIELD: Self = Self::new(ILLEGAL_REQUEST, 0x2400);
    pub const NO_SUCH_LUN: Self = Self::new(ILLEGAL_REQUEST, 0x2500);
    pub const INVALID_PARAMETER: Self = Self::new(ILLEGAL_REQUEST, 0x2600);
    pub const SAVING_NOT_SUPPORTED: Self = Self::new(ILLEGAL_REQUEST, 0x3900);
    pub const RESET: Self = Self::new(UNIT_ATTENTION, 0x2900);
    pub const CAPACITY_CHANGED: Self = Self::new(UNIT_ATTENTION, 0x2a09);
    pub const PROTOCOL_CRC_ERROR: Self = Self::new(ABORTED_COMMAND, 0x4705);
    const READ_ERROR: Self = Self::new(MEDIUM_ERROR, 0x1100);
    const INTERNAL_FAILURE: Self = Self::new(HARDWARE_ERROR, 0x4400);
    const WRITE_PROTECTED: Self = Self::new(DATA_PROTECT, 0x2700);
    const SPACE_ALLOCATION_FAILED: Self = Self::new(DATA_PROTECT, 0x2707);

    const fn new(key: u8, code: u16) -> Self {
        Self { key, code, information: None }
    }

    /// `offset` is that of the first differing byte.
    pub fn miscompare(offset: usize) -> Self {
        Self { information: Some(offset as u32), ..Self::new(MISCOMPARE, 0x1d00) }
    }

    /// The fixed format.
    pub fn encode(self) -> [u8; 18] {
        let mut out = [0; 18];
        out[0] = if self.information.is_some() { 0xf0 } else { 0x70 };
        out[2] = self.key;
        out[3..7].copy_from_slice(&self.information.unwrap_or(0).to_be_bytes());
        out[7] = 10;
        out[12..14].copy_from_slice(&self.code.to_be_bytes());
        out
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    Check(Sense),
    /// The session no longer has the volume. The connection closes without a status, so that the
    /// initiator logs in again and retries at the gateway that has it.
    Ended,
}

impl From<Sense> for Failure {
    fn from(sense: Sense) -> Self {
        Self::Check(sense)
    }
}

impl From<BlockError> for Failure {
    fn from(error: BlockError) -> Self {
        let failure = match error {
            BlockError::Fenced | BlockError::Deleted | BlockError::Closed => return Self::Ended,
            // A write that timed out could still land, so a new attachment must fence it.
            BlockError::Unavailable { .. } => Self::Ended,
            BlockError::NoSpace => Sense::SPACE_ALLOCATION_FAILED.into(),
            BlockError::OutOfRange { .. } => Sense::OUT_OF_RANGE.into(),
            BlockError::ReadOnly => Sense::WRITE_PROTECTED.into(),
            BlockError::Damaged => Sense::READ_ERROR.into(),
            BlockError::Refused { .. } => Sense::INTERNAL_FAILURE.into(),
        };
        tracing::warn!(%error, "SCSI command failed");
        failure
    }
}
