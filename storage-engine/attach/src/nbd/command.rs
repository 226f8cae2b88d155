//! Executes a validated NBD command on a block device.

use bytes::Bytes;
use curve_client::{BlockDevice, BlockError};

use super::protocol::{Action, Outcome, Refusal, encode_extents};
use crate::errno;

/// Zeroes that must occupy space are written in pieces of this size.
const ZEROES_LEN: u32 = 1 << 20;

/// Returns the reply and the data that follows it.
pub async fn execute(device: &dyn BlockDevice, action: Action, payload: Bytes) -> (Outcome, Bytes) {
    let result = match action {
        Action::Read { offset, len } => match device.read(offset, len).await {
            Ok(data) => return (Outcome::Data { offset, len: data.len() as u32 }, data),
            Err(error) => Err(error),
        },
        Action::Flush => device.flush().await,
        Action::Write { offset, fua } => {
            let done = device.write(offset, payload).await;
            then_flush(device, done, fua).await
        }
        Action::Discard { offset, len, fua } => {
            let done = device.discard(offset, u64::from(len)).await;
            then_flush(device, done, fua).await
        }
        Action::WriteZeroes { offset, len, fua } => {
            let done = device.write_zeroes(offset, u64::from(len)).await;
            then_flush(device, done, fua).await
        }
        Action::AllocateZeroes { offset, len, fua } => {
            then_flush(device, allocate_zeroes(device, offset, len).await, fua).await
        }
        Action::BlockStatus { offset, len, only_one } => {
            match device.allocated(offset, len.into()).await {
                Ok(found) => {
                    let data = encode_extents(offset..offset + u64::from(len), &found, only_one);
                    return (Outcome::Extents { len: data.len() as u32 }, data.into());
                }
                Err(error) => Err(error),
            }
        }
    };
    let outcome = match result {
        Ok(()) => Outcome::Done,
        Err(error) => {
            tracing::warn!(?action, %error, "NBD command failed");
            Outcome::Failed(Refusal { errno: errno::to_nbd(&error), message: "volume IO failed" })
        }
    };
    (outcome, Bytes::new())
}

/// A replicated volume has nothing to flush after an acknowledged write, but the contract of
/// `BlockDevice` does not promise that.
async fn then_flush(
    device: &dyn BlockDevice,
    done: Result<(), BlockError>,
    fua: bool,
) -> Result<(), BlockError> {
    done?;
    if fua { device.flush().await } else { Ok(()) }
}

async fn allocate_zeroes(
    device: &dyn BlockDevice,
    offset: u64,
    len: u32,
) -> Result<(), BlockError> {
    let zeroes = Bytes::from(vec![0; len.min(ZEROES_LEN) as usize]);
    for done in (0..len).step_by(ZEROES_LEN as usize) {
        let piece = zeroes.slice(..(len - done).min(ZEROES_LEN) as usize);
        device.write(offset + u64::from(done), piece).await?;
    }
    Ok(())
}
