//! Golden test of format 0. `format_0.txt` has a device with every WAL record kind and table form,
//! and a separate WAL device. The current code must write the same bytes and decode them to the
//! expected values.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, Payload,
    VolumeId,
};

use crate::checkpoint::GroupMeta;
use crate::checkpoint::format_0::Writer;
use crate::codec::{Get, Put, crc32c};
use crate::device::health::Device;
use crate::device::root::{self, Root};
use crate::device::superblock::{self, Layout};
use crate::disk::aligned::AlignedBuf;
use crate::disk::{Disk, SimDisk};
use crate::legacy::Reader;
use crate::map::chunk::{Chunk, Origin};
use crate::map::chunk_map::PageStore;
use crate::map::images::{Content, ImageWriter, Kind};
use crate::map::table::{BlockAddr, Table, TableBlock, Written};
use crate::wal::format::{
    BatchBuilder, BatchHeader, EntryForm, Found, Record, add_entry, decode_batch,
};
use crate::wal::payload::Blocks;
use crate::{
    FormatOptions, LogEntry, LogPosition, Store, StoreOptions, Superblock, Vote, format_small,
    format_small_with_log, with_log,
};

/// One line per non-zero run: offset, repeat count, hex bytes. The WAL device starts after the line
/// `log`. This format is released: never change the file.
const BYTES: &str = include_str!("format_0.txt");
/// A multiple of the size of a block's entry in an image, so that runs repeat.
const RUN_LEN: usize = 48;

const SIZE: u64 = 64 << 20;
const WAL_LEN: u64 = 1 << 20;
const LOG_DEVICE_LEN: u64 = (64 << 10) + WAL_LEN;
const DATA_BLOCKS: u64 = 64;

fn node() -> DeviceId {
    DeviceId::from_bytes([0x99; 16])
}

pub(crate) fn format_options() -> FormatOptions {
    FormatOptions {
        cluster: ClusterId::from_bytes([0x11; 16]),
        device: DeviceId::from_bytes(*b"device of test 0"),
        name: "cs-0".into(),
        size: SIZE,
    }
}

fn expected_superblock() -> Superblock {
    let FormatOptions { cluster, device, name, size } = format_options();
    let layout = Layout {
        wal_offset: 64 << 10,
        wal_len: WAL_LEN,
        checkpoint_offset: (64 << 10) + (8 << 20),
        slot_len: 0x4c_0000,
        data_offset: 0x11d_5000,
        data_blocks: DATA_BLOCKS,
    };
    Superblock { cluster, device, name, size, format: 0, layout, placement: None }
}

fn at(term: u64, index: u64) -> LogPosition {
    LogPosition { term, node: node(), index }
}

/// The content of a data block.
pub(crate) fn content(block: u32) -> Vec<u8> {
    let mut bytes = format!("block {block}").into_bytes();
    bytes.resize(BLOCK_SIZE as usize, 0);
    bytes
}

fn addr(block: u32) -> BlockAddr {
    BlockAddr { block, crc: crc32c(&content(block)) }
}

fn listed(index: u16, block: u32, written: u32) -> (u16, TableBlock) {
    (index, TableBlock { addr: addr(block), written: Written(written) })
}

enum Logged {
    Record(Record),
    Entry(LogEntry, Option<Blocks>),
}

/// Group 1 survives; group 2 covers the remaining record kinds and is removed.
fn log() -> Vec<(CopysetId, Logged)> {
    let entry = |index, payload: Vec<u8>| {
        let header = Bytes::from(format!("header {index}"));
        LogEntry { position: at(3, index), kind: 2, header, payload: Bytes::from(payload).into() }
    };
    let placed = LogEntry { kind: 1, ..entry(1, [content(40), content(42)].concat()) };
    let vote = Vote { term: 4, node: Some(node()), committed: true };
    let of = |id: u32, records: Vec<Record>| {
        records.into_iter().map(move |record| (CopysetId(id), Logged::Record(record)))
    };
    let mut log: Vec<(CopysetId, Logged)> = of(0, vec![Record::Open { is_torn: true }]).collect();
    log.extend(of(1, vec![Record::CreateGroup, Record::Vote(vote)]));
    log.push((CopysetId(1), Logged::Entry(entry(0, b"edge".to_vec()), None)));
    log.push((CopysetId(1), Logged::Entry(placed, Some([addr(40), addr(42)].into()))));
    log.extend(of(2, vec![Record::CreateGroup, Record::Vote(Vote { term: 5, ..Vote::default() })]));
    log.push((CopysetId(2), Logged::Entry(entry(0, Vec::new()), None)));
    log.extend(of(
        2,
        vec![
            Record::Purge(at(3, 0)),
            Record::Lost { upto: at(3, 0), purged: Some(at(2, 0)) },
            Record::Lost { upto: at(3, 0), purged: None },
            Record::Truncate(Some(0)),
            Record::Truncate(None),
            Record::RemoveGroup,
        ],
    ));
    log
}

