//! Compares the paged map with a plain one, and its counts with those of its pages.

use std::collections::HashSet;

use proptest::prelude::*;

use super::*;
use crate::SimDisk;
use crate::device::health::Device;
use crate::device::superblock::Layout;
use crate::map::ledger::Ledger;
use crate::map::table::{BlockAddr, TableBlock, Written};

/// The data block of each block of each chunk.
type Model = BTreeMap<ChunkKey, BTreeMap<u16, u32>>;

fn volume(number: u8) -> VolumeId {
    VolumeId::from_bytes([number; 16])
}

fn key(number: u8, index: u32) -> ChunkKey {
    ChunkKey { volume: volume(number), index: ChunkIndex(index) }
}

/// Without a cache, so that a stored page is evicted at once.
fn store() -> Arc<PageStore> {
    let device = Arc::new(Device::new(Arc::new(SimDisk::new(1 << 20))));
    PageStore::new(device, &Layout::for_test(1 << 20), 0)
}

fn write(map: &mut ChunkMap, key: ChunkKey, index: u16, block: u32) -> Vec<u32> {
    let block = TableBlock { addr: BlockAddr { block, crc: 0 }, written: Written(0) };
    map.edit(key, 1, |chunk| chunk.adopt(index, block)).unwrap().freed
}

fn release(store: &PageStore, pages: Vec<Arc<Page>>) -> Vec<u32> {
    let records = pages.iter().filter_map(|page| page.release().unwrap());
    records.flat_map(|records| store.release_records(&records).unwrap()).collect()
}

fn content(map: &ChunkMap) -> Model {
    let blocks = |key| {
        let blocks = map.get(key).unwrap().unwrap().open().unwrap().table_blocks();
        blocks.into_iter().map(|(index, block)| (index, block.addr.block)).collect()
    };
    map.keys().unwrap().into_iter().map(|key| (key, blocks(key))).collect()
}

fn recount(store: &PageStore, map: &ChunkMap) -> Ledger {
    let (mut ledger, mut seen) = (Ledger::new(store.areas), HashSet::new());
    for (_, page) in map.pages().filter(|(_, page)| seen.insert(Arc::as_ptr(page))) {
        for record in page.scan().unwrap().iter() {
            if ledger.reference(&record.table) {
                ledger.reference_blocks(record.table.data_blocks(&None));
            }
        }
    }
    ledger
}

#[derive(Clone, Debug)]
enum Step {
    Write(ChunkKey, u16),
    Clear(ChunkKey, u16),
    Copy(u8, u8),
    Delete(u8),
    /// Drops the chunks whose index has this remainder.
    Split(u32),
    Store,
    Capture,
}

fn step() -> impl Strategy<Value = Step> {
    let chunk = || (0..4u8, 0..6u32).prop_map(|(number, nth)| key(number, nth * 401));
    prop_oneof![
        8 => (chunk(), 0..3u16).prop_map(|(key, index)| Step::Write(key, index)),
        3 => (chunk(), 0..3u16).prop_map(|(key, index)| Step::Clear(key, index)),
        3 => (0..4u8, 1..4u8).prop_map(|(from, by)| Step::Copy(from, (from + by) % 4)),
        1 => (0..4u8).prop_map(Step::Delete),
        1 => (0..3u32).prop_map(Step::Split),
        2 => Just(Step::Store),
        1 => Just(Step::Capture),
    ]
}

