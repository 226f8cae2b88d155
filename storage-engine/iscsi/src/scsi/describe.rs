//! The commands that report a disk's identity, limits and capacity. Pure.

use bytes::BufMut;
use curve_types::{BLOCK_SIZE, VolumeId};
use sha2::{Digest, Sha256};

use super::{
    COMPARE_AND_WRITE_MAX, Cdb, MODE_SENSE_6, Reply, SECTOR, Sense, TRANSFER_LEN_MAX,
    UNMAP_DESCRIPTORS_MAX, UNMAP_MAX, WRITE_SAME_MAX,
};

const VENDOR: &[u8; 8] = b"CURVE   ";
const SECTORS_PER_BLOCK: u32 = (BLOCK_SIZE / SECTOR) as u32;
/// The volume client's largest request, in sectors.
const TRANSFER_OPTIMUM: u32 = 2048;

/// Pages of vital product data.
const SUPPORTED_PAGES: u8 = 0x00;
const SERIAL_NUMBER: u8 = 0x80;
const IDENTIFICATION: u8 = 0x83;
const BLOCK_LIMITS: u8 = 0xb0;
const CHARACTERISTICS: u8 = 0xb1;
const PROVISIONING: u8 = 0xb2;

/// `id` is `None` if the logical unit does not exist.
pub fn inquiry(cdb: Cdb, id: Option<VolumeId>) -> Result<Reply, Sense> {
    let data = match (cdb.flags() & 3, cdb.0[2]) {
        (0, 0) => standard_inquiry(id.is_some()),
        (1, page) => {
            let body = product_data(page, id.ok_or(Sense::NO_SUCH_LUN)?)?;
            [&[0, page, 0, body.len() as u8], &body[..]].concat()
        }
        _ => return Err(Sense::INVALID_FIELD),
    };
    Ok(cdb.allocate(3..5, data))
}

fn standard_inquiry(exists: bool) -> Vec<u8> {
    // A fixed disk; SPC-4; hierarchical LUNs and response format 2; 96 bytes; command queueing.
    let mut out = vec![if exists { 0 } else { 0x7f }, 0, 6, 0x12, 96 - 5, 0, 0, 2];
    out.put_slice(VENDOR);
    out.put_slice(b"Volume          0001");
    out.resize(58, 0);
    // The version descriptors of SAM-5, iSCSI, SPC-4 and SBC-3.
    [0x00a0, 0x0960, 0x0460, 0x04c0].into_iter().for_each(|version| out.put_u16(version));
    out.resize(96, 0);
    out
}

fn product_data(page: u8, id: VolumeId) -> Result<Vec<u8>, Sense> {
    Ok(match page {
        SUPPORTED_PAGES => vec![
            SUPPORTED_PAGES,
            SERIAL_NUMBER,
            IDENTIFICATION,
            BLOCK_LIMITS,
            CHARACTERISTICS,
            PROVISIONING,
        ],
        SERIAL_NUMBER => id.to_string().into_bytes(),
        IDENTIFICATION => identification(id),
        BLOCK_LIMITS => block_limits(),
        // A medium that does not rotate.
        CHARACTERISTICS => [&[0, 1][..], &[0; 58]].concat(),
        // UNMAP and both WRITE SAME commands unmap; unmapped sectors are zeroes; thin provisioning.
        PROVISIONING => vec![0, 0xe4, 2, 0],
        _ => return Err(Sense::INVALID_FIELD),
    })
}

/// Hosts name disks after these designators, so they must never change.
fn identification(id: VolumeId) -> Vec<u8> {
    // A locally assigned NAA name. It is a hash, because a clone shares bits of its source's id.
    let mut out = vec![1, 3, 0, 8];
    out.put_slice(&Sha256::digest(id.to_bytes())[..8]);
    out[4] = 0x30 | out[4] & 0x0f;
    let by_vendor = [VENDOR, id.to_string().as_bytes()].concat();
    out.put_slice(&[2, 1, 0, by_vendor.len() as u8]);
    out.put_slice(&by_vendor);
    out
}