fn meta() -> GroupMeta {
    GroupMeta {
        vote: Some(Vote { term: 7, node: Some(node()), committed: false }),
        applied: Some(at(6, 640)),
        last_purged: Some(at(6, 600)),
        lost: Some(at(5, 500)),
        first_lsn: 0,
        state: Bytes::from_static(b"state of the host"),
    }
}

/// The chunks of group 3: a list, an image with a change and a hole, the same table in another
/// volume, a full image, and the second of two short tables with a change.
fn chunks(images: &mut ImageWriter<'_>) -> Vec<(ChunkKey, Chunk)> {
    let mut image = |blocks: &[(u16, TableBlock)]| {
        let image = images.add(Content::long(blocks)).expect("write").expect("room");
        images.flush().expect("write");
        Table::on_image((image, 0), Vec::new(), blocks.len() as u16)
    };
    let key = |volume: u8, index| ChunkKey {
        volume: VolumeId::from_bytes([volume; 16]),
        index: ChunkIndex(index),
    };
    let lost = TableBlock { addr: BlockAddr::lost(77), written: Written::UNKNOWN };
    let list = Table::listed(vec![listed(3, 10, 1), (1023, lost)]);
    let mut changed = image(&[listed(0, 11, 2), listed(9, 12, 3), listed(700, 13, 4)]);
    let loaded = changed.load().expect("just written");
    changed.set(&loaded, 9, None);
    changed.set(&loaded, 8, Some(listed(8, 14, 10).1));
    let all: Vec<(u16, TableBlock)> =
        (0..BLOCKS_PER_CHUNK as u16).map(|index| listed(index, 15, 5)).collect();
    let full = image(&all);
    // Only versions up to 0.2.0 write such images.
    let mut short = Vec::new();
    list.encode(&mut short);
    Table::listed(vec![listed(5, 12, 6)]).encode(&mut short);
    short.put_bytes(&vec![0; BLOCK_SIZE as usize - short.len()]);
    let short =
        images.add(Kind::Short.decode(&short).expect("valid")).expect("write").expect("room");
    let short = Table::on_image((short, 1), vec![listed(6, 13, 7)], 2);
    let (changed, origin) = (Arc::new(changed), key(1, 1).volume);
    let original = |table, changed| Chunk::new(table, None, changed, Origin::default());
    vec![
        (key(1, 0), original(Arc::new(list), 100)),
        (key(1, 1), original(changed.clone(), 640)),
        (key(1, 2), original(Arc::new(full), 320)),
        (key(2, 1), Chunk::new(changed, None, 630, Origin { born: 629, base: Some(origin) })),
        (key(2, 2), original(Arc::new(short), 640)),
    ]
}

fn header() -> BatchHeader {
    BatchHeader {
        lsn: 0,
        seq: 1,
        mark: 0,
        generation: 1,
        root_seq: 1,
        len: 0,
        records: 0,
        body_crc: 0,
    }
}

fn page_store(disk: &Arc<SimDisk>, superblock: &Superblock) -> Arc<PageStore> {
    PageStore::new(Arc::new(Device::new(disk.clone())), &superblock.layout, 1 << 20)
}

