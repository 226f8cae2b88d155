//! Encrypts the IO of an encrypted volume, so that chunkservers see only ciphertext.
//!
//! The cipher works on whole sectors. A change of part of a sector reads and rewrites that sector
//! under the range lock, which covers whole blocks.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use curve_crypto::{SECTOR_LEN, SectorCipher};

use super::Shared;
use super::write::Change;
use crate::BlockError;

const SECTOR: u64 = SECTOR_LEN as u64;

fn sectors_around(range: &Range<u64>) -> Range<u64> {
    range.start / SECTOR * SECTOR..range.end.next_multiple_of(SECTOR)
}

/// Splits a range into its part of a first sector, its whole sectors, and its part of a last sector.
fn split(range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let first = range.start.next_multiple_of(SECTOR).min(range.end);
    let last = (range.end / SECTOR * SECTOR).max(first);
    [range.start..first, first..last, last..range.end].into_iter().filter(|part| !part.is_empty())
}

impl Shared {
    /// `None` if the volume is not encrypted.
    pub(super) fn cipher(&self) -> Result<Option<&SectorCipher>, BlockError> {
        match (&self.cipher, self.session.is_encrypted()) {
            (None, true) => {
                let why = "the volume is encrypted, and this session has no data key".to_owned();
                Err(BlockError::Refused { why })
            }
            (cipher, _) => Ok(cipher.as_ref()),
        }
    }

    pub(super) async fn read_decrypted(
        &self,
        cipher: &SectorCipher,
        range: &Range<u64>,
    ) -> Result<Bytes, BlockError> {
        let sectors = sectors_around(range);
        let mut data = BytesMut::from(self.read_stored(&sectors).await?);
        cipher.decrypt(sectors.start, &mut data);
        let skipped = (range.start - sectors.start) as usize;
        Ok(data.freeze().slice(skipped..skipped + (range.end - range.start) as usize))
    }

    /// The changes of the ciphertext that have the effect of `change`. The caller has locked `range`.
    pub(super) async fn encrypt(
        &self,
        cipher: &SectorCipher,
        range: &Range<u64>,
        change: &Change,
    ) -> Result<Vec<(Range<u64>, Change)>, BlockError> {
        match change {
            Change::Write(data) => Ok(vec![self.encrypt_write(cipher, range, data).await?]),
            Change::Zero => self.encrypt_zeroes(cipher, range).await,
            Change::Discard => Ok(vec![(range.clone(), Change::Discard)]),
        }
    }

    /// Whole sectors of zeroes are stored as they are, and read as holes.
    async fn encrypt_zeroes(
        &self,
        cipher: &SectorCipher,
        range: &Range<u64>,
    ) -> Result<Vec<(Range<u64>, Change)>, BlockError> {
        let mut changes = Vec::new();
        for part in split(range) {
            let len = (part.end - part.start) as usize;
            changes.push(match part == sectors_around(&part) {
                true => (part, Change::Zero),
                false => self.encrypt_write(cipher, &part, &[0; SECTOR_LEN][..len]).await?,
            });
        }
        Ok(changes)
    }

    async fn encrypt_write(
        &self,
        cipher: &SectorCipher,
        range: &Range<u64>,
        data: &[u8],
    ) -> Result<(Range<u64>, Change), BlockError> {
        let sectors = sectors_around(range);
        let kept = |part: Range<u64>| async move {
            match part.is_empty() {
                true => Ok(Bytes::new()),
                // Boxed, because it is rare and would enlarge the future of every write.
                false => Box::pin(self.read_decrypted(cipher, &part)).await,
            }
        };
        let before = kept(sectors.start..range.start).await?;
        let after = kept(range.end..sectors.end).await?;
        let mut whole = [&before, data, &after].concat();
        cipher.encrypt(sectors.start, &mut whole);
        Ok((sectors, Change::Write(whole.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ends_of_a_range_are_parts_of_sectors() {
        let parts = |range| Vec::from_iter(split(&range).map(|part| (part.start, part.end)));
        assert_eq!(parts(5..9), [(5, 9)]);
        assert_eq!(parts(512..600), [(512, 600)]);
        assert_eq!(parts(500..520), [(500, 512), (512, 520)]);
        assert_eq!(parts(512..2048), [(512, 2048)]);
        assert_eq!(parts(1..1500), [(1, 512), (512, 1024), (1024, 1500)]);
    }
}
