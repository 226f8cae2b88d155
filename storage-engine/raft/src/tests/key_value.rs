//! The state machine of the tests: a map, in which some keys and values inject faults.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use curve_store::{Apply, ChunkView, Install, LogPosition, Written};
use curve_types::{ChunkIndex, ChunkKey, CopysetId, VolumeId};
use futures::FutureExt;
use parking_lot::Mutex;

use crate::{Answer, NotReady, SnapshotSink, SnapshotSource, Split, StateMachine};

/// A command with this key splits chunk 1 off into the group `CHILD`.
pub const SPLIT: &str = "divide";
pub const CHILD: CopysetId = CopysetId(2);

/// A forced recovery inserts this key.
pub const RECOVERED: &str = "recovered";

/// Applying this value fails on every replica, as if the disk were corrupt.
pub const POISON: &str = "poison";

/// Applying this value occupies the thread for 20 ms, as a large batch of mutations does.
pub const SLOW: &str = "slow";

/// A state with this key cannot be synced.
pub const UNSYNCABLE: &str = "unsyncable";

pub type Map = BTreeMap<Bytes, Bytes>;

/// An in-memory map. Each value is also written to the start of a chunk block, so that checkpoints
/// and snapshots contain chunks.
#[derive(Default)]
pub struct KeyValue {
    pub map: Arc<Mutex<Map>>,
    /// While set, it is not ready for any command.
    pub is_stalled: Arc<AtomicBool>,
    pub unread_payloads: Option<UnreadPayloads>,
}

/// The behaviour of a state machine that does not have payloads read for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UnreadPayloads {
    /// Each apply fails, as `Apply::write_payload` does on a corrupt payload that it must read.
    Fail,
    /// The placeholders become the values.
    Store,
}

pub fn block_of(key: &[u8]) -> (ChunkKey, u32) {
    let hash =
        key.iter().fold(7u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(*byte)));
    let volume = VolumeId::from_bytes([9; 16]);
    (ChunkKey { volume, index: ChunkIndex(hash % 3) }, hash % 64 * 4096)
}

/// Whether `SPLIT` moves the key to the child group.
pub fn moves(key: &[u8]) -> bool {
    block_of(key).0.index == ChunkIndex(1)
}

fn encode(map: &Map) -> Bytes {
    let mut out = BytesMut::new();
    for (key, value) in map {
        out.put_u32_le(key.len() as u32);
        out.put_u32_le(value.len() as u32);
        out.put_slice(key);
        out.put_slice(value);
    }
    out.freeze()
}

/// Advances the clock of the current runtime, while none of its other tasks runs.
fn occupy_thread(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).now_or_never();
    tokio::time::resume();
}

impl StateMachine for KeyValue {
    fn apply(
        &mut self,
        apply: &Apply<'_>,
        _position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer> {
        if payload == POISON || self.unread_payloads == Some(UnreadPayloads::Fail) {
            return Err(io::Error::other("the value is poisoned"));
        }
        if self.is_stalled.load(Ordering::Relaxed) {
            return Err(io::Error::other(NotReady));
        }
        if payload == SLOW {
            occupy_thread(Duration::from_millis(20));
        }
        if header == SPLIT {
            let mut map = self.map.lock();
            let (part, rest) =
                std::mem::take(&mut *map).into_iter().partition(|(key, _)| moves(key));
            *map = rest;
            let moves = Box::new(|key: &ChunkKey| key.index == ChunkIndex(1));
            let split = Some(Split { id: CHILD, state: encode(&part), moves });
            return Ok(Answer { reply: Bytes::new(), split });
        }
        let (chunk, offset) = block_of(&header);
        apply.write(chunk, offset, payload.clone()).map_err(io::Error::other)?;
        let before = self.map.lock().insert(header, payload);
        Ok(before.unwrap_or_default().into())
    }

    fn reads_payloads(&self) -> bool {
        self.unread_payloads.is_none()
    }

    fn recovered(&mut self, _position: LogPosition) -> io::Result<()> {
        self.map.lock().insert(RECOVERED.into(), Bytes::new());
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let fails = self.map.lock().contains_key(UNSYNCABLE.as_bytes());
        if fails { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn state(&self) -> Bytes {
        encode(&self.map.lock())
    }

    fn restore(&mut self, mut state: Bytes) -> io::Result<()> {
        let mut map = Map::new();
        while state.has_remaining() {
            let (key, value) = (state.get_u32_le() as usize, state.get_u32_le() as usize);
            map.insert(state.split_to(key), state.split_to(value));
        }
        *self.map.lock() = map;
        Ok(())
    }

    fn snapshot(&self, view: ChunkView) -> Box<dyn SnapshotSource> {
        let runs = view
            .chunks()
            .expect("pages")
            .into_iter()
            .flat_map(|key| {
                let runs = view.block_ranges(key).expect("ranges");
                runs.into_iter().map(move |run| (key, run))
            })
            .collect::<Vec<_>>();
        Box::new(Parts { view, runs: runs.into_iter(), _map: self.map.clone() })
    }

    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(Blocks)
    }
}

struct Parts {
    view: ChunkView,
    runs: std::vec::IntoIter<(ChunkKey, std::ops::Range<u32>)>,
    /// Its reference count shows whether a source is open.
    _map: Arc<Mutex<Map>>,
}

impl SnapshotSource for Parts {
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let Some((key, run)) = self.runs.next() else { return Ok(None) };
        let mut out = BytesMut::new();
        out.put_slice(&key.volume.to_bytes());
        out.put_u32_le(key.index.0);
        out.put_u32_le(run.start * 4096);
        out.put_slice(&self.view.read(key, run).map_err(io::Error::other)?);
        Ok(Some(out.freeze()))
    }
}

struct Blocks;

impl SnapshotSink for Blocks {
    fn put(&mut self, install: &Install, mut part: Bytes) -> io::Result<()> {
        let mut volume = [0; 16];
        part.copy_to_slice(&mut volume);
        let index = ChunkIndex(part.get_u32_le());
        let offset = part.get_u32_le();
        let key = ChunkKey { volume: VolumeId::from_bytes(volume), index };
        let written = vec![Written::UNKNOWN; part.len() / 4096];
        install.put(key, offset, &part, &written).map_err(io::Error::other)
    }
}

pub fn pairs(range: std::ops::Range<usize>) -> Map {
    range.map(|n| (Bytes::from(format!("key {n}")), Bytes::from(format!("value {n}")))).collect()
}