/// The device as the current code writes it.
fn written() -> Arc<SimDisk> {
    let disk = Arc::new(SimDisk::new(SIZE));
    let superblock = format_small(&*disk, &format_options(), WAL_LEN, DATA_BLOCKS).expect("format");
    let write = |offset, bytes: &[u8]| {
        let mut buf = AlignedBuf::with_capacity(bytes.len());
        buf.put(bytes);
        disk.write_at(&buf, offset).expect("write");
    };
    for block in (10..16).chain([40, 42]) {
        let offset = superblock.layout.data_offset + u64::from(block) * BLOCK_SIZE;
        write(offset, &content(block));
    }
    let mut batch = BatchBuilder::new();
    batch.start();
    for (group, logged) in log() {
        match logged {
            Logged::Record(record) => record.add_to(&mut batch, group),
            Logged::Entry(entry, blocks) => {
                add_entry(&mut batch, group, &entry, blocks.as_ref(), EntryForm::Ordinary);
            }
        }
    }
    let mut header = header();
    write(superblock.layout.wal_offset, batch.finish(superblock.salt(), &mut header));
    let store = page_store(&disk, &superblock);
    let mut images = ImageWriter::new(&store.images);
    let chunks = chunks(&mut images);
    images.flush().expect("write images");
    let mut writer = Writer::new(&*disk, &superblock, 1);
    writer.group_count(1);
    writer.group(CopysetId(3), &meta(), chunks.len() as u64);
    chunks.iter().for_each(|(key, chunk)| writer.chunk(*key, chunk));
    let (frames, frames_crc) = writer.finish().expect("write frames");
    let root = Root {
        seq: 1,
        checkpoint_seq: 1,
        frames,
        frames_crc,
        head_lsn: header.end(),
        head_seq: 2,
        generation: 1,
        ..Root::default()
    };
    root::write(&*disk, &superblock, &root).expect("write the root");
    disk
}

/// Dumps a disk in the format of `BYTES`.
pub(crate) fn text_of(disk: &SimDisk) -> String {
    let blocks = disk.find_where(|block| block.iter().any(|byte| *byte != 0));
    let mut text = String::new();
    for region in blocks.chunk_by(|one, next| one + BLOCK_SIZE == *next) {
        let bytes = disk.peek(region[0], region.len() * BLOCK_SIZE as usize);
        let runs: Vec<&[u8]> = bytes.chunks(RUN_LEN).collect();
        let mut offset = region[0];
        for same in runs.chunk_by(|one, next| one == next) {
            let used = same[0].iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            if used > 0 {
                write!(text, "{offset:x} {} ", same.len()).expect("a string");
                same[0][..used].iter().for_each(|byte| {
                    write!(text, "{byte:02x}").expect("a string");
                });
                text.push('\n');
            }
            offset += (same.len() * RUN_LEN) as u64;
        }
    }
    text
}

/// The inverse of `text_of`.
pub(crate) fn disk_of(text: &str, len: u64) -> Arc<SimDisk> {
    let disk = SimDisk::new(len);
    flip_bits(&disk, text);
    Arc::new(disk)
}

pub(crate) fn flip_bits(disk: &SimDisk, text: &str) {
    let number = |text: &str, radix| u64::from_str_radix(text, radix).expect("a number");
    for line in text.lines() {
        let [offset, count, hex] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("not three words: {line}")
        };
        for run in 0..number(count, 10) {
            for at in 0..hex.len() / 2 {
                let offset = number(offset, 16) + run * RUN_LEN as u64 + at as u64;
                let byte = number(&hex[2 * at..2 * at + 2], 16);
                (0..8).filter(|bit| byte >> bit & 1 != 0).for_each(|bit| {
                    disk.flip_bit(offset, bit);
                });
            }
        }
    }
}

fn released() -> (&'static str, &'static str) {
    BYTES.split_once("log\n").expect("two devices")
}

#[test]
fn the_encoder_reproduces_the_released_bytes() {
    let log = Arc::new(SimDisk::new(LOG_DEVICE_LEN));
    let device = Arc::new(SimDisk::new(SIZE));
    format_small_with_log(device, log.clone(), &format_options(), 1).expect("format");
    let text = format!("{}log\n{}", text_of(&written()), text_of(&log));
    if text != BYTES {
        println!("{text}");
        panic!("the bytes are others than those of src/tests/format_0.txt: see above");
    }
}

#[test]
fn the_released_bytes_decode_to_the_expected_values() {
    let disk = disk_of(released().0, SIZE);
    let superblock = superblock::load(&*disk).expect("superblock");
    assert_eq!(superblock, expected_superblock());
    let root = root::load(&*disk, &superblock).expect("root");
    let frames_crc = root.frames_crc;
    let expected = Root {
        seq: 1,
        checkpoint_seq: 1,
        frames: 1,
        frames_crc,
        checkpoint_lsn: 0,
        tail_lsn: 0,
        head_lsn: 4096,
        head_seq: 2,
        generation: 1,
        directory: None,
    };
    assert_eq!(root, expected);
    check_log(&disk.peek(superblock.layout.wal_offset, 4096), superblock.salt());
    check_checkpoint(&disk, &superblock, &root);
}

