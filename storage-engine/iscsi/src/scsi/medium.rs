//! The commands that access a disk's sectors. A completed write is durable, so FUA needs no work.

use bytes::{Buf, Bytes};
use curve_client::BlockDevice;
use futures::future::join_all;

use super::{
    COMPARE_AND_WRITE_MAX, Cdb, Failure, Reply, SECTOR, Sense, TRANSFER_LEN_MAX,
    UNMAP_DESCRIPTORS_MAX, UNMAP_MAX, WRITE_SAME_16, WRITE_SAME_MAX,
};

const TRANSFER_MAX: u64 = TRANSFER_LEN_MAX as u64 / SECTOR;
/// Flags that ask for protection information, which the disk lacks.
const PROTECT: u8 = 0xe0;

fn require(condition: bool, otherwise: Sense) -> Result<(), Sense> {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// Converts a first sector and a count to an offset and a length in bytes.
fn to_bytes(device: &dyn BlockDevice, (first, count): (u64, u64)) -> Result<(u64, u64), Sense> {
    let is_inside = first.checked_add(count).is_some_and(|end| end <= device.size() / SECTOR);
    require(is_inside, Sense::OUT_OF_RANGE)?;
    Ok((first * SECTOR, count * SECTOR))
}

/// The offset and length of a command that may have `count_max` sectors.
fn validate(device: &dyn BlockDevice, cdb: Cdb, count_max: u64) -> Result<(u64, u32), Sense> {
    require(cdb.flags() & PROTECT == 0 && cdb.extent().1 <= count_max, Sense::INVALID_FIELD)?;
    to_bytes(device, cdb.extent()).map(|(offset, len)| (offset, len as u32))
}

pub async fn read(device: &dyn BlockDevice, cdb: Cdb) -> Result<Reply, Failure> {
    let (offset, len) = validate(device, cdb, TRANSFER_MAX)?;
    Ok(Reply::Data(device.read(offset, len).await?))
}

/// If the initiator sent fewer sectors than the command names, the transport reports an overflow.
pub async fn write(device: &dyn BlockDevice, cdb: Cdb, mut data: Bytes) -> Result<Reply, Failure> {
    let (offset, len) = validate(device, cdb, TRANSFER_MAX)?;
    data.truncate(data.len().min(len as usize) / SECTOR as usize * SECTOR as usize);
    device.write(offset, data).await?;
    Ok(Reply::Consumed(len))
}

pub async fn synchronize(device: &dyn BlockDevice, cdb: Cdb) -> Result<Reply, Failure> {
    to_bytes(device, cdb.extent())?;
    device.flush().await?;
    Ok(Reply::Consumed(0))
}

/// Reading verifies the checksums. BYTCHK selects the data to compare: none, all, or one sector.
pub async fn verify(device: &dyn BlockDevice, cdb: Cdb, data: &[u8]) -> Result<Reply, Failure> {
    let (offset, len) = validate(device, cdb, TRANSFER_MAX)?;
    let needed = match cdb.flags() >> 1 & 3 {
        0 => 0,
        1 => len,
        3 => len.min(SECTOR as u32),
        _ => return Err(Sense::INVALID_FIELD.into()),
    };
    let expected = data.get(..needed as usize).ok_or(Sense::INVALID_TRANSFER)?;
    compare(&device.read(offset, len).await?, expected)?;
    Ok(Reply::Consumed(needed))
}

fn compare(stored: &[u8], pattern: &[u8]) -> Result<(), Sense> {
    let difference = stored.iter().zip(pattern.iter().cycle()).position(|(a, b)| a != b);
    difference.map_or(Ok(()), |offset| Err(Sense::miscompare(offset)))
}

/// The caller excludes all other commands.
pub async fn compare_and_write(
    device: &dyn BlockDevice,
    cdb: Cdb,
    mut data: Bytes,
) -> Result<Reply, Failure> {
    let (offset, len) = validate(device, cdb, COMPARE_AND_WRITE_MAX.into())?;
    require(data.len() == 2 * len as usize, Sense::INVALID_FIELD)?;
    compare(&device.read(offset, len).await?, &data.split_to(len as usize))?;
    device.write(offset, data).await?;
    Ok(Reply::Consumed(2 * len))
}

/// Zeroes are always unmapped, which SBC-3 allows where unmapped sectors read as zeroes. Any other
/// pattern is always written.
pub async fn write_same(device: &dyn BlockDevice, cdb: Cdb, data: &[u8]) -> Result<Reply, Failure> {
    const UNMAP: u8 = 0x08;
    const NO_DATA: u8 = 0x01;
    let allowed = if cdb.opcode() == WRITE_SAME_16 { UNMAP | NO_DATA } else { UNMAP };
    require(cdb.flags() & !allowed == 0, Sense::INVALID_FIELD)?;
    let (offset, len) = to_bytes(device, cdb.extent())?;
    let needed = if cdb.flags() & NO_DATA == 0 { SECTOR } else { 0 };
    require((1..=WRITE_SAME_MAX * SECTOR).contains(&len), Sense::INVALID_FIELD)?;
    require(data.len() as u64 == needed, Sense::INVALID_FIELD)?;
    if data.iter().all(|byte| *byte == 0) {
        device.write_zeroes(offset, len).await?;
    } else {
        let pattern = Bytes::from(data.repeat(TRANSFER_MAX.min(len / SECTOR) as usize));
        // All at once, so that no piece is ordered after a write that arrives later.
        let pieces = (0..len).step_by(TRANSFER_LEN_MAX as usize).map(|done| {
            device.write(offset + done, pattern.slice(..pattern.len().min((len - done) as usize)))
        });
        join_all(pieces).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(Reply::Consumed(needed as u32))
}

/// Changes nothing unless all descriptors are valid.
pub async fn unmap(device: &dyn BlockDevice, cdb: Cdb, data: &[u8]) -> Result<Reply, Failure> {
    const ANCHOR: u8 = 0x01;
    require(cdb.flags() & ANCHOR == 0, Sense::INVALID_FIELD)?;
    let list_len = cdb.number(7..9) as usize;
    if list_len == 0 {
        return Ok(Reply::Consumed(0));
    }
    let descriptors = data.get(8..list_len).ok_or(Sense::PARAMETER_LIST_LENGTH)?;
    let descriptors =
        descriptors.as_chunks::<16>().0.iter().take(usize::from((&data[2..]).get_u16()) / 16);
    let ranges = descriptors
        .map(|one| to_bytes(device, ((&one[..]).get_u64(), (&one[8..]).get_u32().into())));
    let ranges = ranges.collect::<Result<Vec<_>, _>>()?;
    let total: u64 = ranges.iter().map(|(_, len)| len / SECTOR).sum();
    require(ranges.len() <= UNMAP_DESCRIPTORS_MAX && total <= UNMAP_MAX, Sense::INVALID_PARAMETER)?;
    // Unlike a discard, this also clears the sectors of a partly covered block.
    let results =
        join_all(ranges.into_iter().map(|(offset, len)| device.write_zeroes(offset, len)));
    results.await.into_iter().collect::<Result<(), _>>()?;
    Ok(Reply::Consumed(list_len as u32))
}
