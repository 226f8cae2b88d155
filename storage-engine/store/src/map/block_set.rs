//! A bitmap of the blocks of one chunk, as stored in checkpoints and snapshots.

use curve_types::BLOCKS_PER_CHUNK;

/// Contains block `i` if bit `i % 8` of byte `i / 8` is set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockSet([u8; Self::LEN]);

impl BlockSet {
    pub const LEN: usize = BLOCKS_PER_CHUNK as usize / 8;

    pub fn from_bytes(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    pub fn as_bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }

    pub fn has(&self, block: u16) -> bool {
        self.0[usize::from(block) / 8] >> (block % 8) & 1 != 0
    }

    pub fn insert(&mut self, block: u16) {
        self.0[usize::from(block) / 8] |= 1 << (block % 8);
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    pub fn len(&self) -> usize {
        self.rank(BLOCKS_PER_CHUNK as u16)
    }

    /// Number of members below `block`.
    pub(crate) fn rank(&self, block: u16) -> usize {
        let (whole, rest) = self.0.split_at(usize::from(block) / 8);
        let part = rest.first().map_or(0, |byte| byte & ((1 << (block % 8)) - 1));
        let (words, bytes) = whole.as_chunks::<8>();
        let bytes = bytes.iter().fold(0, |sum, byte| sum + byte.count_ones());
        let before =
            words.iter().fold(bytes, |sum, word| sum + u64::from_ne_bytes(*word).count_ones());
        (before + part.count_ones()) as usize
    }

    /// Members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        (0..BLOCKS_PER_CHUNK as u16).filter(|block| self.has(*block))
    }
}

impl FromIterator<u16> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u16>>(blocks: I) -> Self {
        let mut set = Self([0; Self::LEN]);
        blocks.into_iter().for_each(|block| set.insert(block));
        set
    }
}