fn check_log(batch: &[u8], salt: u64) {
    let found = BatchHeader::decode(salt, batch).expect("a batch");
    let BatchHeader { len, records: count, body_crc, .. } = found;
    assert_eq!(found, BatchHeader { len, records: count, body_crc, ..header() });
    let (found, expected) = (decode_batch(&found, batch).expect("records").records, log());
    assert_eq!(found.len(), expected.len());
    for ((_, _, found), (group, expected)) in found.iter().zip(expected) {
        assert_eq!(found.group, group);
        match (found.decode().expect("a record"), expected) {
            (Found::Record(found), Logged::Record(expected)) => assert_eq!(found, expected),
            (Found::Entry(place), Logged::Entry(expected, blocks)) => {
                assert_eq!((place.len(), &place.blocks), (expected.len(), &blocks));
                let payload = if blocks.is_some() { Payload::default() } else { expected.payload };
                assert_eq!(found.entry().expect("entry"), LogEntry { payload, ..expected });
            }
            (found, _) => panic!("{found:?} is of another kind"),
        }
    }
}

fn check_checkpoint(disk: &Arc<SimDisk>, superblock: &Superblock, root: &Root) {
    let store = page_store(disk, superblock);
    let sound = "a checkpoint that is sound";
    let mut reader = Reader::new(&**disk, superblock, root, &store).ok().expect(sound);
    assert_eq!(reader.u32().ok(), Some(1));
    assert_eq!(reader.group().ok(), Some((CopysetId(3), meta())));
    let count = reader.u64().ok().expect(sound);
    let found: Vec<_> = (0..count).map(|_| reader.chunk().ok().expect(sound)).collect();
    reader.finish().ok().expect(sound);
    assert_eq!(found.iter().map(|(_, it)| it.table().id().0).collect::<Vec<_>>(), [0, 1, 2, 1, 3]);
    // Build the expected chunks on another disk, so that they cannot fill gaps in the fixture.
    let other = page_store(&Arc::new(SimDisk::new(SIZE)), superblock);
    let mut images = ImageWriter::new(&other.images);
    let expected = chunks(&mut images);
    images.flush().expect("write images");
    let said = |chunk: &Chunk| {
        let image = chunk.table().image().map(|image| (image.kind(), image.crc()));
        let blocks = chunk.open().expect("an image that is sound").table_blocks();
        let table = (format!("{:?}", chunk.table().image()), chunk.table().changes().to_vec());
        (chunk.changed(), chunk.origin(), table, image, blocks)
    };
    assert_eq!(found.len(), expected.len());
    for ((key, found), (expected_key, expected)) in found.iter().zip(expected.iter()) {
        assert_eq!(key, expected_key);
        assert_eq!(said(found), said(expected), "chunk {key}");
    }
}

#[test]
fn a_device_of_the_released_format_opens() {
    let disk = disk_of(released().0, SIZE);
    let (_store, found) = Store::open(disk, StoreOptions::default()).expect("open");
    let [first, third] = &found[..] else { panic!("{} groups", found.len()) };
    let payload: Vec<u8> = [content(40), content(42)].concat();
    let entries = first.group.entries(0..9, 1 << 20).expect("entries");
    assert_eq!(entries.iter().map(|e| &e.payload[..]).collect::<Vec<_>>(), [b"edge", &payload[..]]);
    assert_eq!((third.applied, &third.state), (meta().applied, &meta().state));
    let key = ChunkKey { volume: VolumeId::from_bytes([2; 16]), index: ChunkIndex(1) };
    let blocks = third.group.read(key, 0, 10 * BLOCK_SIZE as u32).expect("read");
    let zeroes = vec![0; 7 * BLOCK_SIZE as usize];
    assert!(blocks == [content(11), zeroes, content(14), vec![0; BLOCK_SIZE as usize]].concat());
}

#[test]
fn a_wal_device_of_the_released_format_is_recognized() {
    let log = disk_of(released().1, LOG_DEVICE_LEN);
    let device = Arc::new(SimDisk::new(SIZE));
    let unused = Arc::new(SimDisk::new(LOG_DEVICE_LEN));
    format_small_with_log(device.clone(), unused, &format_options(), 1).expect("format");
    let joined = with_log(device, log).expect("its log");
    assert_eq!(joined.len(), SIZE + WAL_LEN);
}