/// Returns the freed blocks.
fn apply(map: &mut ChunkMap, model: &mut Model, step: &Step, block: u32) -> Vec<u32> {
    let store = map.store.clone();
    match *step {
        Step::Write(key, index) => {
            model.entry(key).or_default().insert(index, block);
            write(map, key, index, block)
        }
        Step::Clear(key, index) => {
            model.entry(key).or_default().remove(&index);
            model.retain(|_, blocks| !blocks.is_empty());
            map.edit(key, 1, |chunk| chunk.clear(index)).unwrap().freed
        }
        Step::Copy(from, to) => {
            let freed = apply(map, model, &Step::Delete(to), block);
            let copied = model.range(all_of(volume(from)));
            let copies = copied.map(|(at, blocks)| (key(to, at.index.0), blocks.clone()));
            model.extend(Vec::from_iter(copies));
            map.copy_volume(2, volume(from), volume(to));
            freed
        }
        Step::Delete(number) => {
            model.retain(|key, _| key.volume != volume(number));
            release(&store, map.remove_volume(volume(number)).pages)
        }
        Step::Split(rest) => {
            let moves = |key: &ChunkKey| key.index.0 % 3 == rest;
            let (mut taken, mut dropped) = map.split(moves).unwrap();
            assert_eq!(content(&taken), model.extract_if(.., |key, _| moves(key)).collect());
            dropped.append(&mut taken.remove_all().pages);
            release(&store, dropped)
        }
        Step::Store => {
            store.write_pages(map.pages().map(|(_, page)| page.clone()), || Ok(())).unwrap();
            assert_eq!(store.dirty.bytes(), 0);
            Vec::new()
        }
        Step::Capture => Vec::new(),
    }
}

proptest! {
    #![proptest_config(crate::tests::seeded())]

    #[test]
    fn the_map_matches_a_plain_one_and_frees_exactly_the_unused_blocks(
        steps in prop::collection::vec(step(), 1..80),
    ) {
        let store = store();
        let (mut map, mut model) = (ChunkMap::new(&store), Model::new());
        let mut captured = (map.clone(), model.clone());
        let used = |model: &Model| -> BTreeSet<u32> {
            model.values().flat_map(BTreeMap::values).copied().collect()
        };
        for (block, step) in (0..).zip(&steps) {
            let before = used(&model);
            let mut freed = apply(&mut map, &mut model, step, block);
            freed.sort_unstable();
            prop_assert_eq!(freed, Vec::from_iter(&before - &used(&model)));
            prop_assert_eq!(&content(&map), &model);
            prop_assert!(store.ledger.with(|it| it.has_same_counts(&mut recount(&store, &map))));
            prop_assert_eq!(&content(&captured.0), &captured.1);
            if matches!(step, Step::Capture) {
                captured = (map.clone(), model.clone());
            }
        }
        drop((map, captured));
        prop_assert_eq!((store.dirty.bytes(), store.cache.bytes(), store.blobs.used_bytes()), (0, 0, 0));
    }
}

#[test]
fn copies_share_their_pages_also_after_a_split() {
    let store = store();
    let mut map = ChunkMap::new(&store);
    (0..4096).for_each(|index| _ = write(&mut map, key(0, index), 0, index));
    let dirty = store.dirty.bytes();
    (1..100).for_each(|copy| _ = map.copy_volume(2, volume(0), volume(copy)));
    assert_eq!(store.dirty.bytes(), dirty);
    let (taken, dropped) = map.split(|key| key.index.0 % 2 == 0).unwrap();
    assert_eq!(release(&store, dropped), []);
    assert_eq!(store.dirty.bytes(), dirty);
    assert_eq!((map.len(), taken.len()), (204_800, 204_800));
    assert_eq!(taken.origin(volume(7)), Origin { born: 2, base: Some(volume(0)) });
}

#[test]
fn most_chunks_decide_a_base_and_cycles_are_broken() {
    let (mut map, mut origins) = (ChunkMap::new(&store()), Origins::default());
    let bases = [(1, 9), (1, 2), (1, 2), (2, 3), (3, 9), (4, 1), (5, 6), (6, 7), (7, 5), (8, 8)];
    for (block, (number, base)) in (0..).zip(bases) {
        write(&mut map, key(number, 0), 0, block);
        origins.note(volume(number), Origin { born: 1, base: Some(volume(base)) });
    }
    origins.apply_to(&mut map);
    let found = Vec::from_iter((1..9).map(|number| map.origin(volume(number)).base));
    let expected = [Some(2), Some(3), Some(9), Some(1), Some(6), Some(7), None, None];
    assert_eq!(found, expected.map(|base| base.map(volume)));
}
