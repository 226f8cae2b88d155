//! GET LBA STATUS (SBC-3), which tells the mapped sectors from the deallocated ones.

use bytes::BufMut;
use curve_client::BlockDevice;

use super::{Cdb, Failure, Reply, SECTOR, Sense};

const HEADER_LEN: u64 = 8;
const DESCRIPTOR_LEN: u64 = 16;
/// The response may be shorter than the allocation length; the initiator then asks for the rest.
const DESCRIPTORS_MAX: u64 = 4096;
/// The bytes that one command examines, step by step until it has enough descriptors. Each 4 MiB
/// costs a request to a chunkserver, and QEMU sends one command for each extent.
const SCAN_STEPS: [u64; 4] = [1 << 20, 15 << 20, 112 << 20, 896 << 20];

#[derive(Clone, Copy, PartialEq)]
enum Status {
    Mapped = 0,
    Deallocated = 1,
}

/// The first descriptor starts at the requested sector, also in the middle of a physical block.
pub async fn lba_status(device: &dyn BlockDevice, cdb: Cdb) -> Result<Reply, Failure> {
    let (first, size) = (cdb.number(2..10), device.size());
    if first >= size / SECTOR {
        return Err(Sense::OUT_OF_RANGE.into());
    }
    let room = cdb.number(10..14).saturating_sub(HEADER_LEN) / DESCRIPTOR_LEN;
    let wanted = room.clamp(1, DESCRIPTORS_MAX) as usize;
    // The offset at which each extent starts, and the end of the last.
    let (mut extents, mut end) = (Vec::<(u64, Status)>::new(), first * SECTOR);
    for step in SCAN_STEPS {
        let stop = size.min(end + step);
        let mapped = device.allocated(end, stop - end).await?.into_iter();
        let parts =
            mapped.flat_map(|it| [(it.start, Status::Deallocated), (it.end, Status::Mapped)]);
        for (part_end, status) in parts.chain([(stop, Status::Deallocated)]) {
            if part_end > end && extents.last().is_none_or(|(_, last)| *last != status) {
                extents.push((end, status));
            }
            end = part_end;
        }
        if extents.len() > wanted || end == size {
            break;
        }
    }
    let ends = extents.iter().skip(1).map(|(start, _)| *start).chain([end]);
    let count = extents.len().min(wanted);
    let mut out = Vec::new();
    // The length excludes its own four bytes.
    out.put_u32((HEADER_LEN - 4 + count as u64 * DESCRIPTOR_LEN) as u32);
    out.put_u32(0);
    for ((start, status), end) in extents.iter().zip(ends).take(count) {
        out.put_u64(start / SECTOR);
        out.put_u32(((end - start) / SECTOR) as u32);
        out.put_slice(&[*status as u8, 0, 0, 0]);
    }
    Ok(cdb.allocate(10..14, out))
}
