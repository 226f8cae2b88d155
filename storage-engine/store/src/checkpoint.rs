//! The encodings of a checkpoint: `directory` for format 1, the writer of `format_0`, and here the
//! parts that both share. The maintenance thread decides when to write one, and `recovery` loads it.

pub(crate) mod directory;
pub(crate) mod format_0;

use std::sync::Arc;

use bytes::Bytes;

use crate::StoreError;
use crate::codec::{Get, Malformed, Put};
use crate::log::{LogPosition, Vote};
use crate::map::chunk_map::PageStore;
use crate::map::images::Sweep;
use crate::map::ledger::Ledger;
use crate::map::table::Table;

/// Presence flags of the optional `GroupMeta` fields.
const HAS_VOTE: u8 = 1;
const HAS_LOST: u8 = 2;

/// A group's checkpointed state, apart from its chunks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct GroupMeta {
    pub vote: Option<Vote>,
    pub applied: Option<LogPosition>,
    pub last_purged: Option<LogPosition>,
    /// The highest entry that was ever truncated because of corruption.
    pub lost: Option<LogPosition>,
    /// Records before this WAL position are obsolete: they belong to an earlier group with the same
    /// id, or predate a snapshot install.
    pub first_lsn: u64,
    pub state: Bytes,
}

impl GroupMeta {
    pub fn put(&self, bytes: &mut impl Put) {
        let flag = |is_there, flag| if is_there { flag } else { 0 };
        bytes.put_u8(flag(self.vote.is_some(), HAS_VOTE) | flag(self.lost.is_some(), HAS_LOST));
        bytes.put_vote(self.vote.unwrap_or_default());
        if let Some(lost) = self.lost {
            bytes.put_position(lost);
        }
        bytes.put_position_option(self.applied);
        bytes.put_position_option(self.last_purged);
        bytes.put_u64(self.first_lsn);
        bytes.put_u32(self.state.len() as u32);
        bytes.put_bytes(&self.state);
    }

    /// `remaining_max` bounds the unread bytes.
    pub fn get<G: Get>(bytes: &mut G, remaining_max: usize) -> Result<Self, ReadError>
    where
        ReadError: From<G::Error>,
    {
        let there = bytes.u8()?;
        if there & !(HAS_VOTE | HAS_LOST) != 0 {
            return Err(unknown(format!("group flags {there:#04x}")));
        }
        let vote = bytes.vote()?;
        let lost = (there & HAS_LOST != 0).then(|| bytes.position()).transpose()?;
        let meta = Self {
            vote: (there & HAS_VOTE != 0).then_some(vote),
            lost,
            applied: bytes.position_option()?,
            last_purged: bytes.position_option()?,
            first_lsn: bytes.u64()?,
            state: Bytes::new(),
        };
        let len = bytes.u32()? as usize;
        if len > remaining_max {
            return Err(ReadError::Malformed(Malformed("a state blob is too long")));
        }
        let mut state = vec![0; len];
        bytes.fill(&mut state)?;
        Ok(Self { state: state.into(), ..meta })
    }
}

/// Why a checkpoint cannot be read.
pub(crate) enum ReadError {
    Store(StoreError),
    Malformed(Malformed),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Malformed> for ReadError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

/// For content that the format does not define, in a frame whose checksum is valid.
pub(crate) fn unknown(what: String) -> ReadError {
    ReadError::Store(StoreError::newer_format(format!("the checkpoint has unknown {what}")))
}

/// Validates the tables and references their blocks. Returns a number that is greater than the
/// sequence number of every lost block.
pub(crate) fn count_blocks(
    mut tables: Vec<&Arc<Table>>,
    store: &PageStore,
    ledger: &mut Ledger,
) -> Result<u32, ReadError> {
    tables.sort_unstable_by_key(|table| table.first_place());
    let mut sweep = Sweep::over(tables.iter().filter_map(|table| table.image()));
    let mut losses: u32 = 1;
    for table in tables {
        let blocks = table.blocks(&sweep.load(table)?);
        if blocks.len() != table.len() {
            return Err(Malformed("a chunk's block count does not match its table").into());
        }
        let addrs = || blocks.iter().map(|(_, block)| block.addr);
        let lost = addrs().filter(|addr| addr.is_lost());
        losses = lost.map(|addr| addr.crc.wrapping_add(1)).fold(losses, u32::max);
        let on_device = || addrs().filter(|addr| !addr.is_lost()).map(|addr| addr.block);
        if on_device().any(|block| u64::from(block) >= store.areas.data_blocks) {
            return Err(Malformed("a device block is out of range").into());
        }
        ledger.reference_blocks(on_device());
    }
    Ok(losses)
}
