//! A SCSI disk (SPC-4, SBC-3) over a block device. Knows nothing of iSCSI. `describe` has the
//! commands that report the disk's properties, and `medium` those that access its blocks.

mod describe;
mod medium;
mod provisioning;
mod sense;

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use curve_client::BlockDevice;
use curve_types::VolumeId;

pub use self::sense::{Failure, Sense};

/// The logical block size, which every initiator supports.
const SECTOR: u64 = 512;
/// The longest read or write, in bytes. Linux sends at most 4 MiB by default.
pub const TRANSFER_LEN_MAX: u32 = 4 << 20;
/// Limits in sectors, which keep a command well within an initiator's 30 s timeout.
const WRITE_SAME_MAX: u64 = (16 << 20) / SECTOR;
const UNMAP_MAX: u64 = (512 << 20) / SECTOR;
const UNMAP_DESCRIPTORS_MAX: usize = 256;
/// More sectors could span two blocks of the volume, which are not written atomically.
const COMPARE_AND_WRITE_MAX: u8 = 1;

const TEST_UNIT_READY: u8 = 0x00;
const REQUEST_SENSE: u8 = 0x03;
const READ_6: u8 = 0x08;
const WRITE_6: u8 = 0x0a;
const INQUIRY: u8 = 0x12;
const MODE_SENSE_6: u8 = 0x1a;
const START_STOP_UNIT: u8 = 0x1b;
const READ_CAPACITY_10: u8 = 0x25;
const READ_10: u8 = 0x28;
const WRITE_10: u8 = 0x2a;
const VERIFY_10: u8 = 0x2f;
const SYNCHRONIZE_CACHE_10: u8 = 0x35;
const WRITE_SAME_10: u8 = 0x41;
const UNMAP: u8 = 0x42;
const MODE_SENSE_10: u8 = 0x5a;
const READ_16: u8 = 0x88;
const COMPARE_AND_WRITE: u8 = 0x89;
const WRITE_16: u8 = 0x8a;
const VERIFY_16: u8 = 0x8f;
const SYNCHRONIZE_CACHE_16: u8 = 0x91;
const WRITE_SAME_16: u8 = 0x93;
const SERVICE_ACTION_IN: u8 = 0x9e;
const REPORT_LUNS: u8 = 0xa0;
const READ_12: u8 = 0xa8;
const WRITE_12: u8 = 0xaa;
const VERIFY_12: u8 = 0xaf;

/// Service actions.
const READ_CAPACITY_16: u8 = 0x10;
const GET_LBA_STATUS: u8 = 0x12;

/// A command descriptor block.
#[derive(Clone, Copy)]
pub struct Cdb(pub [u8; 16]);

impl Cdb {
    /// Whether no other command may run at the same time.
    pub fn is_atomic(self) -> bool {
        self.opcode() == COMPARE_AND_WRITE
    }

    /// Whether the command changes the disk's sectors.
    pub fn modifies(self) -> bool {
        let is_write = matches!(self.opcode(), WRITE_6 | WRITE_10 | WRITE_12 | WRITE_16);
        is_write
            || matches!(self.opcode(), WRITE_SAME_10 | WRITE_SAME_16 | COMPARE_AND_WRITE | UNMAP)
    }

    /// The memory that the command needs beside its write data. Short replies are not counted.
    pub fn buffer_len(self) -> usize {
        let len = match self.opcode() {
            READ_6 | READ_10 | READ_12 | READ_16 | VERIFY_10 | VERIFY_12 | VERIFY_16
            | WRITE_SAME_10 | WRITE_SAME_16 => self.extent().1 * SECTOR,
            SERVICE_ACTION_IN => self.number(10..14),
            _ => 0,
        };
        len.min(TRANSFER_LEN_MAX.into()) as usize
    }

    /// Whether a pending unit attention fails this command.
    pub fn reports_attention(self) -> bool {
        !matches!(self.opcode(), INQUIRY | REPORT_LUNS | REQUEST_SENSE)
    }

    fn opcode(self) -> u8 {
        self.0[0]
    }

    fn flags(self) -> u8 {
        self.0[1]
    }

