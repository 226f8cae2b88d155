//! What a Raft snapshot says about a chunk, apart from its data.

use crate::{BlockSet, CopyOf};

/// The blocks of a chunk that a snapshot's receiver keeps. Received blocks take precedence.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Keep {
    #[default]
    Nothing,
    /// The chunk is unchanged since the receiver's applied position.
    All,
    Blocks(Box<BlockSet>),
}

impl Keep {
    pub fn of_blocks(blocks: impl IntoIterator<Item = u16>) -> Self {
        let blocks: BlockSet = blocks.into_iter().collect();
        match blocks.is_empty() {
            true => Self::Nothing,
            false => Self::Blocks(Box::new(blocks)),
        }
    }

    pub fn keeps(&self, block: u16) -> bool {
        match self {
            Self::Nothing => false,
            Self::All => true,
            Self::Blocks(blocks) => blocks.has(block),
        }
    }
}

/// A chunk's metadata in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkHead {
    /// Index of the last entry that changed the chunk.
    pub changed: u64,
    /// The blocks that the receiver already has.
    pub keep: Keep,
    pub copy: Option<CopyOf>,
    /// Blocks shared with the snapshot's version of the base chunk.
    pub shared: Option<Box<BlockSet>>,
}

impl ChunkHead {
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let kept = |block| self.keep.keeps(block);
        match (&self.shared, self.copy) {
            (Some(_), None) => Err("shares blocks but is not a copy"),
            (Some(shared), _) if shared.is_empty() => Err("has an empty list of shared blocks"),
            (Some(shared), Some(_)) if shared.iter().any(kept) => {
                Err("lists a block as both shared and kept")
            }
            _ => Ok(()),
        }
    }
}
