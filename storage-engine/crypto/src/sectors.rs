//! AES-256-XTS (IEEE 1619) over sectors of 512 bytes, with the sector's number as its tweak.
//!
//! The crate `xts-mode` calls AES for one block at a time, at a sixth of the speed. So this file
//! applies the tweaks itself and passes whole pages to AES, and a test compares the two.

use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Aes256Enc, Block};

use crate::{KEY_LEN, SecretKey};

pub const SECTOR_LEN: usize = 512;
const BLOCK_LEN: usize = 16;
const BLOCKS_PER_SECTOR: usize = SECTOR_LEN / BLOCK_LEN;
/// Sectors per call of AES. Their data and tweaks fit into the first-level cache.
const BATCH: usize = 8;
/// The low terms of x^128 + x^7 + x^2 + x + 1, which defines the field of the tweaks.
const POLYNOMIAL: u128 = 0x87;

type Sector = [u8; SECTOR_LEN];

pub struct SectorCipher {
    data: Aes256,
    tweak: Aes256Enc,
}

impl SectorCipher {
    pub fn new(key: &SecretKey) -> Self {
        Self::of_xts_key(&key.extract().expand(&[b"curve xts"]))
    }

    fn of_xts_key(key: &[u8; 2 * KEY_LEN]) -> Self {
        let (data, tweak) = key.split_at(KEY_LEN);
        Self {
            data: Aes256::new_from_slice(data).expect("32 bytes"),
            tweak: Aes256Enc::new_from_slice(tweak).expect("32 bytes"),
        }
    }

    /// Encrypts whole sectors, of which the first is at byte `offset` of the volume.
    pub fn encrypt(&self, offset: u64, data: &mut [u8]) {
        let (first, sectors) = as_sectors(offset, data);
        self.apply(first, sectors, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// Inverse of `encrypt`. A sector of zeroes is a hole, and stays as it is.
    pub fn decrypt(&self, offset: u64, data: &mut [u8]) {
        let (mut number, sectors) = as_sectors(offset, data);
        let is_hole = |sector: &Sector| *sector == [0; SECTOR_LEN];
        for run in sectors.chunk_by_mut(|one, next| is_hole(one) == is_hole(next)) {
            if !is_hole(&run[0]) {
                self.apply(number, run, |blocks| self.data.decrypt_blocks(blocks));
            }
            number += run.len() as u64;
        }
    }

    fn apply(&self, first: u64, sectors: &mut [Sector], cipher: impl Fn(&mut [Block])) {
        let mut tweaks = [0; BATCH * BLOCKS_PER_SECTOR];
        for (first, batch) in (first..).step_by(BATCH).zip(sectors.chunks_mut(BATCH)) {
            self.fill_tweaks(first, &mut tweaks);
            let bytes = batch.as_flattened_mut();
            xor(bytes, &tweaks);
            cipher(Array::slice_as_chunks_mut(bytes).0);
            xor(bytes, &tweaks);
        }
    }

    fn fill_tweaks(&self, first: u64, tweaks: &mut [u128; BATCH * BLOCKS_PER_SECTOR]) {
        let number = |n: usize| Block::from((u128::from(first) + n as u128).to_le_bytes());
        let mut initial: [Block; BATCH] = std::array::from_fn(number);
        self.tweak.encrypt_blocks(&mut initial);
        for (of_sector, initial) in
            tweaks.as_chunks_mut::<BLOCKS_PER_SECTOR>().0.iter_mut().zip(initial)
        {
            let mut tweak = u128::from_le_bytes(initial.into());
            for of_block in of_sector {
                *of_block = tweak;
                tweak = (tweak << 1) ^ ((tweak >> 127) * POLYNOMIAL);
            }
        }
    }
}

fn as_sectors(offset: u64, data: &mut [u8]) -> (u64, &mut [Sector]) {
    let (sectors, rest) = data.as_chunks_mut();
    let is_aligned = offset.is_multiple_of(SECTOR_LEN as u64) && rest.is_empty();
    assert!(is_aligned, "only whole sectors can be encrypted");
    (offset / SECTOR_LEN as u64, sectors)
}

fn xor(bytes: &mut [u8], tweaks: &[u128]) {
    for (block, tweak) in bytes.as_chunks_mut::<BLOCK_LEN>().0.iter_mut().zip(tweaks) {
        *block = (u128::from_le_bytes(*block) ^ tweak).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use xts_mode::{Xts128, get_tweak_default};

    use super::*;

    #[test]
    fn the_ciphertext_equals_that_of_another_implementation() {
        let key: [u8; 64] = std::array::from_fn(|n| (n * 7) as u8);
        let aes = |half: &[u8]| Aes256::new_from_slice(half).expect("32 bytes");
        let other = Xts128::new(aes(&key[..32]), aes(&key[32..]));
        let cipher = SectorCipher::of_xts_key(&key);
        for (first, count) in [(0, 1), (5, 8), (255, 9), ((1 << 37) - 3, 67)] {
            let plain = Vec::from_iter((0..count * SECTOR_LEN).map(|n| (n % 251) as u8));
            let (mut ours, mut theirs) = (plain.clone(), plain.clone());
            cipher.encrypt(first * 512, &mut ours);
            other.encrypt_area(&mut theirs, SECTOR_LEN, first.into(), get_tweak_default);
            assert!(ours == theirs, "{count} sectors from {first}");
            cipher.decrypt(first * 512, &mut ours);
            assert!(ours == plain, "{count} sectors from {first}");
        }
    }

    #[test]
    fn holes_between_sectors_read_as_zeroes_and_written_zeroes_are_hidden() {
        let cipher = SectorCipher::new(&SecretKey::random());
        let mut expected = vec![7; 20 * SECTOR_LEN];
        expected[..SECTOR_LEN].fill(0);
        let mut stored = expected.clone();
        cipher.encrypt(4096, &mut stored);
        assert!(stored[..SECTOR_LEN] != [0; SECTOR_LEN]);
        for hole in [1, 2, 11, 19] {
            stored[hole * SECTOR_LEN..][..SECTOR_LEN].fill(0);
            expected[hole * SECTOR_LEN..][..SECTOR_LEN].fill(0);
        }
        cipher.decrypt(4096, &mut stored);
        assert!(stored == expected);
    }
}