    fn number(self, bytes: Range<usize>) -> u64 {
        (&self.0[bytes.start..]).get_uint(bytes.len())
    }

    /// First sector and sector count. The opcode's group gives the layout.
    fn extent(self) -> (u64, u64) {
        match self.opcode() >> 5 {
            0 if self.0[4] == 0 => (self.number(1..4), 256),
            0 => (self.number(1..4), self.number(4..5)),
            4 => (self.number(2..10), self.number(10..14)),
            5 => (self.number(2..6), self.number(6..10)),
            _ => (self.number(2..6), self.number(7..9)),
        }
    }

    /// Cuts `data` to the allocation length in these bytes.
    fn allocate(self, bytes: Range<usize>, mut data: Vec<u8>) -> Reply {
        data.truncate(self.number(bytes) as usize);
        Reply::Data(data.into())
    }
}

#[derive(Debug)]
pub enum Reply {
    Data(Bytes),
    /// The length of the write data that the command calls for.
    Consumed(u32),
}

pub struct Disk {
    pub device: Arc<dyn BlockDevice>,
    /// Identifies the disk, equally on all gateways.
    pub id: VolumeId,
}

impl Disk {
    /// Not supported: RESERVE and PERSISTENT RESERVE (so no Windows failover clusters), WRITE AND
    /// VERIFY, ORWRITE, WRITE ATOMIC, PRE-FETCH, EXTENDED COPY, RECEIVE COPY RESULTS, FORMAT UNIT,
    /// SANITIZE, MODE SELECT, LOG SENSE, READ DEFECT DATA, PREVENT ALLOW MEDIUM REMOVAL, REPORT
    /// SUPPORTED OPERATION CODES, and the commands of ALUA.
    pub async fn execute(&self, cdb: Cdb, data: Bytes) -> Result<Reply, Failure> {
        let device = &*self.device;
        let sectors = device.size() / SECTOR;
        match cdb.opcode() {
            READ_6 | READ_10 | READ_12 | READ_16 => medium::read(device, cdb).await,
            WRITE_6 | WRITE_10 | WRITE_12 | WRITE_16 => medium::write(device, cdb, data).await,
            VERIFY_10 | VERIFY_12 | VERIFY_16 => medium::verify(device, cdb, &data).await,
            WRITE_SAME_10 | WRITE_SAME_16 => medium::write_same(device, cdb, &data).await,
            COMPARE_AND_WRITE => medium::compare_and_write(device, cdb, data).await,
            UNMAP => medium::unmap(device, cdb, &data).await,
            SYNCHRONIZE_CACHE_10 | SYNCHRONIZE_CACHE_16 => medium::synchronize(device, cdb).await,
            SERVICE_ACTION_IN => match cdb.flags() & 0x1f {
                READ_CAPACITY_16 => Ok(cdb.allocate(10..14, describe::capacity_16(sectors))),
                GET_LBA_STATUS => provisioning::lba_status(device, cdb).await,
                _ => Err(Sense::INVALID_FIELD.into()),
            },
            TEST_UNIT_READY | START_STOP_UNIT => Ok(Reply::Consumed(0)),
            READ_CAPACITY_10 => Ok(Reply::Data(describe::capacity_10(sectors).into())),
            INQUIRY => Ok(describe::inquiry(cdb, Some(self.id))?),
            MODE_SENSE_6 | MODE_SENSE_10 => Ok(describe::mode_sense(cdb, sectors)?),
            REPORT_LUNS => Ok(describe::report_luns(cdb)?),
            REQUEST_SENSE => Ok(cdb.allocate(4..5, Sense::NONE.encode().into())),
            _ => Err(Sense::INVALID_OPCODE.into()),
        }
    }
}

/// Answers a command for a logical unit that does not exist.
pub fn execute_without_unit(cdb: Cdb) -> Result<Reply, Failure> {
    match cdb.opcode() {
        INQUIRY => Ok(describe::inquiry(cdb, None)?),
        REPORT_LUNS => Ok(describe::report_luns(cdb)?),
        REQUEST_SENSE => Ok(cdb.allocate(4..5, Sense::NO_SUCH_LUN.encode().into())),
        _ => Err(Sense::NO_SUCH_LUN.into()),
    }
}