fn block_limits() -> Vec<u8> {
    // WRITE SAME refuses a count of 0.
    let mut out = vec![1, COMPARE_AND_WRITE_MAX];
    out.put_u16(SECTORS_PER_BLOCK as u16);
    out.put_u32(TRANSFER_LEN_MAX / SECTOR as u32);
    out.put_u32(TRANSFER_OPTIMUM);
    // No prefetching.
    out.put_u32(0);
    out.put_u32(UNMAP_MAX as u32);
    out.put_u32(UNMAP_DESCRIPTORS_MAX as u32);
    // The unmap granularity, and its valid alignment of 0.
    out.put_u32(SECTORS_PER_BLOCK);
    out.put_u32(1 << 31);
    out.put_u64(WRITE_SAME_MAX);
    out.resize(60, 0);
    out
}

pub fn capacity_10(sectors: u64) -> Vec<u8> {
    [saturate(sectors - 1), SECTOR as u32].map(u32::to_be_bytes).concat()
}

fn saturate(number: u64) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

pub fn capacity_16(sectors: u64) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u64(sectors - 1);
    out.put_u32(SECTOR as u32);
    // No protection information; the physical block size; thin, and unmapped sectors are zeroes.
    out.put_slice(&[0, SECTORS_PER_BLOCK.ilog2() as u8, 0xc0]);
    out.resize(32, 0);
    out
}

pub fn report_luns(cdb: Cdb) -> Result<Reply, Sense> {
    // LUN 0 is eight zero bytes. Report 1 asks for well-known units, of which there are none.
    let list_len = match cdb.0[2] {
        0 | 2 => 8,
        1 => 0,
        _ => return Err(Sense::INVALID_FIELD),
    };
    let mut out = vec![0; 8 + list_len];
    out[3] = list_len as u8;
    Ok(cdb.allocate(6..10, out))
}

pub fn mode_sense(cdb: Cdb, sectors: u64) -> Result<Reply, Sense> {
    /// The write cache is off.
    const CACHING: &[u8] = &[0x08, 18, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    /// A task set per session, unrestricted reordering, and no limit on the time of being busy.
    const CONTROL: &[u8] = &[0x0a, 10, 0x20, 0x10, 0, 0, 0, 0, 0xff, 0xff, 0, 0];
    const SUPPORTS_FUA: u8 = 0x10;
    const NO_BLOCK_DESCRIPTOR: u8 = 0x08;
    const CHANGEABLE: u8 = 1;
    const SAVED: u8 = 3;

    let pages: &[&[u8]] = match (cdb.0[2] & 0x3f, cdb.0[3]) {
        (0x08, 0 | 0xff) => &[CACHING],
        (0x0a, 0 | 0xff) => &[CONTROL],
        (0x3f, 0 | 0xff) => &[CACHING, CONTROL],
        _ => return Err(Sense::INVALID_FIELD),
    };
    let mut body = Vec::new();
    if cdb.flags() & NO_BLOCK_DESCRIPTOR == 0 {
        body.put_u32(saturate(sectors));
        body.put_u32(SECTOR as u32);
    }
    let descriptor_len = body.len() as u8;
    for page in pages {
        match cdb.0[2] >> 6 {
            SAVED => return Err(Sense::SAVING_NOT_SUPPORTED),
            CHANGEABLE => {
                body.put_slice(&page[..2]);
                body.put_bytes(0, page.len() - 2);
            }
            _ => body.put_slice(page),
        }
    }
    let len = body.len() as u8;
    let (header, allocation) = match cdb.opcode() {
        MODE_SENSE_6 => (vec![len + 3, 0, SUPPORTS_FUA, descriptor_len], 4..5),
        _ => (vec![0, len + 6, 0, SUPPORTS_FUA, 0, 0, 0, descriptor_len], 7..9),
    };
    Ok(cdb.allocate(allocation, [header, body].concat()))
}
